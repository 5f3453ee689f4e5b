//! Refuses the truncation with which the kernel rolls back a failed direct write (docs/design/reading.md).
//!
//! The kernel truncates to its own length, which another mount may have outdated.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::sync::Arc;

use fuser::{Errno, FileHandle, ReplyWrite, WriteFlags};
use mooseng_types::Attributes;
use mooseng_types::permission::{SET_GID, SET_UID};
use parking_lot::Mutex;

use super::{FuseFs, caller};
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
    /// Fails with `EINTR` if a truncation through this handle may be a rollback. The kernel ignores that error, and a
    /// program's later attempt takes effect.
    pub(super) fn screen_truncation(
        &self,
        handle: FileHandle,
        length: u64,
        thread: u32,
    ) -> Result<Truncation> {
        let file = self.files.get(handle)?;
        let has_failed = self.succession.failed_writes.take(handle);
        if self.features.writes_back {
            return Ok(Truncation::Apply);
        }
        match caller::is_writing(thread, &*self.client.clock) {
            Some(false) => Ok(Truncation::Apply),
            None if !has_failed => self.screen_by_length(handle, &file, length),
            Some(true) | None => {
                self.kernel.doubt_length(file.inode());
                Err(ClientError::Interrupted)
            }
        }
    }

    /// Covers a write that fails without a request, as after a page fault. Its rollback names the kernel's length, so the
    /// refusals end when that length has been raised.
    fn screen_by_length(&self, handle: FileHandle, file: &OpenFile, length: u64) -> Result<Truncation> {
        let is_direct = self.succession.flags_of(handle).is_some_and(|flags| flags & libc::O_DIRECT != 0);
        if !is_direct || !self.kernel.may_be_raised_from(file.inode(), length) {
            return Ok(Truncation::Apply);
        }
        let attr = self.client.attrs.file_attr(file)?;
        match attr.size.cmp(&length) {
            // A truncation must be able to remove the setuid and setgid bits.
            Ordering::Equal if attr.mode & (SET_UID | SET_GID) == 0 => Ok(Truncation::Skip(attr)),
            Ordering::Equal | Ordering::Less => Ok(Truncation::Apply),
            Ordering::Greater => {
                // This thread must not raise it: the kernel holds up write-back until the reply.
                self.followers.add_now(handle);
                Err(ClientError::Interrupted)
            }
        }
    }
}
