//! The delaying proxy that joins the regions of `up`.
//!
//! Every connection between two regions passes through it (see [`Route`]). It delays each direction by half the round
//! trip, and a new connection by a further round trip. A cut link delivers nothing and resets nothing. As with TCP
//! retransmission, connections that outlive the cut continue where they stopped.

mod connection;
mod pipe;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use mooseng_env::threads::Threads;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::transport::{Route, Socket};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::connection::{Connection, Turn};
use crate::output;

/// Further connections wait in the listeners' backlogs.
const CONNECTIONS_MAX: usize = 4096;
/// The limit on the bytes in flight over one direction of a connection: 330 MB/s at a round trip of 100 ms.
const WINDOW_BYTES: usize = 16 << 20;
/// When all connections together hold this much, each is limited to [`READ_BYTES`].
const BUFFERED_MAX: usize = 512 << 20;
const READ_BYTES: usize = 256 << 10;
/// The longest sleep, and so the time in which the proxy notices a restored link or a stop.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// A set of cut directions between regions, which are numbered from 1 to 7. It is a matrix of 8 by 8 bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Cuts(u64);

impl Cuts {
    pub(super) fn contains(self, from: u8, to: u8) -> bool {
        self.0 & Self::bit(from, to) != 0
    }

    pub(super) fn set(&mut self, from: u8, to: u8, cut: bool) {
        self.0 = if cut { self.0 | Self::bit(from, to) } else { self.0 & !Self::bit(from, to) };
    }

    fn bit(from: u8, to: u8) -> u64 {
        1 << (from % 8 * 8 + to % 8)
    }
}

#[derive(Debug, Default)]
struct Shared {
    cuts: AtomicU64,
    stop: AtomicBool,
}

/// The running proxy; dropping it closes all its connections.
#[derive(Debug)]
pub(super) struct Proxy {
    shared: Arc<Shared>,
    threads: Threads,
}

impl Proxy {
    /// Listens on `port` at the address of each of `regions` regions.
    pub(super) fn start(regions: u8, port: u16, rtt: Duration) -> anyhow::Result<Self> {
        // Each connection takes two descriptors. With a lower limit, further connections wait.
        let limit = getrlimit(Resource::Nofile);
        if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
            tracing::debug!(%error, "failed to raise the limit on open files");
        }
        let listen = |region| {
            let address = SocketAddr::from((Route::region_address(region), port));
            let listener = TcpListener::bind(address).with_context(|| {
                format!("the proxy cannot listen on {address}; stop the program that has the port")
            })?;
            listener.set_nonblocking(true)?;
            Ok((listener, address))
        };
        let listeners = (1..=regions).map(listen).collect::<anyhow::Result<_>>()?;
        let proxy = Self { shared: Arc::default(), threads: Threads::default() };
        let mut relay = Relay {
            listeners,
            connections: Vec::new(),
            shared: Arc::clone(&proxy.shared),
            delay: rtt / 2,
            accept_from: Duration::ZERO,
        };
        proxy.threads.spawn("proxy", move || {
            if let Err(error) = relay.run() {
                output::note(&format!("the proxy failed, so the regions are cut off: {error}; restart `up`"));
            }
        })?;
        Ok(proxy)
    }

    pub(super) fn cuts(&self) -> Cuts {
        Cuts(self.shared.cuts.load(Ordering::SeqCst))
    }

    pub(super) fn set_cuts(&self, cuts: Cuts) {
        self.shared.cuts.store(cuts.0, Ordering::SeqCst);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        self.threads.join();
    }
}

/// The state of the proxy's thread.
struct Relay {
    listeners: Vec<(TcpListener, SocketAddr)>,
    connections: Vec<Connection>,
    shared: Arc<Shared>,
    /// The delay in one direction.
    delay: Duration,
    /// Accepting pauses until this time after an error, such as a lack of descriptors.
    accept_from: Duration,
}

impl Relay {
    fn run(&mut self) -> io::Result<()> {
        let clock = SystemClock::default();
        let mut scratch = vec![0; READ_BYTES];
        while !self.shared.stop.load(Ordering::SeqCst) {
            let (has_callers, ready) = self.wait(self.turn(clock.monotonic()))?;
            let turn = self.turn(clock.monotonic());
            let mut ready = ready.into_iter();
            // Each connection does its work, and is dropped once it has ended.
            self.connections.retain_mut(|connection| {
                connection.advance(turn, ready.next().unwrap_or_default(), &mut scratch)
            });
            if has_callers {
                self.accept(turn.now);
            }
        }
        Ok(())
    }

    fn turn(&self, now: Duration) -> Turn {
        let buffered: usize = self.connections.iter().map(Connection::buffered).sum();
        let window = if buffered < BUFFERED_MAX { WINDOW_BYTES } else { READ_BYTES };
        Turn { now, delay: self.delay, cuts: Cuts(self.shared.cuts.load(Ordering::SeqCst)), window }
    }

    /// Sleeps until there is work. Returns whether a caller waits, and which ends of each connection are ready.
    fn wait(&self, turn: Turn) -> io::Result<(bool, Vec<[bool; 2]>)> {
        let mut polled = Vec::new();
        let mut ends = Vec::new();
        let mut wake = turn.now + SLEEP_MAX;
        for (index, connection) in self.connections.iter().enumerate() {
            for (end, socket, flags) in connection.interests(turn) {
                polled.push(PollFd::new(socket, flags));
                ends.push((index, end));
            }
            wake = connection.next_due(turn).map_or(wake, |due| due.min(wake));
        }
        if self.connections.len() < CONNECTIONS_MAX && turn.now >= self.accept_from {
            polled.extend(self.listeners.iter().map(|(listener, _)| PollFd::new(listener, PollFlags::IN)));
        }
        let timeout = Timespec::try_from(wake.saturating_sub(turn.now)).map_err(io::Error::other)?;
        match poll(&mut polled, Some(&timeout)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut ready = vec![[false; 2]; self.connections.len()];
        for ((index, end), polled) in ends.iter().zip(&polled) {
            ready[*index][*end] = !polled.revents().is_empty();
        }
        // The listeners follow the connections' ends in `polled`.
        Ok((polled[ends.len()..].iter().any(|polled| !polled.revents().is_empty()), ready))
    }

    fn accept(&mut self, now: Duration) {
        for (listener, address) in &self.listeners {
            while self.connections.len() < CONNECTIONS_MAX {
                let (stream, source) = match listener.accept() {
                    Ok(accepted) => accepted,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(_) => {
                        self.accept_from = now + SLEEP_MAX;
                        break;
                    }
                };
                // A connection whose addresses name no route from one of the regions is dropped, which closes it.
                let route = Route::decode(source, *address);
                let route = route.filter(|route| usize::from(route.from) <= self.listeners.len());
                let accepted = |route| Connection::new(Socket::accepted(stream), route, now).ok();
                self.connections.extend(route.and_then(accepted));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::time::Instant;

    use super::*;

    const RTT: Duration = Duration::from_millis(40);
    const LIMIT: Duration = Duration::from_secs(20);

    /// A proxy, its address in region 1, and a server in region 2.
    fn start() -> (Proxy, SocketAddr, TcpListener) {
        let server = TcpListener::bind((Route::region_address(2), 0)).unwrap();
        let started = (0..10).find_map(|_| {
            let free = TcpListener::bind((Route::region_address(1), 0)).unwrap().local_addr().unwrap();
            Some((Proxy::start(2, free.port(), RTT).ok()?, free))
        });
        let (proxy, address) = started.unwrap();
        (proxy, address, server)
    }

    fn dial(proxy: SocketAddr, target: SocketAddr) -> Socket {
        let socket = Socket::dial_through(Some(proxy), target).unwrap();
        assert!(socket.wait_writable(LIMIT).unwrap());
        socket.set_nonblocking(false).unwrap();
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        socket
    }

    #[test]
    fn bytes_arrive_late_complete_and_in_order() {
        let (_proxy, address, server) = start();
        let sent: Vec<u8> = (0..2 * WINDOW_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let started = Instant::now();
        let caller = dial(address, server.local_addr().unwrap());
        std::thread::scope(|scope| {
            scope.spawn(|| {
                { &caller }.write_all(&sent).unwrap();
                caller.shutdown(std::net::Shutdown::Write).unwrap();
            });
            let mut accepted = server.accept().unwrap().0;
            let mut got = vec![0];
            accepted.read_exact(&mut got).unwrap();
            assert!(started.elapsed() >= RTT * 3 / 2, "a handshake precedes the first byte");
            accepted.read_to_end(&mut got).unwrap();
            assert!(got == sent);
            let replied = Instant::now();
            accepted.write_all(b"ok").unwrap();
            drop(accepted);
            let mut reply = String::new();
            { &caller }.read_to_string(&mut reply).unwrap();
            assert!(reply == "ok" && replied.elapsed() >= RTT / 2);
        });
    }

    #[test]
    fn cut_silences_one_direction_until_it_is_restored() {
        let (proxy, address, server) = start();
        let caller = dial(address, server.local_addr().unwrap());
        let accepted = Socket::accepted(server.accept().unwrap().0);
        let mut cuts = Cuts::default();
        cuts.set(1, 2, true);
        proxy.set_cuts(cuts);
        { &caller }.write_all(b"a").unwrap();
        { &accepted }.write_all(b"b").unwrap();
        let mut byte = [0];
        { &caller }.read_exact(&mut byte).unwrap();
        assert_eq!(&byte, b"b");
        drop(caller);
        assert!(Socket::readable(&[&accepted], 4 * RTT).unwrap().is_empty(), "no data and no end of file");
        proxy.set_cuts(Cuts::default());
        let mut rest = String::new();
        { &accepted }.read_to_string(&mut rest).unwrap();
        assert_eq!(rest, "a");
    }

    #[test]
    fn closed_port_resets_after_a_round_trip() {
        let (_proxy, address, server) = start();
        let target = server.local_addr().unwrap();
        drop(server);
        let started = Instant::now();
        let caller = dial(address, target);
        let error = { &caller }.read(&mut [0]).unwrap_err();
        assert!(error.kind() == io::ErrorKind::ConnectionReset && started.elapsed() >= RTT, "{error}");
    }
}
