//! The changes of the running entry, before they enter the history.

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
    /// What a new name means for the running command, unless it is a creation.
    pub(crate) naming: Option<Action>,
    /// The changes of the running command, whose halves of renames may yet meet.
    pub(crate) pending: Vec<ObjectChange>,
    /// The number of changes that the entry has added to the history.
    pub(crate) added: u32,
}

impl PendingHistory {
    /// Adds one half of a change of names, and joins it with the other half of a rename.
    pub(crate) fn add(&mut self, mut change: ObjectChange) {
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
