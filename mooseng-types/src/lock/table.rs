//! The locks that are held on one file.

use std::collections::BTreeMap;
use std::ops::Range;

use smallvec::SmallVec;

use super::{Lock, LockKind, LockMode, LockOwner, LockRange};
use crate::SessionId;

/// The locks on one file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LockTable {
    /// Each owner's locks in ascending order. None overlap, adjacent ones differ in mode, and no list is empty.
    owners: BTreeMap<LockOwner, Vec<Lock>>,
}

/// Returns the positions of an owner's locks that have a byte in `first..=last`.
fn overlapping(locks: &[Lock], first: u64, last: u64) -> Range<usize> {
    locks.partition_point(|lock| lock.range.last < first)
        ..locks.partition_point(|lock| lock.range.first <= last)
}

/// Plans a change of one owner's locks: `range` becomes `new`, or unlocked. Returns the positions to replace, and their
/// replacement.
fn plan(locks: &[Lock], range: LockRange, new: Option<Lock>) -> (Range<usize>, SmallVec<Lock, 3>) {
    // Adjacent locks are included, because they may merge with the new one.
    let at = overlapping(locks, range.first.saturating_sub(1), range.last + 1);
    let touched = &locks[at.clone()];
    // `before` and `after` are the parts of the touched locks that lie outside `range`, and so stay.
    let before = touched
        .first()
        .filter(|lock| lock.range.first < range.first)
        .map(|lock| Lock { range: LockRange { first: lock.range.first, last: range.first - 1 }, ..*lock });
    let after = touched
        .last()
        .filter(|lock| lock.range.last > range.last)
        .map(|lock| Lock { range: LockRange { first: range.last + 1, last: lock.range.last }, ..*lock });
    let mut replacement: SmallVec<Lock, 3> = SmallVec::new();
    for lock in [before, new, after].into_iter().flatten() {
        match replacement.last_mut() {
            Some(last) if last.mode == lock.mode && last.range.last + 1 == lock.range.first => {
                last.range.last = lock.range.last;
            }
            _ => replacement.push(lock),
        }
    }
    (at, replacement)
}

impl LockTable {
    /// Returns the first lock of each other owner that conflicts with `wanted`.
    pub fn conflicts(&self, wanted: &Lock) -> impl Iterator<Item = Lock> + use<'_> {
        let wanted = *wanted;
        self.owners.iter().filter(move |(owner, _)| **owner != wanted.owner).filter_map(move |(_, locks)| {
            let at = overlapping(locks, wanted.range.first, wanted.range.last);
            locks[at].iter().copied().find(|held| held.conflicts_with(&wanted))
        })
    }

    /// Returns a lock that conflicts with `wanted`, as `F_GETLK` does.
    #[must_use]
    pub fn conflict(&self, wanted: &Lock) -> Option<Lock> {
        self.conflicts(wanted).next()
    }

    /// Sets a lock, replacing what its owner holds in the range. The caller has checked for conflicts.
    pub fn set(&mut self, lock: Lock) {
        self.change(lock.owner, lock.range, Some(lock));
    }

    /// Removes what the owner holds in the range.
    pub fn unlock(&mut self, owner: LockOwner, range: LockRange) {
        self.change(owner, range, None);
    }

    fn change(&mut self, owner: LockOwner, range: LockRange, new: Option<Lock>) {
        let locks = self.owners.entry(owner).or_default();
        let (at, replacement) = plan(locks, range, new);
        locks.splice(at, replacement);
        if locks.is_empty() {
            self.owners.remove(&owner);
        }
    }

    /// Returns by how much the number of locks would change if the owner locked the range in `mode`, or unlocked it.
    #[must_use]
    pub fn growth(&self, owner: LockOwner, range: LockRange, mode: Option<LockMode>) -> isize {
        let new = mode.map(|mode| Lock { owner, mode, range, pid: 0 });
        let (at, replacement) = plan(self.of_owner(owner), range, new);
        replacement.len().cast_signed() - at.len().cast_signed()
    }

    /// Returns an owner's locks in ascending order.
    #[must_use]
    pub fn of_owner(&self, owner: LockOwner) -> &[Lock] {
        self.owners.get(&owner).map_or(&[], Vec::as_slice)
    }

    /// Returns a session's locks, ordered by owner and offset.
    pub fn of_session(&self, session: SessionId) -> impl Iterator<Item = Lock> + '_ {
        let from = self.owners.range(LockOwner { session, kind: LockKind::Flock, id: 0 }..);
        from.take_while(move |(owner, _)| owner.session == session).flat_map(|(_, locks)| locks).copied()
    }

    /// Removes all locks of a session.
    pub fn remove_session(&mut self, session: SessionId) {
        self.owners.retain(|owner, _| owner.session != session);
    }

    /// Returns the owners in order.
    pub fn owners(&self) -> impl Iterator<Item = LockOwner> + '_ {
        self.owners.keys().copied()
    }

    /// Returns all locks, ordered by owner and offset.
    pub fn iter(&self) -> impl Iterator<Item = Lock> + '_ {
        self.owners.values().flatten().copied()
    }

    /// Returns the number of locks.
    #[must_use]
    pub fn len(&self) -> usize {
        self.owners.values().map(Vec::len).sum()
    }

    /// Whether no lock is held.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }
}

impl FromIterator<Lock> for LockTable {
    /// Sets the locks in order, without checking for conflicts.
    fn from_iter<I: IntoIterator<Item = Lock>>(locks: I) -> Self {
        let mut table = Self::default();
        for lock in locks {
            table.set(lock);
        }
        table
    }
}
