//! The visits that remove a tree: for a removal, for what a restore prunes, and for an incomplete copy.
//!
//! A *mark* is an extended attribute that describes an object as it was copied. The object is *intact* while it matches
//! its mark. A *stage* is an incomplete copy under a job's temporary name.

use mooseng_types::permission::{READ, SEARCH, WRITE};
use mooseng_types::snapshot::mark;
use mooseng_types::{FsError, InodeFlags, InodeId};

use super::entries::Disposal;
use super::original::mark_for;
use super::walk::Entry;
use super::walk::{Visited, Walk};
use crate::inode::InodeRow;
use crate::key;
use crate::op::Place;
use crate::tables::Tables;
use crate::tree_job::{Frame, FrameKind, Phase, Scope, Task};

impl Walk<'_> {
    /// Returns the scope of a removal that a user has asked for, or `None` if the job is a clone or a restore.
    fn scope(&self) -> Option<Scope> {
        if let Task::Remove { scope, .. } = self.job.wanted.task { Some(scope) } else { None }
    }

    /// Makes the checks of `unlink(2)` and `rmdir(2)`, apart from the type and the entries.
    pub(super) fn check_unlink(&self, parent: InodeId, inode: InodeId) -> Result<(), FsError> {
        let user = &self.job.wanted.user;
        let directory = self.tables.need(parent)?;
        let row = self.tables.need(inode)?;
        self.tables.trees().check_user(user, (parent, &directory), WRITE | SEARCH)?;
        if let Some(actor) = user.actor() {
            actor.check_sticky(&directory.attr(parent), &row.attr(inode))?;
        }
        directory.flags.check_unrestricted()?;
        row.check_removable()
    }

    /// Returns an object's mark.
    fn mark(&self, inode: InodeId, row: &InodeRow) -> Option<bytes::Bytes> {
        if row.xattr_names == 0 {
            return None;
        }
        self.tables.rows.get(&key::xattr(inode, mark::name(row.kind).as_bytes()))
    }

    /// Whether an object has not changed since it was marked.
    fn is_intact(&self, inode: InodeId, row: &InodeRow) -> bool {
        self.mark(inode, row).is_some_and(|value| value == mark_for(inode, row))
    }

    /// Changes the entries of a directory, which would invalidate its mark. A job that makes or removes marked objects
    /// therefore renews the mark of an intact directory inside its tree.
    pub(super) fn keeping_mark(&mut self, directory: InodeId, change: impl FnOnce(&mut Tables)) {
        let uses_marks = self.style().marks || self.scope().is_some_and(|scope| scope != Scope::All);
        let renews_mark = uses_marks
            && directory != self.job.wanted.directory
            && self.tables.inode(directory).is_some_and(|row| self.is_intact(directory, &row));
        change(self.tables);
        if renews_mark && let Some(row) = self.tables.inode(directory) {
            let mark_key = key::xattr(directory, mark::NAME.as_bytes());
            self.tables.rows.put(&mark_key, mark_for(directory, &row).into());
        }
    }

    /// An import marks no symbolic links and special files. They count as marked in a directory that is intact.
    fn is_marked(&self, parent: &Frame, inode: InodeId, row: &InodeRow) -> bool {
        if row.is_file() || row.is_dir() {
            return self.is_intact(inode, row);
        }
        self.mark(inode, row).is_some_and(|value| mark::is_for(&value, inode.raw()))
            || parent.kind == FrameKind::Removed { is_intact: true }
    }

    /// Checks that the job may take a name from an object.
    fn check_removal(&self, parent: &Frame, entry: &Entry, row: &InodeRow) -> Result<(), FsError> {
        if let Some(scope) = self.scope() {
            let is_meant = scope == Scope::All || self.is_marked(parent, entry.inode, row);
            return if is_meant {
                self.check_unlink(parent.target, entry.inode)
            } else {
                Err(FsError::NotPermitted)
            };
        }
        let user = &self.job.wanted.user;
        let is_meant = match self.job.phase {
            // The owner of a stage can move other objects into it. So only those go that the job can have created: they
            // are no older than the job, and belong to its user unless that user is privileged.
            Phase::Discard => row.btime >= self.job.started && (user.is_privileged || row.uid == user.uid),
            // A restore removes only what its safety snapshot has.
            _ => self.is_kept_safe(Place { dir: parent.target, name: &entry.name }, entry.inode),
        };
        let unrestricted = InodeRow { flags: row.flags.with(InodeFlags::RESTRICTIONS, false), ..*row };
        if is_meant { unrestricted.check_removable() } else { Err(FsError::Exists) }
    }

    /// Returns the frame in which a directory is emptied.
    fn enter_to_remove(&self, parent: &Frame, entry: &Entry, row: &InodeRow) -> Result<Frame, FsError> {
        let is_prune = self.job.phase == Phase::Prune;
        if row.flags.has(InodeFlags::JUNCTION) {
            return Err(FsError::InUse);
        }
        if is_prune && !self.is_kept_safe(Place { dir: parent.target, name: &entry.name }, entry.inode) {
            return Err(FsError::Exists);
        }
        if row.size > 0 && self.scope().is_some() {
            self.tables.trees().check_user(&self.job.wanted.user, (entry.inode, row), READ | SEARCH)?;
        }
        let is_intact = self.is_intact(entry.inode, row);
        Ok(Frame::new(FrameKind::Removed { is_intact }, entry.inode, entry.inode))
    }

    /// Removes one entry. For a directory, it returns the frame in which the walk empties it first.
    pub(super) fn remove_entry(&mut self, frame: &Frame, entry: &Entry) -> Visited {
        let row = self.tables.need(entry.inode)?;
        self.spend(2);
        // This phase removes nothing. It only fails at the first entry that could not be removed.
        if self.job.phase == Phase::Check {
            self.check_removal(frame, entry, &row)?;
            if !entry.is_dir() {
                return Ok(None);
            }
            return Ok(Some(self.enter_to_remove(frame, entry, &row)?));
        }
        let result = if self.is_stage(&entry.name) {
            Err(FsError::InUse)
        } else if entry.is_dir() {
            self.enter_to_remove(frame, entry, &row).map(Some)
        } else {
            self.remove(frame, entry, &row).map(|()| None)
        };
        match result {
            Ok(inner) => Ok(inner),
            // Like `rm -r`, the job goes on after an entry that it may not remove.
            Err(error) => {
                self.skip_entry(error);
                Ok(None)
            }
        }
    }

    /// Removes the object of the innermost frame, after its entries.
    pub(super) fn remove_emptied(&mut self, frame: &Frame) {
        let Some((parent, name)) = self.place_of_frame() else {
            return;
        };
        let Some(row) = self.tables.inode(frame.target) else {
            return;
        };
        if !row.is_dir() || row.size == 0 {
            let entry = Entry { name, inode: frame.target, kind: row.kind };
            if let Err(error) = self.remove(&parent, &entry, &row) {
                self.skip_entry(error);
            }
        } else if self.job.left == 0 {
            // If the job has already had to leave an object, that explains why the directory is not empty, and it is
            // not reported again.
            self.skip_entry(FsError::NotEmpty);
        }
    }

    /// Removes an entry. Only stages and marked objects bypass the trash.
    fn remove(&mut self, parent: &Frame, entry: &Entry, row: &InodeRow) -> Result<(), FsError> {
        self.check_removal(parent, entry, row)?;
        let goes_to_trash = self.scope() == Some(Scope::All) || self.job.phase == Phase::Prune;
        let disposal = if goes_to_trash { Disposal::Trash } else { Disposal::Delete };
        self.drop_entry(Place { dir: parent.target, name: &entry.name }, disposal);
        if self.scope().is_some() {
            self.job.objects += 1;
        }
        Ok(())
    }
}
