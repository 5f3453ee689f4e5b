//! What a job that clones a tree does at each entry of its walk.

use mooseng_types::permission::{READ, SEARCH, WRITE};
use mooseng_types::{FileKind, FileName, FsError, InodeFlags};

use super::original::Original;
use super::walk::Entry;
use super::walk::{Visited, Walk};
use crate::op::Place;
use crate::tree_job::{Existing, Frame, FrameKind, Task};

impl Walk<'_> {
    /// Returns what the job does with a name that exists. A restore overwrites it.
    fn existing(&self) -> Existing {
        if let Task::Clone { existing, .. } = self.job.wanted.task { existing } else { Existing::Overwrite }
    }

    /// Returns the frame for a directory that exists on both sides, if the clone merges them.
    fn merged(&self, frame: &Frame, entry: &Entry) -> Result<Option<Frame>, FsError> {
        if !entry.is_dir() || self.existing() == Existing::Refuse {
            return Ok(None);
        }
        let Some(present) = self.tables.dentry(frame.target, &entry.name) else { return Ok(None) };
        if present.kind != FileKind::Directory {
            return Ok(None);
        }
        if self.has_flag(present.inode, InodeFlags::JUNCTION) {
            return Err(FsError::CrossDevice);
        }
        let row = self.tables.need(present.inode)?;
        self.tables.trees().check_user(&self.job.wanted.user, (present.inode, &row), SEARCH)?;
        Ok(Some(Frame::new(FrameKind::Existing, entry.inode, present.inode)))
    }

    /// Checks that a copy of this type may get a name in a frame's directory.
    pub(super) fn check_name(&self, frame: &Frame, name: &FileName, kind: FileKind) -> Result<(), FsError> {
        // A restore, and a directory that the job has created itself, need no check of the permissions.
        let skips_checks = self.is_restore() || matches!(frame.kind, FrameKind::Staged | FrameKind::Created);
        if !skips_checks {
            let directory = self.tables.need_live_dir(frame.target)?;
            self.tables.trees().check_user(
                &self.job.wanted.user,
                (frame.target, &directory),
                WRITE | SEARCH,
            )?;
            directory.flags.check_mutable()?;
        }
        let Some(present) = self.tables.dentry(frame.target, name) else { return Ok(()) };
        match self.existing() {
            Existing::Refuse => Err(FsError::Exists),
            _ if self.is_restore() && present.kind != FileKind::Directory => Ok(()),
            _ if present.kind != kind => Err(FsError::NotPermitted),
            Existing::Overwrite if kind != FileKind::Directory => {
                self.check_unlink(frame.target, present.inode)
            }
            Existing::Merge | Existing::Overwrite => Err(FsError::Exists),
        }
    }

    fn check_readable(&self, entry: &Entry) -> Result<(), FsError> {
        let Some(actor) = self.job.wanted.user.actor() else { return Ok(()) };
        let row = self.tables.need(entry.inode)?;
        let wanted = match row.kind {
            FileKind::Directory if row.size > 0 => READ | SEARCH,
            FileKind::Directory | FileKind::File => READ,
            _ => 0,
        };
        self.tables.trees().check_user(&self.job.wanted.user, (entry.inode, &row), wanted)?;
        actor.check_kind(row.kind, row.rdev)
    }

    /// Fails if the entry cannot be read, or an object is in the way of its copy. Returns the frame to enter if the
    /// entry is a directory that merges with an existing one.
    pub(super) fn check_merge(&mut self, frame: &Frame, entry: &Entry) -> Visited {
        self.check_readable(entry)?;
        let merged = self.merged(frame, entry)?;
        if merged.is_none() {
            self.check_name(frame, &entry.name, entry.kind)?;
        }
        Ok(merged)
    }

    /// Copies one entry. For a directory, it returns the frame in which the walk copies the entries.
    pub(super) fn clone_entry(&mut self, frame: &Frame, entry: &Entry) -> Visited {
        if let Some(merged) = self.check_merge(frame, entry)? {
            return Ok(Some(merged));
        }
        let place = Place { dir: frame.target, name: &entry.name };
        let original = Original::read(self.tables, entry.inode)?;
        if entry.is_dir() {
            let wanted = self.adapt(original);
            // A new directory in a visible one is built under a temporary name, so that no program sees half a tree.
            if matches!(frame.kind, FrameKind::Top | FrameKind::Existing) {
                let copy = self.create_staged(frame.target, &wanted)?;
                return Ok(Some(Frame::new(FrameKind::Staged, entry.inode, copy)));
            }
            let copy = self.create(frame.target, &wanted)?;
            self.add_first_name(place, copy);
            return Ok(Some(Frame::new(FrameKind::Created, entry.inode, copy.inode)));
        }

        // Hard links of the source stay hard links. In a merge, a name under another quota gets a file of its own.
        let accounts = self.tables.accounts();
        if original.row.nlink > 1
            && let Some(copy) = self.earlier_copy(entry.inode)
            && accounts.quotas_around(copy) == accounts.quotas_around(frame.target)
        {
            self.trash_existing(place);
            self.add_link(place, copy);
            self.job.objects += 1;
            return Ok(None);
        }
        self.copy_leaf(place, original)
    }
}
