//! Looks up the host name of another master. The system's resolver may block for many seconds, so each lookup has its
//! own thread, and the event loop dials the last known addresses meanwhile.

use std::io;
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use mooseng_env::{Threads, host};

/// The shortest interval between lookups of a master that cannot be reached.
const AGAIN: Duration = Duration::from_secs(1);

type Resolve = fn(&str) -> io::Result<Vec<SocketAddr>>;

/// The addresses of one master. At most one lookup runs at a time.
#[derive(Debug)]
pub(super) struct Lookup {
    resolve: Resolve,
    /// The last addresses found, the next one to dial first. They outlast a failure of the resolver.
    known: Vec<SocketAddr>,
    running: Option<Receiver<io::Result<Vec<SocketAddr>>>>,
    again_at: Duration,
}

impl Default for Lookup {
    fn default() -> Self {
        Self { resolve: host::resolve, known: Vec::new(), running: None, again_at: Duration::ZERO }
    }
}

impl Lookup {
    /// Returns the address to dial next, or `None` until a lookup has found one. Never blocks. Every call means that
    /// the master is not connected, so its name is looked up again: it may have moved.
    pub(super) fn next(
        &mut self,
        address: &str,
        now: Duration,
        threads: &Threads,
    ) -> io::Result<Option<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(Some(literal));
        }
        if let Some(result) = self.running.as_ref().and_then(|running| running.try_recv().ok()) {
            (self.running, self.again_at) = (None, now + AGAIN);
            match result {
                // Keeping the order gives every address its turn.
                Ok(found)
                    if found.len() == self.known.len() && found.iter().all(|it| self.known.contains(it)) => {}
                Ok(found) => self.known = found,
                Err(error) if self.known.is_empty() => return Err(error),
                Err(_) => {}
            }
        }
        if self.running.is_none() && now >= self.again_at {
            let ((done, running), resolve, address) = (sync_channel(1), self.resolve, address.to_owned());
            self.again_at = now + AGAIN;
            // The link may be gone by the time of the result.
            threads.spawn("lookup", move || drop(done.send(resolve(&address))))?;
            self.running = Some(running);
        }
        let next = self.known.first().copied();
        if next.is_some() {
            self.known.rotate_left(1);
        }
        Ok(next)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    fn at(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn blocked_resolver_does_not_block_the_caller() {
        static GATE: Mutex<()> = Mutex::new(());
        let resolve: Resolve = |_| {
            drop(GATE.lock());
            Ok(vec![at(1), at(2)])
        };
        let (mut lookup, threads) = (Lookup { resolve, ..Lookup::default() }, Threads::default());
        let closed = GATE.lock().unwrap();
        for seconds in 0..3 {
            assert_eq!(lookup.next("m:1", AGAIN * seconds, &threads).unwrap(), None);
        }
        drop(closed);
        threads.join();
        let dialled = [(); 3].map(|()| lookup.next("m:1", AGAIN * 3, &threads).unwrap());
        assert_eq!(dialled, [1, 2, 1].map(|port| Some(at(port))));
    }

    #[test]
    fn addresses_outlast_a_failure_and_follow_a_move() {
        let (mut lookup, threads, mut now) = (Lookup::default(), Threads::default(), Duration::ZERO);
        let mut after = |resolve: Resolve| {
            (lookup.resolve, now) = (resolve, now + AGAIN);
            lookup.next("m:1", now, &threads).unwrap();
            threads.join();
            lookup.next("m:1", now, &threads).ok()
        };
        let fail: Resolve = |_| Err(io::ErrorKind::NotFound.into());
        assert_eq!(after(fail), None);
        assert_eq!(after(|_| Ok(vec![at(1)])), Some(Some(at(1))));
        assert_eq!(after(fail), Some(Some(at(1))));
        assert_eq!(after(|_| Ok(vec![at(2)])), Some(Some(at(2))));
    }
}
