//! Decides when a member of a shared directory may log a change of its tree.
//!
//! Such an entry must first recall the clients' delegations on the inodes that it changes. Those inodes depend on the
//! entries before it, so only one is pending (proposed, and not yet applied) at a time. An entry that still waits for a
//! recall holds up no other.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::CellId;

/// The interval at which an entry that waits for a recall is checked again.
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// An entry goes ahead after this time, as it would once the holder's lease had expired.
const RECALL_WAIT_MAX: Duration = Duration::from_secs(30);
/// A wait that has not been checked for this time is over.
const WAIT_LIFETIME: Duration = Duration::from_secs(5);

/// The origin of a change of the tree.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Subject {
    /// A round, which is one transfer of changes, from this other member.
    Round(CellId),
    /// The update of outdated names.
    Names,
}

/// Admits one change of the tree at a time.
#[derive(Debug, Default)]
pub struct MergeGate {
    is_pending: bool,
    /// The first and the last check of each subject that waits.
    waits: BTreeMap<Subject, (Duration, Duration)>,
}

impl MergeGate {
    /// Whether to recall the delegations for this subject's next entry now.
    #[must_use]
    pub fn is_due(&self, subject: Subject, now: Duration) -> bool {
        !self.is_pending && self.waits.get(&subject).is_none_or(|(_, last)| now >= *last + CHECK_EVERY)
    }

    /// Whether to propose the entry, given whether a recall is outstanding. If so, call [`Self::ended`] later.
    pub fn admits(&mut self, subject: Subject, must_wait: bool, now: Duration) -> bool {
        self.waits.retain(|_, (_, last)| now < *last + WAIT_LIFETIME);
        let first = self.waits.remove(&subject).map_or(now, |(first, _)| first);
        self.is_pending = !must_wait || now >= first + RECALL_WAIT_MAX;
        if !self.is_pending {
            self.waits.insert(subject, (first, now));
        }
        self.is_pending
    }

    /// Records that the admitted entry was applied or lost.
    pub fn ended(&mut self) {
        self.is_pending = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Subject = Subject::Round(CellId::from_raw(2));

    #[test]
    fn waiting_entry_holds_up_no_other_but_a_pending_one_does() {
        let mut gate = MergeGate::default();
        let now = Duration::ZERO;
        assert!(!gate.admits(ROUND, true, now) && !gate.is_due(ROUND, now));
        assert!(gate.is_due(Subject::Names, now) && gate.admits(Subject::Names, false, now));
        assert!(!gate.is_due(ROUND, CHECK_EVERY));
        gate.ended();
        assert!(gate.is_due(ROUND, CHECK_EVERY));
    }

    #[test]
    fn client_that_keeps_its_delegation_cannot_starve_a_merge() {
        let mut gate = MergeGate::default();
        let admitted = (0..100).map(Duration::from_secs).find(|now| gate.admits(ROUND, true, *now));
        assert_eq!(admitted, Some(RECALL_WAIT_MAX));
    }
}
