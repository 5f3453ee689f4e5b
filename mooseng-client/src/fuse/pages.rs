//! Invalidates the kernel's pages of files that other clients have changed.
//!
//! An invalidation waits in the kernel for every page that is being read. A file whose read is stalled gets a thread of its
//! own, so that other files do not keep stale pages for as long as the outage lasts.

use std::sync::Arc;

use mooseng_env::{Clock, Threads};
use mooseng_types::InodeId;

use super::Calls;
use super::kernel::Kernel;
use crate::foreign::ForeignChanges;

/// Runs until the mount ends. It starts at most one thread for each stalled read.
pub(crate) fn keep_current(
    changes: &ForeignChanges,
    kernel: &Arc<Kernel>,
    calls: &Calls,
    clock: &Arc<dyn Clock>,
) {
    let threads = Threads::default();
    while let Some(inode) = changes.next() {
        if calls.await_reads(inode) {
            kernel.forget_content(inode);
            kernel.doubt(inode, clock.monotonic());
        } else if kernel.defer(inode) {
            let (for_thread, own_clock) = (Arc::clone(kernel), Arc::clone(clock));
            if threads
                .spawn("invalidate", move || invalidate_deferred(&for_thread, inode, &*own_clock))
                .is_err()
            {
                invalidate_deferred(kernel, inode, &**clock);
            }
        }
    }
}

fn invalidate_deferred(kernel: &Kernel, inode: InodeId, clock: &dyn Clock) {
    while kernel.take_deferred(inode) {
        kernel.forget_content(inode);
        kernel.doubt(inode, clock.monotonic());
    }
}
