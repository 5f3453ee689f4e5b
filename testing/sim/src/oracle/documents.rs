//! Checks documents: files that a program replaces by writing and closing a new revision, and then renaming it over the
//! old one or unlinking the old one.
//!
//! *The masters never apply a rename that replaces a file before they have the new content. They apply no other rename
//! or unlink before it either*, unless the client has lost that content or has waited [`REPLACE_WAIT`] for it
//! (docs/semantics.md). This is observed in the masters' state, so a violation needs no crash to show.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_types::{FileName, InodeId};

/// How long a rename or an unlink must wait for content that was closed before it.
const REPLACE_WAIT: Duration = Duration::from_secs(3);

/// The operation that makes a revision the current one: a rename, an unlink, or a rename that replaces a file.
#[derive(Clone, Debug)]
pub(crate) struct Replacement {
    /// The directory and the name to which it renames the revision.
    pub(crate) target: Option<(InodeId, FileName)>,
    /// The previous revision, which it removes.
    pub(crate) old: Option<InodeId>,
}

impl Replacement {
    fn is_applied(&self, inode: InodeId, state: &MetaState) -> bool {
        let is_named = |(parent, name): &(_, _)| {
            state.namespace().lookup(*parent, name).is_ok_and(|it| it.inode == inode)
        };
        self.target.as_ref().is_none_or(is_named)
            && self.old.is_none_or(|old| !state.namespace().getattr(old).is_ok_and(|it| it.nlink > 0))
    }
}

/// A closed file whose content never changes.
#[derive(Clone, Debug)]
pub(crate) struct Revision {
    pub(crate) content: Rc<[u8]>,
    /// When its close began.
    pub(crate) closed: Duration,
}

/// A revision whose content the masters have not had yet.
#[derive(Debug)]
struct Pending {
    revision: Revision,
    replacement: Replacement,
    is_superseded: bool,
    is_lost: bool,
}

/// The revisions of all documents.
#[derive(Debug, Default)]
pub(crate) struct Documents {
    pending: BTreeMap<InodeId, Pending>,
    /// Revisions whose content the masters have had, and that no program has begun to replace.
    current: BTreeMap<InodeId, Revision>,
    /// The highest log index whose state was checked.
    checked: u64,
}

impl Documents {
    /// Records a closed revision, before its replacement operation is called.
    pub(crate) fn closed(&mut self, inode: InodeId, revision: Revision, replacement: Replacement) {
        self.pending.insert(inode, Pending { revision, replacement, is_superseded: false, is_lost: false });
    }

    /// Records that a program is about to replace a revision.
    pub(crate) fn supersede(&mut self, inode: InodeId) {
        self.current.remove(&inode);
        if let Some(pending) = self.pending.get_mut(&inode) {
            pending.is_superseded = true;
        }
    }

    /// Records that a client reported the loss of a file's content.
    pub(crate) fn lost(&mut self, inode: InodeId) {
        self.current.remove(&inode);
        if let Some(pending) = self.pending.get_mut(&inode) {
            pending.is_lost = true;
        }
    }

    /// Returns the revisions that every client must be able to read.
    pub(crate) fn current(&self) -> &BTreeMap<InodeId, Revision> {
        &self.current
    }

    /// Checks the state that a master has applied.
    pub(crate) fn observe(&mut self, state: &MetaState, now: Duration) -> Vec<String> {
        if state.applied_index() <= self.checked {
            return Vec::new();
        }
        self.checked = state.applied_index();
        let mut problems = Vec::new();
        self.pending.retain(|inode, Pending { revision, replacement, is_superseded, is_lost }| {
            let Ok(attr) = state.namespace().getattr(*inode) else { return true };
            if attr.size == revision.content.len() as u64 {
                if !*is_superseded && !*is_lost {
                    self.current.insert(*inode, revision.clone());
                }
                return false;
            }
            let has_replaced = attr.nlink > 0 && replacement.is_applied(*inode, state);
            let overwrites = replacement.target.is_some() && replacement.old.is_some();
            if has_replaced && (overwrites || !*is_lost && now < revision.closed + REPLACE_WAIT) {
                problems.push(format!(
                    "content_precedes_replace: the masters applied {replacement:?} while {inode} has {} of {} bytes",
                    attr.size,
                    revision.content.len()
                ));
            }
            !has_replaced
        });
        problems
    }
}
