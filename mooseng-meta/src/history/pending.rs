//! The changes of the running entry, before they enter the history.
//!
//! Changes are noted for each directory entry, so a rename arrives as two *halves*: an object loses one name and gets
//! another. They are joined into one change here.

use super::{Action, Author, ObjectChange, Users};

/// How many changes apart the two halves of a rename can be. An exchange has four.
const HALVES_APART_MAX: usize = 3;

/// What is known about the running entry.
#[derive(Debug, Default)]
pub(crate) struct PendingHistory {
    pub(crate) users: Users,
    /// The position of the running change in its batch.
    pub(crate) position: usize,
    /// The author of the last change. It saves reading the session's row again.
    pub(crate) author: Option<Author>,
    /// The action to record when the running command adds a name, such as `Link`. `None` stands for `Create`.
    pub(crate) naming: Option<Action>,
    /// The changes of the running command. A later change may still be joined with one of them into a rename.
    pub(crate) pending: Vec<ObjectChange>,
    /// The number of changes that the entry has added to the history.
    pub(crate) added: u32,
}

impl PendingHistory {
    /// Adds one half of a change of names, and joins it with the other half of a rename.
    pub(crate) fn add(&mut self, mut change: ObjectChange) {
        // One half has only `from` and the other only `to`. An object that loses a name and gets the same name back has
        // not been renamed.
        let is_other_half = |other: &ObjectChange| {
            let is_opposite =
                (other.from.is_some(), other.to.is_some()) == (change.to.is_some(), change.from.is_some());
            other.object == change.object
                && is_opposite
                && (&other.from, &other.to) != (&change.to, &change.from)
        };
        let recent = self.pending.len().saturating_sub(HALVES_APART_MAX)..self.pending.len();
        if let Some(at) = recent.rev().find(|at| is_other_half(&self.pending[*at])) {
            let other = self.pending.remove(at);
            change = ObjectChange {
                action: Action::Rename,
                from: change.from.or(other.from),
                to: change.to.or(other.to),
                ..change
            };
        }
        self.pending.push(change);
    }
}
