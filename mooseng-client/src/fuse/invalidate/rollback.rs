//! Tells the kernel's truncation after a failed direct write from a program's. Both send the same request.

use std::time::Duration;

use mooseng_types::{Attributes, InodeId};

use super::Kernel;

/// The time within which the kernel sends its truncation.
const ROLLBACK_WITHIN: Duration = Duration::from_secs(2);

/// The last direct write of a file that has failed.
#[derive(Debug, Clone, Copy)]
pub(super) struct FailedWrite {
    thread: u32,
    at: Duration,
}

impl Kernel {
    /// Records a failed direct write, which has not extended the kernel's length. The caller must raise that next.
    pub(in crate::fuse) fn note_failed_write(&self, attr: &Attributes, thread: u32, now: Duration) {
        if !self.has_seen(attr.inode) {
            self.adopt(attr, now);
        }
        self.shard(attr.inode).lock().change(attr.inode, |sent| {
            (sent.shortest, sent.failed_write) = (0, Some(FailedWrite { thread, at: now }));
        });
    }

    /// Whether a thread's truncation may be the kernel's, which never goes below the kernel's length. Only the first
    /// one after a failed write can be.
    pub(in crate::fuse) fn may_roll_back(
        &self,
        inode: InodeId,
        thread: u32,
        size: u64,
        now: Duration,
    ) -> bool {
        self.shard(inode).lock().sent.get_mut(&inode).is_some_and(|sent| {
            let failed = sent.failed_write.take_if(|failed| failed.thread == thread);
            failed.is_some_and(|failed| now < failed.at + ROLLBACK_WITHIN) && size >= sent.shortest
        })
    }
}
