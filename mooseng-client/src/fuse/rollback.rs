//! Refuses the truncation with which the kernel rolls back a failed direct write (docs/design/reading.md).
//!
//! The kernel truncates to its own length, which another mount may have outdated.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{Errno, FileHandle, ReplyWrite, WriteFlags};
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

impl FuseFs {
    /// Serves a change through a handle if it may be a rollback, which must not shorten the file. Returns `None` for any other.
    ///
    /// The kernel ignores the `EINTR` of a refusal, and a program's later attempt takes effect.
    pub(super) fn screen_truncation(
        &self,
        ids: Ids,
        handle: FileHandle,
        change: &SetAttr,
        is_unprivileged: bool,
    ) -> Result<Option<Attributes>> {
        let Some(length) = change.size else { return Ok(None) };
        let file = self.files.get(handle)?;
        let has_failed = self.succession.failed_writes.take(handle);
        // A rollback sets no mode.
        if self.features.writes_back || change.mode.is_some() {
            return Ok(None);
        }
        match caller::is_writing(ids.thread, &*self.client.clock) {
            Some(false) => Ok(None),
            None if !has_failed && !self.may_follow_fault(&file, length, ids.thread) => Ok(None),
            None if !has_failed => match self.posix.extend(ids, &file, length, is_unprivileged)? {
                attr if attr.size <= length => Ok(Some(attr)),
                _ => Err(self.refuse_until_raised(handle, &file)),
            },
            Some(true) | None => {
                self.kernel.doubt_length(file.inode());
                Err(ClientError::Interrupted)
            }
        }
    }

    /// Whether a truncation may roll back a write whose buffer has faulted. Such a write sends no request.
    fn may_follow_fault(&self, file: &OpenFile, length: u64, thread: u32) -> bool {
        let lengths = self.kernel.possible_lengths(file.inode(), *file.granted_at.lock(), self.now());
        let may_write_asynchronously =
            || file.bypasses_pages.load(Ordering::Relaxed) && caller::may_submit_aio();
        // Without a raise, the refusals would never end.
        self.features.raises_length
            && lengths.contains(&length)
            && (may_write_asynchronously() || caller::may_write_directly(thread))
    }

    /// A rollback names the kernel's length, so the refusals end when that length has been raised.
    fn refuse_until_raised(&self, handle: FileHandle, file: &OpenFile) -> ClientError {
        self.kernel.forget_raises(file.inode());
        // This thread must not raise it: the kernel holds up write-back until the reply.
        self.followers.add_now(handle);
        ClientError::Interrupted
    }
}
