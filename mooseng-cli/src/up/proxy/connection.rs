//! A connection through the proxy: its delayed handshake, and then a pipe in each direction.

use std::io;
use std::time::Duration;

use mooseng_protocol::transport::{Route, Socket};
use rustix::event::PollFlags;
use rustix::net::sockopt::set_socket_linger;

use super::Cuts;
use super::pipe::Pipe;

/// The conditions of one turn of the proxy's loop.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    pub(super) now: Duration,
    /// The delay in one direction.
    pub(super) delay: Duration,
    pub(super) cuts: Cuts,
    /// The limit on the bytes in one pipe.
    pub(super) window: usize,
}

#[derive(Debug)]
enum Target {
    /// The caller's first packet has not arrived yet.
    Undialled,
    Dialling(Socket),
    Connected(Socket),
    /// The refusal reaches the caller at this time.
    Refused(Duration),
}

#[derive(Debug)]
pub(super) struct Connection {
    route: Route,
    accepted_at: Duration,
    caller: Socket,
    target: Target,
    /// The bytes from the caller, and those from the target. All pairs in this file have that order.
    pipes: [Pipe; 2],
}

impl Connection {
    pub(super) fn new(caller: Socket, route: Route, now: Duration) -> io::Result<Self> {
        caller.set_nonblocking(true)?;
        caller.set_nodelay()?;
        Ok(Self { route, accepted_at: now, caller, target: Target::Undialled, pipes: Default::default() })
    }

    pub(super) fn buffered(&self) -> usize {
        self.pipes.iter().map(Pipe::buffered).sum()
    }

    /// Returns for each pipe whether its direction of the link is intact.
    fn open(&self, cuts: Cuts) -> [bool; 2] {
        let Route { from, to, .. } = self.route;
        [!cuts.contains(from, to), !cuts.contains(to, from)]
    }

    /// The time at which each pipe can next deliver.
    fn deliveries(&self, cuts: Cuts) -> [Option<Duration>; 2] {
        let open = self.open(cuts);
        let is_connected = matches!(self.target, Target::Connected(_));
        [0, 1].map(|end| if open[end] && is_connected { self.pipes[end].next_due() } else { None })
    }

    /// The sockets to poll, by end: 0 is the caller, 1 the target.
    pub(super) fn interests(&self, turn: Turn) -> impl Iterator<Item = (usize, &Socket, PollFlags)> {
        let deliveries = self.deliveries(turn.cuts);
        let flags = |end: usize| {
            let mut flags = PollFlags::empty();
            // An end fills its own pipe, and is written to from the other one.
            flags.set(PollFlags::IN, self.pipes[end].has_space(turn.window));
            flags.set(PollFlags::OUT, deliveries[1 - end].is_some_and(|due| due <= turn.now));
            flags
        };
        let target = match &self.target {
            Target::Dialling(socket) => Some((1, socket, PollFlags::OUT)),
            Target::Connected(socket) => Some((1, socket, flags(1))),
            Target::Undialled | Target::Refused(_) => None,
        };
        [(0, &self.caller, flags(0))].into_iter().chain(target).filter(|(_, _, flags)| !flags.is_empty())
    }

    /// The next time at which there is work that no socket will announce.
    pub(super) fn next_due(&self, turn: Turn) -> Option<Duration> {
        let open = self.open(turn.cuts);
        match self.target {
            Target::Undialled => (open == [true; 2]).then_some(self.accepted_at + turn.delay),
            Target::Refused(due) => open[1].then_some(due),
            Target::Dialling(_) | Target::Connected(_) => {
                self.deliveries(turn.cuts).into_iter().flatten().filter(|due| *due > turn.now).min()
            }
        }
    }

    /// Does the work that is due. Returns whether the connection still exists.
    pub(super) fn advance(&mut self, turn: Turn, ready: [bool; 2], scratch: &mut [u8]) -> bool {
        let Turn { now, delay, window, .. } = turn;
        let open = self.open(turn.cuts);
        let [forward, backward] = &mut self.pipes;
        if ready[0] {
            // A real caller sends nothing until its handshake has made a round trip.
            forward.fill(&self.caller, now.max(self.accepted_at + 2 * delay) + delay, window, scratch);
        }
        match &self.target {
            // A cut in either direction prevents the handshake. The connection waits, unless the caller has given up.
            Target::Undialled if open != [true; 2] => return !forward.has_ended(),
            Target::Undialled if now >= self.accepted_at + delay => {
                let dialled = Socket::dial_through(None, self.route.target());
                self.target = dialled.map_or(Target::Refused(now + delay), Target::Dialling);
            }
            Target::Dialling(_) if ready[1] => self.finish_dial(now + delay),
            Target::Refused(due) if open[1] && now >= *due => {
                // With a linger time of 0, closing the socket sends a reset.
                if let Err(error) = set_socket_linger(&self.caller, Some(Duration::ZERO)) {
                    tracing::debug!(%error, "the caller gets an end of file instead of a reset");
                }
                return false;
            }
            Target::Connected(target) => {
                if ready[1] {
                    backward.fill(target, now + delay, window, scratch);
                }
                if open[0] {
                    forward.drain(target, now);
                }
                if open[1] {
                    backward.drain(&self.caller, now);
                }
                return !(forward.is_finished() && backward.is_finished());
            }
            Target::Undialled | Target::Dialling(_) | Target::Refused(_) => {}
        }
        true
    }

    /// Ends a dial: the target becomes `Connected`, or after a failure `Refused` at `refusal_due`.
    fn finish_dial(&mut self, refusal_due: Duration) {
        let former = std::mem::replace(&mut self.target, Target::Refused(refusal_due));
        if let Target::Dialling(socket) = former
            && socket.is_connected().is_ok_and(|connected| connected)
            && socket.set_nodelay().is_ok()
        {
            self.target = Target::Connected(socket);
        }
    }
}
