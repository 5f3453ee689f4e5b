//! Tracks recalls from arrival to release: which are acknowledged and which is served next. Pure.
//!
//! An acknowledged recall is never dropped, because the masters rely on it. Recalls of one inode are served one at a
//! time in arrival order; those of different inodes do not wait for each other.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mooseng_protocol::recall::{Recall, Recalled};
use mooseng_types::InodeId;

/// Maximum number of pending recalls. Further ones are not acknowledged, so the masters resend them.
const RECALLS_MAX: usize = 1024;
/// Retry delay for a lease that could not be released yet.
const DEFER_DELAY: Duration = Duration::from_millis(250);

#[derive(Debug)]
struct Waiting {
    recall: Recall,
    not_before: Duration,
}

/// The recalls of a client.
#[derive(Debug, Default)]
pub struct Recalls {
    /// In arrival order, at most one per lease.
    waiting: VecDeque<Waiting>,
    serving: BTreeMap<InodeId, Recall>,
}

impl Recalls {
    /// Queues a recall, which may be a duplicate. Returns whether to acknowledge it, because it is or will be served.
    pub fn accept(&mut self, recall: Recall) -> bool {
        if self.serving.get(&recall.what.inode()) == Some(&recall) {
            return true;
        }
        // A new number for the same lease means that it was released and reacquired; the recall being served may be the
        // older one.
        if let Some(waiting) = self.waiting.iter_mut().find(|waiting| waiting.recall.what == recall.what) {
            waiting.recall = recall;
            return true;
        }
        let has_capacity = self.waiting.len() + self.serving.len() < RECALLS_MAX;
        if has_capacity {
            self.waiting.push_back(Waiting { recall, not_before: Duration::ZERO });
        }
        has_capacity
    }

    /// Takes the next recall to serve. The caller must then call [`served`](Self::served) or
    /// [`defer`](Self::defer).
    pub fn next(&mut self, now: Duration) -> Option<Recalled> {
        let can_be_served = |waiting: &Waiting| waiting.not_before <= now && self.is_free(waiting);
        let at = self.waiting.iter().position(can_be_served)?;
        let recall = self.waiting.remove(at)?.recall;
        self.serving.insert(recall.what.inode(), recall);
        Some(recall.what)
    }

    /// Returns when the next recall can be served, unless one arrives or completes earlier.
    #[must_use]
    pub fn due(&self) -> Option<Duration> {
        self.waiting.iter().filter(|waiting| self.is_free(waiting)).map(|waiting| waiting.not_before).min()
    }

    fn is_free(&self, waiting: &Waiting) -> bool {
        !self.serving.contains_key(&waiting.recall.what.inode())
    }

    /// Completes a recall: the lease was released or not held, or the release failed and the masters will resend it.
    pub fn served(&mut self, what: Recalled) {
        self.serving.remove(&what.inode());
    }

    /// Defers a recall that cannot be served yet; others may overtake it.
    pub fn defer(&mut self, what: Recalled, now: Duration) {
        let Some(recall) = self.serving.remove(&what.inode()) else { return };
        if !self.waiting.iter().any(|waiting| waiting.recall.what == what) {
            self.waiting.push_back(Waiting { recall, not_before: now + DEFER_DELAY });
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{ChunkIndex, SessionId};
    use proptest::prelude::*;

    use super::*;

    const START: Duration = Duration::from_secs(1);

    fn chunk(inode: u64, index: u32) -> Recalled {
        Recalled::Chunk { inode: InodeId::from_raw(inode), index: ChunkIndex::from_raw(index) }
    }

    fn recall(number: u64, what: Recalled) -> Recall {
        Recall { session: SessionId::from_raw(1), number, what }
    }

    #[test]
    fn duplicate_recall_is_acknowledged_and_served_once() {
        let mut recalls = Recalls::default();
        let first = recall(1, chunk(1, 0));
        assert!(recalls.accept(first) && recalls.accept(first));
        assert_eq!(recalls.next(START), Some(first.what));
        assert!(recalls.accept(first), "it is being served");
        recalls.served(first.what);
        assert_eq!(recalls.next(START), None);
    }

    #[test]
    fn new_recall_waits_for_the_one_being_served() {
        let mut recalls = Recalls::default();
        assert!(recalls.accept(recall(1, chunk(1, 0))));
        recalls.next(START);
        assert!(recalls.accept(recall(2, chunk(1, 0))));
        assert_eq!(recalls.next(START), None);
        recalls.served(chunk(1, 0));
        assert_eq!(recalls.next(START), Some(chunk(1, 0)));
    }

    #[test]
    fn deferred_recall_is_retried_and_blocks_no_other() {
        let mut recalls = Recalls::default();
        assert!(recalls.accept(recall(1, chunk(1, 0))) && recalls.accept(recall(2, chunk(1, 1))));
        recalls.next(START);
        recalls.defer(chunk(1, 0), START);
        assert_eq!(recalls.next(START), Some(chunk(1, 1)));
        recalls.served(chunk(1, 1));
        assert_eq!((recalls.next(START), recalls.due()), (None, Some(START + DEFER_DELAY)));
        assert_eq!(recalls.next(START + DEFER_DELAY), Some(chunk(1, 0)));
    }

    #[test]
    fn recall_beyond_limit_is_not_acknowledged() {
        let mut recalls = Recalls::default();
        let mut accept = |inode| recalls.accept(recall(inode, chunk(inode, 0)));
        assert!((0..RECALLS_MAX as u64).all(&mut accept));
        assert!(!accept(RECALLS_MAX as u64));
        recalls.next(START);
        assert!(!recalls.accept(recall(5000, chunk(5000, 0))), "a recall being served may be deferred");
    }

    proptest! {
        #[test]
        fn recalls_of_one_inode_are_served_in_order(
            steps in proptest::collection::vec((0u8..6, 1u64..4, 0u32..3), 1..100)
        ) {
            let mut recalls = Recalls::default();
            let mut now = START;
            let mut number = 0;
            // The model: pending recalls with their due times, and those being served with their numbers.
            let mut owed: Vec<(Recalled, Duration)> = Vec::new();
            let mut serving: Vec<Recall> = Vec::new();
            for (step, inode, index) in steps {
                let what = chunk(inode, index);
                match step {
                    0..=1 => {
                        // A resend with the last number, or a new recall.
                        number += u64::from(step);
                        let received = recall(number, what);
                        prop_assert!(recalls.accept(received));
                        if !serving.contains(&received) && !owed.iter().any(|(due, _)| *due == what) {
                            owed.push((what, Duration::ZERO));
                        }
                    }
                    2..=3 => {
                        let free = |recalled: &Recalled| !serving.iter().any(|other| other.what.inode() == recalled.inode());
                        let due = owed.iter().filter(|(recalled, _)| free(recalled)).map(|(_, from)| *from).min();
                        prop_assert_eq!(recalls.due(), due);
                        let first = owed.iter().position(|(recalled, from)| *from <= now && free(recalled));
                        let expected = first.map(|at| owed.remove(at).0);
                        prop_assert_eq!(recalls.next(now), expected);
                        serving.extend(recalls.serving.values().filter(|recalled| Some(recalled.what) == expected));
                    }
                    4 => now += DEFER_DELAY / 2,
                    _ => {
                        if let Some(done) = serving.pop() {
                            if index == 0 {
                                recalls.defer(done.what, now);
                                if !owed.iter().any(|(recalled, _)| *recalled == done.what) {
                                    owed.push((done.what, now + DEFER_DELAY));
                                }
                            } else {
                                recalls.served(done.what);
                            }
                        }
                    }
                }
            }
        }
    }
}
