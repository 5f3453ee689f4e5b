//! Compares the locks that the masters have for an owner with those that its program holds.

use mooseng_types::lock::{Lock, LockMode, LockRange};

use super::job::Action;

/// Returns the locks of an ascending list that overlap the range.
fn overlapping(locks: &[Lock], range: LockRange) -> impl Iterator<Item = &Lock> {
    let from = locks.partition_point(|lock| lock.range.last() < range.first());
    locks[from..].iter().take_while(move |lock| lock.range.overlaps(range))
}

/// Whether the range has an exclusive lock.
pub(super) fn has_exclusive(locks: &[Lock], range: LockRange) -> bool {
    overlapping(locks, range).any(|lock| lock.mode == LockMode::Exclusive)
}

/// Whether every byte of `wanted` is already held, in its mode or exclusively.
pub(super) fn covers(held: &[Lock], wanted: &Lock) -> bool {
    let mut next = wanted.range.first();
    for lock in overlapping(held, wanted.range) {
        if lock.range.first() > next || (lock.mode, wanted.mode) == (LockMode::Shared, LockMode::Exclusive) {
            return false;
        }
        next = lock.range.last() + 1;
    }
    next > wanted.range.last()
}

/// Returns the next request that brings an owner's `stored` locks down to the `held` ones, or `None` if the masters
/// store nothing more than is held.
pub(super) fn next_release(stored: &[Lock], held: &[Lock]) -> Option<Action> {
    let mut next = 0;
    // Each round checks the gap before a held lock, and then that lock. The final `None` stands for the gap after the
    // last lock.
    for lock in held.iter().map(Some).chain([None]) {
        let gap_end = lock.map_or(Some(LockRange::END), |lock| lock.range.first().checked_sub(1));
        if let Some(range) = gap_end.and_then(|last| LockRange::new(next, last))
            && let Some(surplus) = overlapping(stored, range).next()
        {
            let was_exclusive = has_exclusive(stored, range);
            return Some(Action::Release { lock: Lock { range, ..*surplus }, unlock: true, was_exclusive });
        }
        let lock = *lock?;
        // The program has downgraded this range, but the masters still have some of it as exclusive.
        if lock.mode == LockMode::Shared && has_exclusive(stored, lock.range) {
            return Some(Action::Release { lock, unlock: false, was_exclusive: true });
        }
        next = lock.range.last() + 1;
    }
    None
}
