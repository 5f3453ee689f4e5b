//! Deadlock detection for POSIX record locks.

use std::collections::BTreeSet;

use super::{LockKind, LockOwner};

/// Whether `owner` waits for itself through a chain of processes. `blockers` returns the holders that an owner waits
/// for, on any file, including those of the request in question.
///
/// As in Linux, only POSIX owners count: any thread or process may release the lock of an open file description.
pub fn is_deadlock(owner: LockOwner, mut blockers: impl FnMut(LockOwner) -> Vec<LockOwner>) -> bool {
    if owner.kind != LockKind::Posix {
        return false;
    }
    let mut seen = BTreeSet::new();
    let mut todo = vec![owner];
    while let Some(waiter) = todo.pop() {
        for holder in blockers(waiter).into_iter().filter(|holder| holder.kind == LockKind::Posix) {
            if holder == owner {
                return true;
            }
            if seen.insert(holder) {
                todo.push(holder);
            }
        }
    }
    false
}
