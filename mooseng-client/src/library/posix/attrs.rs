//! Changes of attributes, and of the immutable and append-only flags.
//!
//! No kernel enforces these flags here. The masters do, but would refuse buffered changes only after the program has
//! seen them succeed.

use mooseng_types::{Attributes, FILE_SIZE_MAX, FileKind, FsError, InodeFlags, InodeId, SetAttr, SetTime};

use super::{Cause, CellFs, Ids, require};
use crate::{OpenFile, Result};

impl CellFs {
    /// Changes attributes. `is_open` means through a handle that may write. A truncation clears the set-ID bits if the
    /// caller `is_unprivileged`.
    pub(crate) fn set_attr(
        &self,
        ids: Ids<'_>,
        inode: InodeId,
        mut change: SetAttr,
        is_open: bool,
        is_unprivileged: bool,
    ) -> Result<Attributes> {
        // `cause` is the reason, if any, to clear the set-ID bits. A change that sets the mode decides them itself.
        let cause = match change {
            SetAttr { mode: Some(_), .. } => None,
            _ if change.uid.is_some() || change.gid.is_some() => Some(Cause::Chown),
            _ if is_unprivileged || change.size.is_some() => self.truncation_cause(ids, is_unprivileged),
            _ => (change == SetAttr::default()).then_some(Cause::EmptyChange),
        };
        self.check_change(ids, inode, &mut change, is_open)?;
        let touch = SetAttr { atime: Some(SetTime::Now), mtime: Some(SetTime::Now), ..SetAttr::default() };
        let flags = self.known_flags(inode);
        // An append-only object allows a touch and an empty change, and an immutable one allows nothing.
        let only_adds = change == touch || change == SetAttr::default();
        if only_adds {
            flags.check_mutable()?;
        } else {
            flags.check_unrestricted()?;
        }
        if let Some(cause) = cause {
            change.mode = self.reduced_mode(inode, cause, ids)?;
        }
        if ids.is_declared() && (change.size.is_some() || cause == Some(Cause::Chown)) {
            // A kernel removes the capabilities before it changes the owner or the size. A declared identity calls the
            // library, where there is no kernel, so that is done here.
            let attr = self.client.attrs.current_attr(inode)?;
            if !attr.no_xattrs && attr.kind != FileKind::Directory {
                self.client.call(|| self.client.attr_writer.remove_capabilities(inode))?;
            }
        } else if change.size.is_some()
            && let Some(loaded) = self.client.inodes.get(inode)
        {
            // After one write, the kernel assumes that the file has no capabilities, even if another client has set
            // some since. So it may not have removed them before this truncation.
            self.client.attr_writer.remove_capabilities_on_write(&loaded)?;
        }
        // An empty change still asks for the attributes.
        if change == SetAttr::default() {
            self.client.attrs.fetch_attr(inode)
        } else {
            self.client.attr_writer.setattr(inode, change)
        }
    }

    /// Sets a file's length for a program that calls the library. `is_open` is as for [`Self::set_attr`].
    pub(crate) fn resize(&self, ids: Ids<'_>, file: InodeId, length: u64, is_open: bool) -> Result<()> {
        require(length <= FILE_SIZE_MAX, FsError::FileTooLarge)?;
        let change = SetAttr { size: Some(length), ..SetAttr::default() };
        self.set_attr(ids, file, change, is_open, ids.needs_checks()).map(drop)
    }

    /// Like a truncation through a handle, but leaves a longer file as it is.
    pub(crate) fn extend(
        &self,
        ids: Ids<'_>,
        file: &OpenFile,
        length: u64,
        is_unprivileged: bool,
    ) -> Result<Attributes> {
        let attr = self.client.attrs.file_attr(file)?;
        attr.flags().check_unrestricted()?;
        if let Some(cause) = self.truncation_cause(ids, is_unprivileged) {
            self.clear_set_id(&attr, cause, ids)?;
        }
        self.client.attr_writer.remove_capabilities_on_write(&file.inode)?;
        self.client.ranges.extend(file, length)?;
        self.client.attrs.file_attr(file)
    }

    /// Returns an object's flags, or none if that needs a request.
    pub(crate) fn known_flags(&self, inode: InodeId) -> InodeFlags {
        self.client.attrs.known_attr(inode).map_or(InodeFlags::NONE, |attr| attr.flags())
    }

    /// Replaces the immutable and append-only flags.
    pub(crate) fn set_flags(&self, ids: Ids<'_>, inode: InodeId, flags: InodeFlags) -> Result<()> {
        let attr = self.client.attrs.current_attr(inode)?;
        if flags == attr.flags().restrictions() {
            return Ok(());
        }
        // Kernels before Linux 5.13 check nothing, and later ones compare with flags that may have changed since.
        // So the caller's rights are checked here.
        let caller = ids.capabilities_over(&attr);
        require(
            caller.sets_flags && (ids.uid == Some(attr.uid) || caller.acts_as_owner),
            FsError::NotPermitted,
        )?;
        if self.client.inodes.get(inode).is_some() {
            self.front_end.write_back(inode);
        }
        self.client.attr_writer.set_flags(inode, flags)?;
        self.front_end.changed(inode);
        Ok(())
    }
}
