//! The idle connections to the leader, and the limit on attempts to open more.
//!
//! A caller that waits for the right to connect takes a connection that becomes idle meanwhile. Otherwise a burst of
//! calls would cost one TLS handshake each, all on the master's event loop.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use mooseng_env::Signal;
use mooseng_protocol::status::{CallError, TransportError};

use crate::interrupt::POLL_INTERVAL;
use crate::lock;

/// Concurrent connection attempts of one client's callers. In an outage each waiting call would make its own.
const DIALS_MAX: usize = 16;
/// Maximum number of idle connections.
const IDLE_MAX: usize = 32;

/// A LIFO pool of connections `C`.
#[derive(Debug)]
pub(super) struct Pool<C> {
    state: Mutex<State<C>>,
    /// Signalled when a connection becomes idle or an attempt ends.
    available: Signal,
}

#[derive(Debug)]
struct State<C> {
    /// Each with its master's address, oldest first.
    idle: Vec<(Arc<str>, C)>,
    dials: usize,
}

/// What a caller gets from the pool.
pub(super) enum Acquired<'a, C> {
    Idle(C),
    Dial(Slot<'a, C>),
}

/// The right to make one connection attempt.
pub(super) struct Slot<'a, C>(&'a Pool<C>);

impl<C> Pool<C> {
    pub(super) fn new() -> Self {
        let state = State { idle: Vec::new(), dials: 0 };
        Self { state: Mutex::new(state), available: Signal::default() }
    }

    /// Waits for an idle connection to `address` or the right to open one, for as long as `keep_waiting` holds.
    pub(super) fn acquire(
        &self,
        address: &str,
        keep_waiting: impl Fn() -> bool,
    ) -> Result<Acquired<'_, C>, CallError> {
        let position = |state: &State<C>| state.idle.iter().rposition(|(to, _)| **to == *address);
        let must_wait = |state: &mut State<C>| state.dials >= DIALS_MAX && position(state).is_none();
        loop {
            let waited = self.available.wait_timeout_while(lock(&self.state), POLL_INTERVAL, must_wait);
            let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
            if let Some(at) = position(&state) {
                return Ok(Acquired::Idle(state.idle.remove(at).1));
            }
            if state.dials < DIALS_MAX {
                state.dials += 1;
                return Ok(Acquired::Dial(Slot(self)));
            }
            drop(state);
            if !keep_waiting() {
                let (peer, source) = (address.to_owned(), io::ErrorKind::TimedOut.into());
                return Err(TransportError::Io { action: "connect to", peer, source }.into());
            }
        }
    }

    /// Returns the right to open a connection, unless `wanted` are idle or callers use all attempts.
    pub(super) fn slot_below(&self, wanted: usize) -> Option<Slot<'_, C>> {
        let mut state = lock(&self.state);
        (state.idle.len() < wanted && state.dials < DIALS_MAX).then(|| {
            state.dials += 1;
            Slot(self)
        })
    }

    /// Adds an idle connection. The oldest is dropped if the pool is full or the leader has changed.
    pub(super) fn put(&self, address: Arc<str>, connection: C) {
        let mut state = lock(&self.state);
        if state.idle.first().is_some_and(|(to, _)| state.idle.len() >= IDLE_MAX || *to != address) {
            drop(state.idle.remove(0));
        }
        state.idle.push((address, connection));
        drop(state);
        self.available.notify_one();
    }

    /// Drops the idle connections to the addresses for which `keep` is false.
    pub(super) fn retain(&self, keep: impl Fn(&str) -> bool) {
        lock(&self.state).idle.retain(|(to, _)| keep(to));
    }
}

impl<C> Drop for Slot<'_, C> {
    fn drop(&mut self) {
        lock(&self.0.state).dials -= 1;
        self.0.available.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_slots(pool: &Pool<u8>) -> Vec<Acquired<'_, u8>> {
        (0..DIALS_MAX).map(|_| pool.acquire("m", || false).unwrap()).collect()
    }

    #[test]
    fn concurrent_attempts_are_limited() {
        let pool = Pool::new();
        let mut held = all_slots(&pool);
        assert!(pool.acquire("m", || false).is_err());
        assert!(pool.slot_below(1).is_none());
        held.pop();
        assert!(matches!(pool.acquire("m", || false), Ok(Acquired::Dial(_))));
    }

    #[test]
    fn waiting_caller_takes_a_returned_connection_to_its_master() {
        let pool = Pool::new();
        let _held = all_slots(&pool);
        pool.put("other".into(), 1);
        let keep_waiting = || {
            pool.put("m".into(), 2);
            true
        };
        assert!(matches!(pool.acquire("m", keep_waiting), Ok(Acquired::Idle(2))));
    }
}
