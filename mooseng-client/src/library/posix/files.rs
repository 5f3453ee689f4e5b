//! Opens files, and admits changes of their content.

use std::sync::Arc;

use mooseng_types::permission::{READ, SEARCH, WRITE};
use mooseng_types::{Attributes, FsError, InodeId};

use super::{Cause, CellFs, Ids, Name};
use crate::Result;
use crate::common::interrupt;
use crate::common::types::NewNode;
use crate::library::operations::inode::OpenFile;

/// The flag of an open for `execve(2)` (`__FMODE_EXEC`).
pub(super) const OPEN_TO_EXECUTE: i32 = 0x20;

/// The flags of `open(2)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OpenMode(pub(crate) i32);

impl OpenMode {
    pub(crate) fn has(self, flag: i32) -> bool {
        self.0 & flag != 0
    }

    pub(crate) fn reads(self) -> bool {
        self.0 & libc::O_ACCMODE != libc::O_WRONLY
    }

    pub(crate) fn writes(self) -> bool {
        self.0 & libc::O_ACCMODE != libc::O_RDONLY
    }

    /// Returns the permissions that the open needs.
    pub(crate) fn wanted(self) -> u16 {
        match self.0 & libc::O_ACCMODE {
            libc::O_RDONLY if self.has(libc::O_TRUNC) => READ | WRITE,
            libc::O_RDONLY if self.has(OPEN_TO_EXECUTE) => SEARCH,
            libc::O_RDONLY => READ,
            libc::O_WRONLY => WRITE,
            _ => READ | WRITE,
        }
    }
}

/// What `fallocate(2)` does to a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Allocation {
    /// Fails unless the cluster has space for the range. It reserves none.
    Allocate {
        /// Whether the file keeps its size, even if the range ends beyond it.
        keep_size: bool,
    },
    /// Like `Allocate`, and makes the range read as zeros.
    Zero {
        /// As for `Allocate`.
        keep_size: bool,
    },
    /// Makes the range read as zeros, and frees its space. The file keeps its size.
    PunchHole,
}

impl CellFs {
    /// Opens a file with `open`, if the caller may. Does not truncate it.
    pub(crate) fn open(
        &self,
        ids: Ids<'_>,
        inode: InodeId,
        mode: OpenMode,
        open: impl FnOnce() -> Result<Arc<OpenFile>>,
    ) -> Result<Arc<OpenFile>> {
        self.check_open_mode(ids, inode, mode)?;
        let file = open()?;
        self.admit_open(&file, mode)?;
        Ok(file)
    }

    /// Creates and opens a file. Without `O_EXCL`, opens the one that another client has just created.
    pub(crate) fn create(
        &self,
        ids: Ids<'_>,
        (parent, name): Name<'_>,
        node: NewNode,
        umask: u16,
        mode: OpenMode,
    ) -> Result<(Attributes, Arc<OpenFile>)> {
        let node = self.check_create(ids, parent, node)?;
        let is_exclusive = mode.has(libc::O_EXCL);
        let (attr, file) = self.client.handles.create(parent, name, &node, is_exclusive, umask)?;
        // Only a file that existed before has attributes from its open.
        let Some((existing, _)) = file.at_open() else { return Ok((attr, file)) };

        // Only the right to create was checked. Without the checks of an open, the caller could write a file that
        // another user has just created.
        self.admit_open(&file, mode)?;
        match self.open_existing(ids, parent, &file, existing, mode) {
            Ok(attr) => Ok((attr, file)),
            Err(error) => {
                self.close_refused(&file);
                Err(error)
            }
        }
    }

    /// Implements `O_TMPFILE`.
    pub(crate) fn create_unnamed(
        &self,
        ids: Ids<'_>,
        parent: InodeId,
        node: NewNode,
        umask: u16,
        mode: OpenMode,
    ) -> Result<(Attributes, Arc<OpenFile>)> {
        let node = self.check_create(ids, parent, node)?;
        self.client.handles.create_unnamed(parent, &node, umask, !mode.has(libc::O_EXCL))
    }

    /// Closes a file again if its flags forbid the open.
    fn admit_open(&self, file: &OpenFile, mode: OpenMode) -> Result<()> {
        if !mode.writes() {
            return Ok(());
        }
        let Some((attr, _)) = file.at_open() else { return Ok(()) };
        let flags = attr.flags();
        let checked = if attr.is_in_snapshot() {
            Err(FsError::ReadOnly)
        } else if mode.has(libc::O_APPEND) {
            flags.check_mutable()
        } else {
            flags.check_unrestricted()
        };
        Ok(checked.inspect_err(|_| self.close_refused(file))?)
    }

    fn close_refused(&self, file: &OpenFile) {
        // The reply to a successful open would have invalidated the kernel's old pages, so that is done here instead.
        self.client.stale_pages.note(file.inode());
        interrupt::masked(|| self.client.release(file));
    }

    /// Admits a write at `offset`, or with `None` at the end of the file, and removes the privileges that must not
    /// survive it. Without a `cause` the caller may keep the set-ID bits.
    pub(crate) fn admit_write(
        &self,
        ids: Ids<'_>,
        file: &OpenFile,
        offset: Option<u64>,
        cause: Option<Cause>,
    ) -> Result<()> {
        let attr = self.client.attrs.file_attr(file)?;
        attr.flags().check_write(offset.unwrap_or(attr.size), attr.size)?;
        if let Some(cause) = cause.or(self.unreported_cause()) {
            self.clear_set_id(&attr, cause, ids)?;
        }
        self.client.attr_writer.remove_capabilities_on_write(&file.inode)
    }

    pub(crate) fn allocate(
        &self,
        ids: Ids<'_>,
        file: &OpenFile,
        offset: u64,
        length: u64,
        allocation: Allocation,
    ) -> Result<()> {
        let client = &self.client;
        let attr = client.attrs.file_attr(file)?;
        if matches!(allocation, Allocation::Allocate { .. }) {
            attr.flags().check_mutable()?;
        } else {
            attr.flags().check_unrestricted()?;
        }
        self.clear_set_id(&attr, Cause::UncheckedWrite, ids)?;
        client.attr_writer.remove_capabilities_on_write(&file.inode)?;
        match allocation {
            Allocation::Allocate { keep_size: true } => client.ranges.fallocate_within(file, offset, length),
            Allocation::Allocate { keep_size: false } => client.fallocate(file, offset, length),
            Allocation::Zero { keep_size } => {
                client.check_space(file, offset, length)?;
                client.punch_hole(file, offset, length, keep_size)
            }
            Allocation::PunchHole => client.punch_hole(file, offset, length, true),
        }
    }
}
