//! The idle connections to the masters, their expiry, and the limits on opening more.
//!
//! A caller that waits for the right to connect takes a connection that becomes idle meanwhile. Otherwise a burst of
//! calls would cost one TLS handshake each, all on the master's event loop.
//!
//! The limit on open connections is soft. The leader may hold every one of them with a request that waits for a recall,
//! and the request that ends the recall needs a connection too.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Condvar;
use mooseng_protocol::status::{CallError, TransportError};
use parking_lot::Mutex;

use crate::pure::rpc::Timers;

/// How long a caller waits before checking whether the leader has changed, and between checks.
pub(super) const SLICE: Duration = Duration::from_millis(50);
/// Maximum number of idle connections.
const IDLE_MAX: usize = 32;
/// Other callers may take every returned connection first. A caller therefore opens its own after it has waited this
/// many times `Bounds::patience`.
const OVERTAKEN_MAX: u32 = 10;

/// The limits on opening connections. They grow with the distance to the masters.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    /// Concurrent connection attempts. After a leader change each waiting call would make its own.
    dials: usize,
    /// Connections to one master, beyond which callers wait for one to be returned.
    open: usize,
    /// A caller exceeds that limit if none is returned for this long.
    patience: Duration,
}

impl Bounds {
    pub(super) fn of(timers: Timers) -> Self {
        let dials = if timers.is_wan() { 16 } else { 4 };
        Self { dials, open: 4 * timers.smallest_window(), patience: timers.poll_masters_after() }
    }
}

/// A LIFO pool of connections `C`, so that a light load leaves most of them to expire.
#[derive(Debug)]
pub(super) struct Pool<C> {
    state: Mutex<State<C>>,
    /// Signalled when a connection becomes idle or an attempt ends.
    available: Condvar,
}

#[derive(Debug)]
struct State<C> {
    /// Oldest first.
    idle: Vec<Pooled<C>>,
    dials: usize,
    /// How often a connection has become idle.
    returns: u64,
    /// A master that has refused a connection, and the time of the next attempt.
    refused: Option<(Arc<str>, Duration)>,
}

#[derive(Debug)]
struct Pooled<C> {
    address: Arc<str>,
    connection: C,
    /// When [`Pool::expire`] first saw it. The hot path reads no clock.
    idle_since: Option<Duration>,
}

/// What a caller gets from the pool.
pub(super) enum Acquired<'a, C> {
    Idle(C),
    /// A connection that has been idle for a while, so the master may have closed it.
    LongIdle(C),
    Dial(Slot<'a, C>),
}

/// The right to make one connection attempt.
pub(super) struct Slot<'a, C>(&'a Pool<C>);

/// One caller's wait for a connection. Pure.
struct Wait {
    begun: Duration,
    /// The pool's count of returns, and since when the caller has seen that value.
    returns: (u64, Duration),
}

impl Wait {
    /// Whether the caller may exceed the limit on open connections.
    fn is_over(&mut self, returns: u64, now: Duration, patience: Duration) -> bool {
        let (known_returns, _) = self.returns;
        if returns != known_returns {
            self.returns = (returns, now);
        }
        let (_, last_return) = self.returns;
        now >= last_return + patience || now >= self.begun + patience * OVERTAKEN_MAX
    }
}

impl<C> Pool<C> {
    pub(super) fn new() -> Self {
        let state = State { idle: Vec::new(), dials: 0, returns: 0, refused: None };
        Self { state: Mutex::new(state), available: Condvar::default() }
    }

    /// Waits for an idle connection to `address` or the right to open one, for as long as `keep_waiting` holds.
    /// `observe` returns the time and the number of open connections to that master.
    pub(super) fn acquire(
        &self,
        address: &str,
        bounds: Bounds,
        observe: impl Fn() -> (Duration, usize),
        keep_waiting: impl Fn() -> bool,
    ) -> Result<Acquired<'_, C>, CallError> {
        let mut state = self.state.lock();
        let mut wait = None;
        let mut checked = None;
        loop {
            if let Some(at) = state.idle.iter().rposition(|idle| *idle.address == *address) {
                let Pooled { connection, idle_since, .. } = state.idle.remove(at);
                return Ok(if idle_since.is_some() {
                    Acquired::LongIdle(connection)
                } else {
                    Acquired::Idle(connection)
                });
            }
            let (now, open) = observe();
            let wait = wait.get_or_insert(Wait { begun: now, returns: (state.returns, now) });
            let has_room =
                wait.is_over(state.returns, now, bounds.patience) || open + state.dials < bounds.open;
            let refused = state.refused.as_ref().filter(|(by, _)| **by == *address);
            // After a refusal, one caller at a time finds out whether the master has room again.
            let (dials_max, dial_from) = refused.map_or((bounds.dials, now), |(_, until)| (1, *until));
            if has_room && state.dials < dials_max && now >= dial_from {
                state.dials += 1;
                return Ok(Acquired::Dial(Slot(self)));
            }
            // Once in each `SLICE`, the caller decides whether to go on waiting.
            let due = *checked.get_or_insert(now) + SLICE;
            if now < due {
                self.available.wait_for(&mut state, due - now);
                continue;
            }
            if now < dial_from {
                return Err(CallError::Unavailable {
                    message: format!("{address} has just refused a connection"),
                });
            }
            drop(state);
            if !keep_waiting() {
                let peer = address.to_owned();
                let source = io::ErrorKind::TimedOut.into();
                return Err(TransportError::Io { action: "connect to", peer, source }.into());
            }
            state = self.state.lock();
            checked = Some(now);
        }
    }

    /// Returns the right to open a connection, unless `wanted` are idle or callers use all attempts.
    pub(super) fn slot_below(&self, wanted: usize, bounds: Bounds) -> Option<Slot<'_, C>> {
        let mut state = self.state.lock();
        (state.idle.len() < wanted && state.dials < bounds.dials).then(|| {
            state.dials += 1;
            Slot(self)
        })
    }

    /// Adds an idle connection. The oldest is dropped if the pool is full.
    pub(super) fn put(&self, address: Arc<str>, connection: C) {
        let mut state = self.state.lock();
        if state.idle.len() >= IDLE_MAX {
            drop(state.idle.remove(0));
        }
        state.idle.push(Pooled { address, connection, idle_since: None });
        state.returns += 1;
        drop(state);
        self.available.notify_one();
    }

    /// Drops the idle connections to the addresses for which `keep` is false.
    pub(super) fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.state.lock().idle.retain(|idle| keep(&idle.address));
    }

    /// Drops the connections that have been idle for `timeout`, except the `kept` newest ones to the `leader`.
    pub(super) fn expire(&self, now: Duration, timeout: Duration, leader: &str, kept: usize) {
        let mut state = self.state.lock();
        if state.refused.as_ref().is_some_and(|(_, until)| now >= *until + timeout) {
            state.refused = None;
        }
        // The oldest connection is visited first. `newer` counts the connections to the leader after the current one.
        let mut newer = state.idle.iter().filter(|idle| *idle.address == *leader).count();
        state.idle.retain_mut(|idle| {
            let is_to_leader = *idle.address == *leader;
            newer -= usize::from(is_to_leader);
            let idle_since = *idle.idle_since.get_or_insert(now);
            now < idle_since + timeout || is_to_leader && newer < kept
        });
    }
}

impl<C> Slot<'_, C> {
    /// Records that a master has refused the attempt. Callers share the open connections `until` that time.
    pub(super) fn refused(&self, address: &Arc<str>, until: Duration) {
        self.0.state.lock().refused = Some((Arc::clone(address), until));
    }
}

impl<C> Drop for Slot<'_, C> {
    fn drop(&mut self) {
        self.0.state.lock().dials -= 1;
        self.0.available.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const BOUNDS: Bounds = Bounds { dials: 4, open: 32, patience: SLICE.saturating_mul(3) };
    const TIMEOUT: Duration = Duration::from_secs(10);

    /// Acquires on a clock that advances at each look, so that the caller never sleeps after its first wait.
    fn acquire(
        pool: &Pool<u8>,
        open: usize,
        keep_waiting: impl Fn() -> bool,
    ) -> Result<Acquired<'_, u8>, CallError> {
        let now = Cell::new(Duration::ZERO);
        pool.acquire("m", BOUNDS, || (now.replace(now.get() + SLICE), open), keep_waiting)
    }

    fn all_slots(pool: &Pool<u8>) -> Vec<Acquired<'_, u8>> {
        (0..BOUNDS.dials).map(|_| acquire(pool, 0, || false).unwrap()).collect()
    }

    #[test]
    fn concurrent_attempts_are_limited() {
        let pool = Pool::new();
        let mut held = all_slots(&pool);
        assert!(acquire(&pool, 0, || false).is_err());
        assert!(pool.slot_below(1, BOUNDS).is_none());
        held.pop();
        assert!(matches!(acquire(&pool, 0, || false), Ok(Acquired::Dial(_))));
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
        assert!(matches!(acquire(&pool, 0, keep_waiting), Ok(Acquired::Idle(2))));
    }

    #[test]
    fn open_limit_yields_only_to_a_caller_that_would_starve() {
        let pool = Pool::new();
        let checks_until_dial = |are_returned: bool| {
            let checks = Cell::new(0);
            let keep_waiting = || {
                checks.set(checks.get() + 1);
                pool.state.lock().returns += u64::from(are_returned);
                true
            };
            assert!(matches!(acquire(&pool, BOUNDS.open, keep_waiting), Ok(Acquired::Dial(_))));
            checks.get()
        };
        assert_eq!([checks_until_dial(false), checks_until_dial(true)], [2, 3 * OVERTAKEN_MAX - 1]);
    }

    #[test]
    fn refusal_pauses_attempts_but_not_reuse() {
        let pool = Pool::new();
        pool.slot_below(1, BOUNDS).unwrap().refused(&"m".into(), TIMEOUT);
        assert!(matches!(acquire(&pool, 1, || true), Err(CallError::Unavailable { .. })));
        pool.put("m".into(), 1);
        assert!(matches!(acquire(&pool, 1, || true), Ok(Acquired::Idle(1))));
        let dial = |address, now| pool.acquire(address, BOUNDS, || (now, 1), || false);
        assert!(matches!(dial("other", Duration::ZERO), Ok(Acquired::Dial(_))));
        assert!(matches!(dial("m", TIMEOUT), Ok(Acquired::Dial(_))));
    }

    #[test]
    fn idle_connections_expire_while_one_is_in_use() {
        let pool = Pool::new();
        let idle = || pool.state.lock().idle.iter().map(|idle| idle.connection).collect::<Vec<_>>();
        pool.put("other".into(), 0);
        for number in 1..=9 {
            pool.put("m".into(), number);
        }
        for second in 0..=TIMEOUT.as_secs() {
            assert_eq!(idle().len(), 10);
            assert!(matches!(acquire(&pool, 9, || false), Ok(Acquired::Idle(9) | Acquired::LongIdle(9))));
            pool.put("m".into(), 9);
            pool.expire(Duration::from_secs(second), TIMEOUT, "m", 0);
        }
        assert_eq!(idle(), [9]);
        pool.expire(9 * TIMEOUT, TIMEOUT, "m", 1);
        assert_eq!(idle(), [9]);
        pool.expire(9 * TIMEOUT, TIMEOUT, "other", 1);
        assert!(idle().is_empty());
    }
}
