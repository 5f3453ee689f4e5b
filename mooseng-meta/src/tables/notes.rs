//! Notes the changes of the running entry. Names are noted where directory entries are written, so no command can miss
//! them.

use mooseng_types::{FileKind, FileName, InodeId, TimeNs};

use super::Tables;
use crate::history::{Action, Author, Note, Notes, Place, Record, Users};
use crate::inode::Dentry;
use crate::key;
use crate::session::{SessionRecord, display_name};

impl Tables {
    /// Begins the notes of an entry.
    pub(crate) fn begin_notes(&mut self, users: &Users, stamp: TimeNs) {
        self.history.observe(stamp);
        self.notes = Notes { users: users.clone(), ..Notes::default() };
    }

    /// Begins a command, which may be part of another. `naming` is what a new name means, unless it is a creation.
    pub(crate) fn note_command(&mut self, naming: Option<Action>) {
        self.end_notes();
        self.notes.naming = naming;
    }

    /// Begins the change at this position of a batch.
    pub(crate) fn note_batch_position(&mut self, position: usize) {
        self.end_notes();
        self.notes.position = position;
    }

    /// Attributes the rest of the entry to the author of a job.
    pub(crate) fn note_job(&mut self, author: Author) {
        self.notes.users = Users::new(vec![author.user]);
        self.notes.author = Some(author);
    }

    /// Returns the author of the running change.
    pub(crate) fn author(&mut self) -> Author {
        let known = self.notes.author.take().unwrap_or_else(|| {
            let row =
                self.context.session.and_then(|session| self.row::<SessionRecord>(&key::session(session)));
            row.map(|row| Author::new(display_name(&row.name), None)).unwrap_or_default()
        });
        self.notes.author.insert(Author { user: self.notes.users.of(self.notes.position), ..known }).clone()
    }

    /// Notes that a name is about to get another target, or none.
    pub(crate) fn note_target(&mut self, directory: InodeId, name: &FileName, new: Option<Dentry>) {
        let old = self.dentry(directory, name);
        if old == new {
            return;
        }
        let place = || Some(Place { directory, name: name.as_bytes().into() });
        if let Some(Dentry { inode: object, kind }) = old {
            let action = if new.is_some() { Action::Replace } else { Action::Remove };
            self.notes.add(Note { object, kind, action, from: place(), to: None, directory: None });
        }
        if let Some(Dentry { inode: object, kind }) = new {
            let action = self.notes.naming.unwrap_or(Action::Create);
            self.notes.add(Note { object, kind, action, from: None, to: place(), directory: None });
        }
    }

    /// Notes a change to the permissions of an object.
    pub(crate) fn note_permissions(&mut self, object: InodeId, kind: FileKind, action: Action) {
        let directory = self.rows.directories_of(object, 0).pop();
        self.notes.pending.push(Note { object, kind, action, from: None, to: None, directory });
    }

    /// Adds the changes of the running command to the history.
    pub(crate) fn end_notes(&mut self) {
        if self.notes.pending.is_empty() {
            return;
        }
        let author = self.author();
        let context = self.context;
        let export = context.confined.map(|(_, confinement)| confinement.export);
        for note in self.notes.pending.drain(..) {
            let index = context.index;
            let stamp = context.stamp;
            let ordinal = self.notes.added;
            self.history.push(Record { note, index, ordinal, stamp, author: author.clone(), export });
            self.notes.added += 1;
        }
    }
}
