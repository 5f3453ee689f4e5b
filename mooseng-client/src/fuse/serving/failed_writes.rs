//! Records failed direct writes, which the kernel then rolls back with a truncation (docs/design/fuse.md).

use std::collections::HashSet;
use std::sync::Arc;

use fuser::{Errno, FileHandle, ReplyWrite, WriteFlags};
use parking_lot::Mutex;

/// The handles through which a direct write has failed since their last truncation.
#[derive(Debug, Default)]
pub(crate) struct FailedWrites(Mutex<HashSet<FileHandle>>);

impl FailedWrites {
    pub(crate) fn note(&self, handle: FileHandle) {
        self.0.lock().insert(handle);
    }

    pub(crate) fn contains(&self, handle: FileHandle) -> bool {
        self.0.lock().contains(&handle)
    }

    pub(crate) fn take(&self, handle: FileHandle) -> bool {
        self.0.lock().remove(&handle)
    }

    /// Wraps the reply to a write. Only a write that bypasses the page cache names a lock owner.
    pub(crate) fn watch(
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
pub(crate) struct WatchedReply {
    reply: ReplyWrite,
    direct: Option<(Arc<FailedWrites>, FileHandle)>,
}

impl WatchedReply {
    pub(crate) fn written(self, length: u32) {
        self.reply.written(length);
    }

    pub(crate) fn error(self, error: Errno) {
        if let Some((failed, handle)) = self.direct {
            failed.note(handle);
        }
        self.reply.error(error);
    }
}
