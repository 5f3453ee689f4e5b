//! Handles delegated operations that the masters reject because another client changed the directory while this one was
//! cut off. Pure.
//!
//! An operation is first replayed in a form that may not conflict, then diverted to `lost+found`, and dropped only if
//! that fails too. The next `fsync` of each inode that it concerned fails.

use std::collections::{BTreeSet, VecDeque};

use mooseng_types::{FsError, InodeId};

use super::op::{DelegatedOp, OpKind, RejectedOp};
use crate::common::ledger::{Record, Risks};

/// The most inodes whose next `fsync` fails. Further rejections fail one `fsync` of any inode, and `syncfs`.
const FAILED_MAX: usize = 1 << 16;

/// The rejected operation at the head of the queue, and the inodes that have an error pending.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    /// The forms of the head operation that have not been tried yet; `None` while it is in its original form.
    fallbacks: Option<VecDeque<DelegatedOp>>,
    failed: BTreeSet<InodeId>,
    /// There was a rejection since the last sync of the whole mount.
    is_unreported: bool,
    has_overflowed: bool,
}

/// What to try instead of a rejected operation, in order.
fn fallbacks(change: &DelegatedOp, error: FsError) -> VecDeque<DelegatedOp> {
    let replay = match &change.what {
        // The file that it was to replace may simply be gone.
        OpKind::Move { from, to, replaced: Some(_) } => {
            let kind = OpKind::Move { from: from.clone(), to: to.clone(), replaced: None };
            Some(DelegatedOp { what: kind, ..change.clone() })
        }
        _ => None,
    };
    // The last resort is another name in the same directory, for clusters that have no lost+found.
    let beside = match change.target() {
        Some((parent, _)) if error == FsError::Exists => change.diverted(*parent),
        _ => None,
    };
    [replay, change.diverted(InodeId::LOST_AND_FOUND), beside].into_iter().flatten().collect()
}

impl Rejections {
    /// Records that the head of the queue was accepted.
    pub(crate) fn head_done(&mut self) {
        self.fallbacks = None;
    }

    /// Handles the rejection of `change`, taken from the head of `queue`, by putting its next form there, if any.
    /// Returns `None` while that form has the effect that programs saw.
    pub(crate) fn rejected(
        &mut self,
        change: DelegatedOp,
        error: FsError,
        queue: &mut VecDeque<DelegatedOp>,
    ) -> Option<RejectedOp> {
        let next = self.fallbacks.get_or_insert_with(|| fallbacks(&change, error)).pop_front();
        if let Some(replay) = next.as_ref().filter(|next| next.target() == change.target()) {
            queue.push_front(replay.clone());
            return None;
        }
        self.fail(&change, queue);
        let Some(next) = next else {
            self.fallbacks = None;
            return Some(RejectedOp { change, error, is_lost: true });
        };
        // The next operation on the object finds it under its new name.
        let mut sources =
            queue.iter_mut().filter(|later| later.inode == change.inode).filter_map(DelegatedOp::source_mut);
        if let (Some(source), Some(target)) = (sources.next(), next.target()) {
            *source = target.clone();
        }
        queue.push_front(next);
        Some(RejectedOp { change, error, is_lost: false })
    }

    /// Fails the next `fsync` of the object, of its directories, and of what later operations put below it.
    pub(crate) fn fail(&mut self, change: &DelegatedOp, queue: &VecDeque<DelegatedOp>) {
        let mut displaced = BTreeSet::from([change.inode]);
        for later in queue {
            if later.target().is_some_and(|(parent, _)| displaced.contains(parent)) {
                displaced.insert(later.inode);
            }
        }
        self.is_unreported = true;
        if self.failed.len() < FAILED_MAX {
            self.failed.extend(displaced.into_iter().chain(change.directories()));
        } else {
            self.has_overflowed = true;
        }
    }

    /// Fails the next `fsync` of an object whose change an earlier process has not saved.
    pub(crate) fn inherit(&mut self, inode: InodeId) {
        self.failed.insert(inode);
    }

    /// Describes the pending errors of the cell with this root.
    pub(crate) fn records(&self, root: InodeId) -> Vec<Record> {
        let failed = self.failed.iter().filter_map(|inode| Risks::FSYNC.of(*inode));
        failed.chain(Risks::SYNC.when(self.is_unreported).of(root)).collect()
    }

    /// Whether an `fsync` of the inode has to fail. It does so once.
    pub(crate) fn take(&mut self, inode: InodeId) -> bool {
        self.failed.remove(&inode) || std::mem::take(&mut self.has_overflowed)
    }

    /// Whether there was a rejection since the last call.
    pub(crate) fn take_any(&mut self) -> bool {
        std::mem::take(&mut self.is_unreported)
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{FileKind, FileName, NAME_MAX, TimeNs};

    use super::*;
    use crate::common::types::{Caller, NewNode};
    use crate::pure::writeback::EntryName;

    fn place(directory: u64, name: &str) -> EntryName {
        (InodeId::from_raw(directory), FileName::parse(name.as_bytes()).unwrap())
    }

    fn change(inode: u64, kind: OpKind) -> DelegatedOp {
        DelegatedOp { inode: InodeId::from_raw(inode), made: TimeNs::from_raw(1), what: kind }
    }

    fn make(inode: u64, place: EntryName) -> DelegatedOp {
        let node =
            NewNode { kind: FileKind::File, mode: 0o644, rdev: 0, target: vec![], caller: Caller::default() };
        change(inode, OpKind::Make { place, node, open: None })
    }

    fn reject(all: &mut Rejections, queue: &mut VecDeque<DelegatedOp>, error: FsError) -> Option<bool> {
        let head = queue.pop_front().unwrap();
        all.rejected(head, error, queue).map(|refused| refused.is_lost)
    }

    #[test]
    fn rejected_create_tries_fallbacks_then_is_dropped() {
        let mut all = Rejections::default();
        let long = "x".repeat(NAME_MAX);
        let rename = OpKind::Move { from: place(7, &long), to: place(7, "final"), replaced: None };
        let mut queue = VecDeque::from([make(0x1000, place(7, &long)), change(0x1000, rename)]);
        let diverted = format!("{}.1000", &long[5..]);
        for directory in [0, 7] {
            assert_eq!(reject(&mut all, &mut queue, FsError::Exists), Some(false));
            assert_eq!(queue[0].target(), Some(&place(directory, &diverted)));
            assert_eq!(queue[1].source_mut().cloned(), Some(place(directory, &diverted)));
        }
        assert_eq!((reject(&mut all, &mut queue, FsError::Exists), queue.len()), (Some(true), 1));
    }

    #[test]
    fn rename_over_missing_file_is_replayed() {
        let mut all = Rejections::default();
        let rename =
            OpKind::Move { from: place(7, "a"), to: place(8, "b"), replaced: Some(InodeId::from_raw(5)) };
        let mut queue = VecDeque::from([change(9, rename)]);
        assert_eq!((reject(&mut all, &mut queue, FsError::Stale), all.take_any()), (None, false));
        assert_eq!(reject(&mut all, &mut queue, FsError::Stale), Some(false));
        assert_eq!((queue[0].target(), all.take_any()), (Some(&place(0, "b.9")), true));
    }

    #[test]
    fn fsync_fails_once_for_affected_inodes_only() {
        let mut all = Rejections::default();
        let mut queue = VecDeque::from([
            make(10, place(7, "d")),
            make(11, place(10, "child")),
            make(12, place(7, "sibling")),
        ]);
        reject(&mut all, &mut queue, FsError::Exists);
        let fails = [7, 10, 11, 12, 7].map(|raw| all.take(InodeId::from_raw(raw)));
        assert_eq!(fails, [true, true, true, false, false]);
    }
}
