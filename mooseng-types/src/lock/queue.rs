//! The queue of requests that wait for locks on one file.
//!
//! The queue grants nothing. It tells which waiters are *ready*; each then sets its lock and leaves. Until it does, the
//! lock is reserved for it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Lock, LockOwner, LockTable};

/// How long a waiter that no holder blocks stays behind an earlier, conflicting waiter. A stream of readers thus cannot
/// starve a writer. Without a limit, programs could deadlock that do not on a local file system.
pub const YIELD: Duration = Duration::from_secs(1);

/// A request in the queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Waiter {
    /// Its place: lower tickets are served first. Never 0.
    pub ticket: u64,
    /// The wanted lock.
    pub lock: Lock,
    /// When it entered this queue.
    pub since: Duration,
}

/// The waiters for one file.
#[derive(Clone, Debug, Default)]
pub struct WaitQueue {
    waiters: BTreeMap<(u64, LockOwner), Waiter>,
    last_ticket: u64,
}

impl WaitQueue {
    /// Appends a waiter and returns its ticket.
    pub fn push(&mut self, lock: Lock, now: Duration) -> u64 {
        let ticket = self.last_ticket.saturating_add(1);
        self.insert(ticket, lock, now);
        ticket
    }

    /// Enters a waiter under a ticket of the caller's choice. One that is there already keeps its age.
    pub fn insert(&mut self, ticket: u64, lock: Lock, now: Duration) {
        self.last_ticket = self.last_ticket.max(ticket);
        let waiter = self.waiters.entry((ticket, lock.owner)).or_insert(Waiter { ticket, lock, since: now });
        waiter.lock = lock;
    }

    /// Removes a waiter.
    pub fn remove(&mut self, ticket: u64, owner: LockOwner) -> Option<Waiter> {
        self.waiters.remove(&(ticket, owner))
    }

    /// Returns a waiter.
    #[must_use]
    pub fn get(&self, ticket: u64, owner: LockOwner) -> Option<&Waiter> {
        self.waiters.get(&(ticket, owner))
    }

    /// Returns the waiters that may set their locks now, in order. They conflict neither with a holder nor with each
    /// other.
    #[must_use]
    pub fn ready(&self, held: &LockTable, now: Duration) -> Vec<Waiter> {
        let mut ready: Vec<Waiter> = Vec::new();
        let mut blocked: Vec<Waiter> = Vec::new();
        for waiter in self.waiters.values() {
            let conflicts = |earlier: &Waiter| earlier.lock.conflicts_with(&waiter.lock);
            // An owner that already holds a lock does not yield, because the earlier waiter may be waiting for that
            // owner.
            let yields = now < waiter.since + YIELD && held.of_owner(waiter.lock.owner).is_empty();
            let is_blocked = held.conflict(&waiter.lock).is_some()
                || ready.iter().any(conflicts)
                || (yields && blocked.iter().any(conflicts));
            if is_blocked {
                blocked.push(*waiter);
            } else {
                ready.push(*waiter);
            }
        }
        ready
    }

    /// Whether this waiter may set its lock now.
    #[must_use]
    pub fn is_ready(&self, held: &LockTable, (ticket, owner): (u64, LockOwner), now: Duration) -> bool {
        self.ready(held, now).iter().any(|waiter| waiter.ticket == ticket && waiter.lock.owner == owner)
    }

    /// Returns what refuses a request that does not wait: a held lock, or one that is reserved for a ready waiter.
    #[must_use]
    pub fn obstacle(&self, held: &LockTable, wanted: &Lock, now: Duration) -> Option<Lock> {
        let reserved = || self.ready(held, now).into_iter().map(|waiter| waiter.lock);
        held.conflict(wanted).or_else(|| reserved().find(|lock| lock.conflicts_with(wanted)))
    }

    /// Returns the waiters in order.
    pub fn iter(&self) -> impl Iterator<Item = &Waiter> {
        self.waiters.values()
    }

    /// Returns the number of waiters.
    #[must_use]
    pub fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Whether there are no waiters.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }
}
