//! Opens a TCP connection on the best path to a server. As in RFC 8305, the next path is tried alongside one that is slow
//! to answer.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::Socket;
use crate::handshake::Caller;
use crate::paths::{Choices, Path, Paths, Segments};
use crate::principal::Role;

/// The head start of each path over the next. A name's new address is noticed after this time, too.
const STAGGER: Duration = Duration::from_millis(250);

/// How long each step of opening a connection may take.
pub(crate) struct WaitLimit<'a> {
    pub(crate) timeout: Duration,
    pub(crate) slice: Duration,
    /// Called after each `slice` without progress.
    pub(crate) keep_waiting: &'a mut dyn FnMut() -> bool,
}

struct Attempt {
    socket: Socket,
    path: Path,
    began: Instant,
}

/// The attempts to reach one server.
pub(crate) struct Dialler<'a> {
    /// The server's first address, by which it is known.
    first: &'a str,
    role: Role,
    segments: Segments,
    paths: Arc<Paths>,
    /// The paths that are being tried, or have failed.
    tried: Vec<SocketAddr>,
    /// The error of the most preferred path.
    error: Option<io::Error>,
}

impl<'a> Dialler<'a> {
    /// Prepares to call the server with this first address.
    pub(crate) fn new(first: &'a str, caller: &Caller) -> Self {
        Self {
            first,
            role: caller.server,
            segments: caller.segments,
            paths: caller.paths(),
            tried: Vec::new(),
            error: None,
        }
    }

    /// Prepares to call a master at exactly this address.
    pub(super) fn anonymous(first: &'a str) -> Self {
        Self {
            first,
            role: Role::Master,
            segments: Segments::Full,
            paths: Arc::default(),
            tried: Vec::new(),
            error: None,
        }
    }

    pub(crate) fn paths(&self) -> &Paths {
        &self.paths
    }

    /// Gives up a path. Returns whether another is left.
    pub(crate) fn reject(&mut self, path: &Path) -> bool {
        self.paths.avoid(self.first, path.socket);
        if !self.tried.contains(&path.socket) {
            self.tried.push(path.socket);
        }
        self.untried(&self.paths.choose(self.first, self.role)).is_some()
    }

    fn untried(&self, choices: &Choices) -> Option<Path> {
        choices.paths.iter().find(|path| !self.tried.contains(&path.socket)).cloned()
    }

    /// Returns a blocking socket. Only a name that this process has never looked up, and for which the masters have no
    /// address, makes it wait for a name server; that does not count towards the timeout.
    pub(crate) fn connect(&mut self, limit: &mut WaitLimit<'_>) -> io::Result<(Socket, Path)> {
        let mut attempts: Vec<Attempt> = Vec::new();
        // `keep_waiting` is called once per slice.
        let mut slice_began = Instant::now();
        loop {
            let wait = limit.slice.saturating_sub(slice_began.elapsed()).min(STAGGER);
            // While attempts are running, the time is spent waiting for them, and not for a name server.
            let lookup_wait = if attempts.is_empty() { wait } else { Duration::ZERO };
            let choices = self.paths.await_choices(self.first, self.role, &self.tried, lookup_wait);
            let untried = self.untried(&choices);
            // Every path has failed, and no lookup can bring another.
            if attempts.is_empty() && untried.is_none() && !choices.is_pending {
                let unresolved = choices.error.unwrap_or_else(|| "no address is left to try".into());
                return Err(self
                    .error
                    .take()
                    .unwrap_or_else(|| io::Error::new(io::ErrorKind::NotFound, unresolved)));
            }
            let is_next_due = attempts.last().is_none_or(|last| last.began.elapsed() >= STAGGER);
            if is_next_due && let Some(path) = untried {
                attempts.extend(self.begin(path));
            }
            if let Some(oldest) = attempts.first() {
                await_any(&attempts, wait.min(limit.timeout.saturating_sub(oldest.began.elapsed())))?;
                if let Some(won) = self.take_winner(&mut attempts, limit.timeout) {
                    won.socket.set_nonblocking(false)?;
                    return Ok((won.socket, won.path));
                }
            }
            let is_waiting = !attempts.is_empty() || choices.is_pending;
            if slice_began.elapsed() >= limit.slice && is_waiting {
                if !(limit.keep_waiting)() {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                slice_began = Instant::now();
            }
        }
    }

    /// Starts to connect on a path. Returns `None` if that fails at once.
    fn begin(&mut self, path: Path) -> Option<Attempt> {
        self.tried.push(path.socket);
        let mut dialled = path.clone();
        if self.segments == Segments::Small && !path.is_loopback() {
            dialled.segments = Segments::Small;
        }
        match dialled.dial() {
            Ok(socket) => Some(Attempt { socket, path, began: Instant::now() }),
            Err(error) => {
                self.fail(&path, error);
                None
            }
        }
    }

    fn fail(&mut self, path: &Path, error: io::Error) {
        self.paths.avoid(self.first, path.socket);
        self.error.get_or_insert(error);
    }

    /// Removes the attempts that have failed. If one has connected, returns it and abandons the others.
    fn take_winner(&mut self, attempts: &mut Vec<Attempt>, timeout: Duration) -> Option<Attempt> {
        let mut position = 0;
        while let Some(attempt) = attempts.get(position) {
            match attempt.socket.is_connected() {
                Ok(true) => {
                    for overtaken in &attempts[..position] {
                        self.paths.avoid(self.first, overtaken.path.socket);
                    }
                    // None of the remaining attempts has failed, and the handshake may need another connection, so
                    // their paths count as untried again.
                    self.tried.retain(|tried| attempts.iter().all(|attempt| attempt.path.socket != *tried));
                    return Some(attempts.swap_remove(position));
                }
                Ok(false) if attempt.began.elapsed() < timeout => position += 1,
                Ok(false) => self.fail(&attempts.remove(position).path, io::ErrorKind::TimedOut.into()),
                Err(error) => self.fail(&attempts.remove(position).path, error),
            }
        }
        None
    }
}

/// Waits until an attempt has connected or failed.
fn await_any(attempts: &[Attempt], timeout: Duration) -> io::Result<()> {
    let mut polled: Vec<_> =
        attempts.iter().map(|attempt| PollFd::new(&attempt.socket, PollFlags::OUT)).collect();
    match poll(&mut polled, Some(&Timespec::try_from(timeout).map_err(io::Error::other)?)) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Connects on one path, whatever its last results were.
pub(super) fn connect_on(path: &Path, limit: &mut WaitLimit<'_>) -> io::Result<Socket> {
    let attempts = [Attempt { socket: path.dial()?, path: path.clone(), began: Instant::now() }];
    while !attempts[0].socket.is_connected()? {
        let left = limit.timeout.saturating_sub(attempts[0].began.elapsed());
        if left.is_zero() || !(limit.keep_waiting)() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        await_any(&attempts, left.min(limit.slice))?;
    }
    let [connected] = attempts;
    connected.socket.set_nonblocking(false)?;
    Ok(connected.socket)
}

#[cfg(test)]
mod tests;
