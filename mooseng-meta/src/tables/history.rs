//! Collects the changes of the running entry. Names are noted where directory entries are written, so no command can miss
//! them.

use mooseng_types::{FileKind, FileName, InodeId, TimeNs};

use super::Tables;
use crate::history::{Action, Author, ObjectChange, PendingHistory, Place, Record, Users};
use crate::inode::Dentry;
use crate::key;
use crate::session::{SessionRecord, display_name};

impl Tables {
    /// Begins to collect the changes of an entry.
    pub(crate) fn begin_history(&mut self, users: &Users, stamp: TimeNs) {
        self.history.observe(stamp);
        self.pending_history = PendingHistory { users: users.clone(), ..PendingHistory::default() };
    }

    /// Begins a command, which may be part of another. `naming` is the action to record when it adds a name; `None`
    /// stands for `Create`.
    pub(crate) fn note_command(&mut self, naming: Option<Action>) {
        self.flush_history();
        self.pending_history.naming = naming;
    }

    /// Begins the change at this position of a batch.
    pub(crate) fn note_batch_position(&mut self, position: usize) {
        self.flush_history();
        self.pending_history.position = position;
    }

    /// Attributes the rest of the entry to the author of a job.
    pub(crate) fn note_job(&mut self, author: Author) {
        self.pending_history.users = Users::new(vec![author.user]);
        self.pending_history.author = Some(author);
    }

    /// Returns the author of the running change.
    pub(crate) fn author(&mut self) -> Author {
        let known = self.pending_history.author.take().unwrap_or_else(|| {
            let row =
                self.context.session.and_then(|session| self.row::<SessionRecord>(&key::session(session)));
            row.map(|row| Author::new(display_name(&row.name), None)).unwrap_or_default()
        });
        // The client is the same for the whole entry, but each change of a batch may have another user.
        let user = self.pending_history.users.of(self.pending_history.position);
        self.pending_history.author.insert(Author { user, ..known }).clone()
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
            self.pending_history.add(ObjectChange {
                object,
                kind,
                action,
                from: place(),
                to: None,
                directory: None,
            });
        }
        if let Some(Dentry { inode: object, kind }) = new {
            let action = self.pending_history.naming.unwrap_or(Action::Create);
            self.pending_history.add(ObjectChange {
                object,
                kind,
                action,
                from: None,
                to: place(),
                directory: None,
            });
        }
    }

    /// Notes a change to the permissions of an object.
    pub(crate) fn note_permissions(&mut self, object: InodeId, kind: FileKind, action: Action) {
        // `directories_of` returns up to one more than its limit, so this is one directory at most.
        let directory = self.rows.directories_of(object, 0).pop();
        self.pending_history.pending.push(ObjectChange {
            object,
            kind,
            action,
            from: None,
            to: None,
            directory,
        });
    }

    /// Adds the changes of the running command to the history.
    pub(crate) fn flush_history(&mut self) {
        if self.pending_history.pending.is_empty() {
            return;
        }
        let author = self.author();
        let context = self.context;
        let export = context.confined.map(|(_, confinement)| confinement.export);
        for change in self.pending_history.pending.drain(..) {
            let index = context.index;
            let stamp = context.stamp;
            let ordinal = self.pending_history.added;
            self.history.push(Record { change, index, ordinal, stamp, author: author.clone(), export });
            self.pending_history.added += 1;
        }
    }
}
