//! The processes that may have lost a name or a closed file in a crash. No descriptor reports that, so their next change
//! fails. Otherwise `mv` would finish its copy, and delete the originals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fuser::{OpenAccMode, OpenFlags};

use crate::common::ledger::{Record, Risks};

/// How long after the successor's first change a loss is reported. Later the process id may be reused.
const REPORT_WITHIN: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Authors {
    /// By process id, whether the loss has yet to be reported.
    is_unreported: BTreeMap<u32, AtomicBool>,
    first_change: OnceLock<Duration>,
}

impl Authors {
    pub(super) fn new(records: &[Record]) -> Self {
        let mut written = BTreeSet::new();
        let mut dirty = BTreeSet::new();
        for record in records {
            match *record {
                Record::Handle(handle) if OpenFlags(handle.flags).acc_mode() != OpenAccMode::O_RDONLY => {
                    written.insert(handle.inode);
                }
                Record::AtRisk([inode, ..], risks) if risks.has_any(Risks::DIRTY) => {
                    dirty.insert(inode);
                }
                _ => {}
            }
        }
        // A dirty file's writable handles are fenced and report the loss, so its author needs no other report.
        let is_fenced = |inode| written.contains(&inode) && dirty.contains(&inode);
        let unreported = |record: &Record| match *record {
            Record::Author(inode, process) if !is_fenced(inode) => Some((process, true.into())),
            _ => None,
        };
        Self { is_unreported: records.iter().filter_map(unreported).collect(), first_change: OnceLock::new() }
    }

    /// Whether this change of a process has to fail. That reports the loss, so it is `true` at most once per process.
    pub(super) fn take_loss(&self, process: u32, now: Duration) -> bool {
        now < *self.first_change.get_or_init(|| now) + REPORT_WITHIN
            && self.is_unreported.get(&process).is_some_and(|flag| flag.swap(false, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::InodeId;

    use super::*;

    #[test]
    fn loss_is_reported_once_and_not_late() {
        let authors = Authors::new(&[5, 6].map(|process| Record::Author(InodeId::ROOT, process)));
        assert_eq!([4, 5, 5].map(|process| authors.take_loss(process, REPORT_WITHIN)), [false, true, false]);
        assert!(!authors.take_loss(6, 2 * REPORT_WITHIN));
    }
}
