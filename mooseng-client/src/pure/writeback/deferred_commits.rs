//! The files whose `fdatasync` has deferred a commit, and the recall acknowledgements that wait for them. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mooseng_types::InodeId;

use crate::pure::lease::AckQueue;

/// The most files with a deferred commit. Further files commit at once.
const FILES_MAX: usize = 4096;
/// How long a commit is deferred. The leader honours a delegation for several times as long, so a recall finds no commit
/// that has to wait for other clients.
const DELAY: Duration = Duration::from_secs(1);
/// How long an acknowledgement waits. Without the commit, the masters recover the length, but not the timestamp.
const ACK_WAIT_MAX: Duration = Duration::from_secs(1);

/// Deferred commits, with acknowledgements of type `T`.
#[derive(Debug)]
pub struct DeferredCommits<T> {
    due: BTreeMap<InodeId, Duration>,
    running: BTreeSet<InodeId>,
    /// The files that each acknowledgement waits for, and its deadline.
    acks: AckQueue<(Vec<InodeId>, Duration), T>,
}

impl<T> Default for DeferredCommits<T> {
    fn default() -> Self {
        Self { due: BTreeMap::new(), running: BTreeSet::new(), acks: AckQueue::new() }
    }
}

impl<T> DeferredCommits<T> {
    /// Schedules the commit of a file if there is room and `defer` agrees. Returns whether it did.
    pub fn defer(&mut self, inode: InodeId, now: Duration, defer: impl FnOnce() -> bool) -> bool {
        let is_deferred = (self.due.len() < FILES_MAX || self.due.contains_key(&inode)) && defer();
        if is_deferred {
            self.due.entry(inode).or_insert(now + DELAY);
        }
        is_deferred
    }

    /// Queues the acknowledgement of a recall of these inodes. Returns whether that has made a commit due.
    pub fn queue_ack(&mut self, inodes: &[InodeId], ack: T, now: Duration) -> bool {
        let awaited: Vec<InodeId> = inodes.iter().copied().filter(|inode| self.holds(*inode)).collect();
        let mut is_due = false;
        for inode in &awaited {
            if let Some(due) = self.due.get_mut(inode) {
                *due = Duration::ZERO;
                is_due = true;
            }
        }
        self.acks.push((awaited, now + ACK_WAIT_MAX), ack);
        is_due
    }

    fn holds(&self, inode: InodeId) -> bool {
        self.due.contains_key(&inode) || self.running.contains(&inode)
    }

    /// Takes the files to commit now. [`DeferredCommits::finish`] must follow for each.
    pub fn take_due(&mut self, now: Duration) -> Vec<InodeId> {
        let due = self.due.extract_if(.., |inode, due| *due <= now && !self.running.contains(inode));
        let due: Vec<InodeId> = due.map(|(inode, _)| inode).collect();
        self.running.extend(&due);
        due
    }

    /// Records the end of a file's commit. After a failure, ordinary write-back retries it.
    pub fn finish(&mut self, inode: InodeId) {
        self.running.remove(&inode);
    }

    /// Takes the acknowledgements to send now, in order.
    pub fn take_ready_acks(&mut self, now: Duration) -> Vec<T> {
        let due = &self.due;
        let running = &self.running;
        self.acks.take_ready(|(awaited, until)| {
            now >= *until || awaited.iter().all(|inode| !due.contains_key(inode) && !running.contains(inode))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId::from_raw(7);
    const NOW: Duration = Duration::from_secs(10);

    #[test]
    fn repeated_deferrals_do_not_postpone_the_commit() {
        let mut commits = DeferredCommits::<u8>::default();
        assert!(!commits.defer(FILE, Duration::ZERO, || false));
        assert!(commits.defer(FILE, NOW, || true) && commits.defer(FILE, NOW + DELAY / 2, || true));
        assert_eq!(commits.take_due(NOW + DELAY / 2), []);
        assert_eq!(commits.take_due(NOW + DELAY), [FILE]);
    }

    #[test]
    fn acks_wait_in_order_for_a_commit_that_follows_the_last_deferral() {
        let mut commits = DeferredCommits::default();
        commits.defer(FILE, NOW - DELAY, || true);
        assert_eq!(commits.take_due(NOW), [FILE]);
        commits.defer(FILE, NOW, || true);
        assert!(commits.queue_ack(&[FILE], 1, NOW) && !commits.queue_ack(&[InodeId::ROOT], 2, NOW));
        assert_eq!(commits.take_due(NOW), [], "one is running");
        commits.finish(FILE);
        assert!(commits.take_ready_acks(NOW).is_empty());
        assert_eq!(commits.take_due(NOW), [FILE]);
        commits.finish(FILE);
        assert_eq!(commits.take_ready_acks(NOW), [1, 2]);
    }

    #[test]
    fn stalled_commit_delays_an_ack_for_a_limited_time() {
        let mut commits = DeferredCommits::default();
        commits.defer(FILE, NOW, || true);
        commits.queue_ack(&[FILE], 1, NOW);
        assert_eq!(commits.take_due(NOW), [FILE]);
        assert!(commits.take_ready_acks(NOW + ACK_WAIT_MAX / 2).is_empty());
        assert_eq!(commits.take_ready_acks(NOW + ACK_WAIT_MAX), [1]);
    }

    #[test]
    fn full_table_defers_only_known_files() {
        let mut commits = DeferredCommits::<u8>::default();
        assert!((1..=FILES_MAX as u64).all(|raw| commits.defer(InodeId::from_raw(raw), NOW, || true)));
        assert!(!commits.defer(InodeId::from_raw(1 << 20), NOW, || unreachable!()));
        assert!(commits.defer(FILE, NOW, || true));
    }
}
