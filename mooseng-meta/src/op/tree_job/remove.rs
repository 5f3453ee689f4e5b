//! The visits that remove a tree: for a removal, for what a restore prunes, and for an incomplete copy.

use mooseng_types::permission::{READ, SEARCH, WRITE};
use mooseng_types::snapshot::mark;
use mooseng_types::{FsError, InodeFlags, InodeId};

use super::entries::{Disposal, Entry};
use super::original::mark_for;
use super::walk::{Visited, Walk};
use crate::inode::InodeRow;
use crate::key;
use crate::op::rename::Place;
use crate::tree_job::{Frame, FrameKind, Phase, Scope, Task};

impl Walk<'_> {
    /// Returns the scope of a removal that a user has asked for.
    fn scope(&self) -> Option<Scope> {
        if let Task::Remove { scope, .. } = self.job.wanted.task { Some(scope) } else { None }
    }

    /// Makes the checks of `unlink(2)` and `rmdir(2)`, apart from the type and the entries.
    pub(super) fn check_unlink(&self, parent: InodeId, inode: InodeId) -> Result<(), FsError> {
        let (user, directory, row) = (&self.job.wanted.user, self.t.need(parent)?, self.t.need(inode)?);
        self.t.check_user(user, (parent, &directory), WRITE | SEARCH)?;
        user.actor().map_or(Ok(()), |actor| actor.check_sticky(&directory.attr(parent), &row.attr(inode)))?;
        directory.flags.check_unrestricted().and(row.check_removable())
    }

    /// Returns an object's mark.
    fn mark(&self, inode: InodeId, row: &InodeRow) -> Option<bytes::Bytes> {
        (row.xattr_names > 0).then(|| self.t.rows.get(&key::xattr(inode, mark::name(row.kind).as_bytes())))?
    }

    /// Whether an object has not changed since it was marked.
    fn is_intact(&self, inode: InodeId, row: &InodeRow) -> bool {
        self.mark(inode, row).is_some_and(|value| value == mark_for(inode, row))
    }

    /// An import marks no symbolic links and special files. They count as marked in a directory that is intact.
    fn is_marked(&self, parent: &Frame, inode: InodeId, row: &InodeRow) -> bool {
        if row.is_file() {
            return self.is_intact(inode, row);
        }
        self.mark(inode, row).is_some_and(|value| mark::is_for(&value, inode.raw()))
            || !row.is_dir() && parent.kind == FrameKind::Removed { is_intact: true }
    }

    /// Checks that the job may take a name from an object.
    fn check_removal(&self, parent: &Frame, inode: InodeId, row: &InodeRow) -> Result<(), FsError> {
        if let Some(scope) = self.scope() {
            let is_meant = scope == Scope::All || self.is_marked(parent, inode, row);
            return if is_meant {
                self.check_unlink(parent.target, inode)
            } else {
                Err(FsError::NotPermitted)
            };
        }
        let user = &self.job.wanted.user;
        let is_meant = match self.job.phase {
            // The owner of a stage can move other objects into it.
            Phase::Discard => row.btime >= self.job.started && (user.is_privileged || row.uid == user.uid),
            _ => self.is_kept_safe(inode),
        };
        let unrestricted = InodeRow { flags: row.flags.with(InodeFlags::RESTRICTIONS, false), ..*row };
        if is_meant { unrestricted.check_removable() } else { Err(FsError::Exists) }
    }

    fn check_enter(&self, inode: InodeId, row: &InodeRow) -> Result<(), FsError> {
        match row.size {
            _ if row.flags.has(InodeFlags::JUNCTION) => Err(FsError::InUse),
            0 => Ok(()),
            _ if self.scope().is_none() => Ok(()),
            _ => self.t.check_user(&self.job.wanted.user, (inode, row), READ | SEARCH),
        }
    }

    pub(super) fn remove_entry(&mut self, frame: &Frame, entry: &Entry) -> Visited {
        let row = self.t.need(entry.inode)?;
        let enters = || {
            self.check_enter(entry.inode, &row)?;
            let kind = FrameKind::Removed { is_intact: self.is_intact(entry.inode, &row) };
            Ok::<_, FsError>(Frame::new(kind, entry.inode, entry.inode))
        };
        if self.job.phase == Phase::Check {
            self.check_removal(frame, entry.inode, &row)?;
            let inner = entry.is_dir().then(enters).transpose()?;
            self.spend(2);
            return Ok(inner);
        }
        if !entry.is_dir() {
            self.remove_if_permitted(
                frame,
                Place { dir: frame.target, name: &entry.name },
                entry.inode,
                &row,
            );
            return Ok(None);
        }
        Ok(enters().map_err(|error| self.leave_alone(error)).ok())
    }

    /// Removes the object of the innermost frame, after its entries.
    pub(super) fn remove_emptied(&mut self, frame: &Frame) {
        let (Some((parent, name)), Some(row)) = (self.place_of_frame(), self.t.inode(frame.target)) else {
            return;
        };
        if !row.is_dir() || row.size == 0 {
            self.remove_if_permitted(&parent, Place { dir: parent.target, name: &name }, frame.target, &row);
        } else if self.job.left == 0 {
            // Otherwise an entry that has stayed is the cause.
            self.leave_alone(FsError::NotEmpty);
        }
    }

    fn remove_if_permitted(&mut self, parent: &Frame, place: Place<'_>, inode: InodeId, row: &InodeRow) {
        self.spend(2);
        if let Err(error) = self.check_removal(parent, inode, row) {
            return self.leave_alone(error);
        }
        self.drop_entry(
            place,
            if self.scope() == Some(Scope::All) { Disposal::Trash } else { Disposal::Delete },
        );
        self.job.objects += u64::from(self.scope().is_some());
    }
}
