//! Refuses the truncation with which the kernel rolls back a failed direct write (docs/design/reading.md).
//!
//! The kernel truncates to its own length, which another mount may have outdated.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use fuser::{Errno, FileHandle, ReplyWrite, WriteFlags};
use mooseng_types::permission::{SET_GID, SET_UID};
use mooseng_types::{Attributes, SetAttr};
use parking_lot::Mutex;

use super::FuseFs;
use super::caller::{self, Ids};
use crate::{ClientError, OpenFile, Result};

/// The handles through which a direct write has failed since their last truncation.
#[derive(Debug, Default)]
pub(super) struct FailedWrites(Mutex<HashSet<FileHandle>>);

impl FailedWrites {
    pub(super) fn note(&self, handle: FileHandle) {
        self.0.lock().insert(handle);
    }

    pub(super) fn contains(&self, handle: FileHandle) -> bool {
        self.0.lock().contains(&handle)
    }

    pub(super) fn take(&self, handle: FileHandle) -> bool {
        self.0.lock().remove(&handle)
    }

    /// Wraps the reply to a write. Only a write that bypasses the page cache names a lock owner.
    pub(super) fn watch(
        self: &Arc<Self>,
        reply: ReplyWrite,
        handle: FileHandle,
        flags: WriteFlags,
    ) -> WatchedReply {
        let is_direct = flags.contains(WriteFlags::FUSE_WRITE_LOCKOWNER);
        WatchedReply { reply, direct: is_direct.then(|| (Arc::clone(self), handle)) }
    }
}

/// The reply to a write. It notes a failure before the kernel learns of it, wherever the request fails.
#[derive(Debug)]
pub(super) struct WatchedReply {
    reply: ReplyWrite,
    direct: Option<(Arc<FailedWrites>, FileHandle)>,
}

impl WatchedReply {
    pub(super) fn written(self, length: u32) {
        self.reply.written(length);
    }

    pub(super) fn error(self, error: Errno) {
        if let Some((failed, handle)) = self.direct {
            failed.note(handle);
        }
        self.reply.error(error);
    }
}

/// How to serve a truncation that is not refused.
#[derive(Debug)]
pub(super) enum Truncation {
    Apply,
    /// The file has the length already. Setting it could remove an append that arrives meanwhile.
    Skip(Attributes),
}

impl FuseFs {
    /// Fails with `EINTR` if a change through this handle may be a rollback. The kernel ignores that error, and a
    /// program's later attempt takes effect.
    pub(super) fn screen_truncation(
        &self,
        handle: FileHandle,
        change: &SetAttr,
        thread: u32,
    ) -> Result<Truncation> {
        let Some(length) = change.size else { return Ok(Truncation::Apply) };
        let file = self.files.get(handle)?;
        let has_failed = self.succession.failed_writes.take(handle);
        // A rollback sets no mode.
        if self.features.writes_back || change.mode.is_some() {
            return Ok(Truncation::Apply);
        }
        match caller::is_writing(thread, &*self.client.clock) {
            None if !has_failed && self.may_follow_fault(&file, length, thread) => {
                self.screen_by_length(handle, &file, length)
            }
            None if !has_failed => Ok(Truncation::Apply),
            Some(false) => Ok(Truncation::Apply),
            Some(true) | None => {
                self.kernel.doubt_length(file.inode());
                Err(ClientError::Interrupted)
            }
        }
    }

    /// Whether a truncation may roll back a write whose buffer has faulted. Such a write sends no request.
    fn may_follow_fault(&self, file: &OpenFile, length: u64, thread: u32) -> bool {
        let may_write_asynchronously = || file.bypasses_pages.load(Relaxed) && caller::may_submit_aio();
        self.kernel.may_have_length(file.inode(), length)
            && (may_write_asynchronously() || caller::may_write_directly(thread))
    }

    /// A rollback names the kernel's length, so the refusals end when that length has been raised.
    fn screen_by_length(&self, handle: FileHandle, file: &OpenFile, length: u64) -> Result<Truncation> {
        let attr = self.client.attrs.fetch_attr(file.inode())?;
        match attr.size.cmp(&length) {
            Ordering::Equal => Ok(Truncation::Skip(attr)),
            Ordering::Greater if self.features.raises_length => {
                // This thread must not raise it: the kernel holds up write-back until the reply.
                self.followers.add_now(handle);
                Err(ClientError::Interrupted)
            }
            Ordering::Greater | Ordering::Less => Ok(Truncation::Apply),
        }
    }

    /// Checks the flags and clears the set-ID bits of a file, as a truncation does.
    pub(super) fn skip_truncation(
        &self,
        ids: Ids,
        attr: Attributes,
        is_unprivileged: bool,
    ) -> Result<Attributes> {
        attr.flags().check_unrestricted()?;
        if attr.mode & (SET_UID | SET_GID) == 0 || !(is_unprivileged || ids.is_mapped) {
            return Ok(attr);
        }
        let reduced = self.posix.set_attr(ids, attr.inode, SetAttr::default(), true, true)?;
        Ok(attr.with(|it| (it.mode, it.ctime) = (reduced.mode, reduced.ctime)))
    }
}
