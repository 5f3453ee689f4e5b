//! Refuses the truncation with which the kernel rolls back a failed direct write (docs/design/reading.md).
//!
//! The kernel truncates to its own length, which another mount may have outdated.

use std::collections::HashSet;
use std::sync::Arc;

use fuser::{Errno, FileHandle, ReplyWrite, WriteFlags};
use mooseng_types::InodeId;
use parking_lot::Mutex;

use super::{FuseFs, caller};
use crate::{ClientError, Result};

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
    /// Fails with `EINTR` if a truncation through this handle may be a rollback. The kernel ignores that error, and a
    /// program's next attempt takes effect.
    pub(super) fn refuse_rollback(&self, inode: InodeId, handle: FileHandle, thread: u32) -> Result<()> {
        let has_failed = self.succession.failed_writes.take(handle);
        if self.features.writes_back || !caller::is_writing(thread, &*self.client.clock).unwrap_or(has_failed)
        {
            return Ok(());
        }
        self.kernel.doubt_length(inode);
        Err(ClientError::Interrupted)
    }
}
