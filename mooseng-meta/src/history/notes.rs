//! The changes of the running entry, before they enter the history.

use super::{Action, Author, Note, Users};

/// How many notes apart the two halves of a rename can be. An exchange has four.
const HALVES_APART_MAX: usize = 3;

/// What is known about the running entry.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    pub(crate) users: Users,
    /// The position of the running change in its batch.
    pub(crate) position: usize,
    /// The author of the last change. It saves reading the session's row again.
    pub(crate) author: Option<Author>,
    /// What a new name means for the running command, unless it is a creation.
    pub(crate) naming: Option<Action>,
    /// The changes of the running command, whose halves of renames may yet meet.
    pub(crate) pending: Vec<Note>,
    /// The number of changes that the entry has added to the history.
    pub(crate) added: u32,
}

impl Notes {
    /// Adds one half of a change of names, and joins it with the other half of a rename.
    pub(crate) fn add(&mut self, mut note: Note) {
        let is_other_half = |other: &Note| {
            let is_opposite =
                (other.from.is_some(), other.to.is_some()) == (note.to.is_some(), note.from.is_some());
            other.object == note.object && is_opposite && (&other.from, &other.to) != (&note.to, &note.from)
        };
        let recent = self.pending.len().saturating_sub(HALVES_APART_MAX)..self.pending.len();
        if let Some(at) = recent.rev().find(|at| is_other_half(&self.pending[*at])) {
            let other = self.pending.remove(at);
            note = Note {
                action: Action::Rename,
                from: note.from.or(other.from),
                to: note.to.or(other.to),
                ..note
            };
        }
        self.pending.push(note);
    }
}
