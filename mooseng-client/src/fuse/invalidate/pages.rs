//! Invalidates the kernel's pages of files that other clients have changed.
//!
//! An invalidation waits in the kernel for every page that is being read. A file whose read is stalled gets a thread of
//! its own, so that other files do not keep stale pages for as long as the outage lasts.

use std::sync::Arc;

use mooseng_env::{Clock, Threads};
use mooseng_types::InodeId;

use super::Kernel;
use crate::fuse::Calls;
use crate::fuse::dispatch::Dispatcher;
use crate::runtime::stale_pages::StalePages;

/// The reads of a truncated file that an invalidation lets go first: one behind the end, and that of the end.
const LOWERING_READS: u32 = 2;

/// Runs until the mount ends. It starts at most one thread for each stalled read.
pub(crate) fn run_invalidator(
    changes: &StalePages,
    kernel: &Arc<Kernel>,
    calls: &Calls,
    dispatcher: &Dispatcher,
    clock: &Arc<dyn Clock>,
) {
    let threads = Threads::default();
    while let Some((inode, written)) = changes.next() {
        await_lowering_reads(inode, kernel, calls, dispatcher, &**clock);
        if calls.await_reads(inode) {
            match written {
                Some(ranges) => ranges.into_iter().for_each(|range| kernel.invalidate_pages(inode, range)),
                None if kernel.begin_drop(inode) => kernel.invalidate_content(inode),
                None => {}
            }
            kernel.mark_suspect(inode, clock.monotonic());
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

/// Waits for the reads of a truncated file that the kernel has queued. An invalidation would make it ignore their length, and
/// the synchronous read of a partly written page cannot be refused.
fn await_lowering_reads(
    inode: InodeId,
    kernel: &Kernel,
    calls: &Calls,
    dispatcher: &Dispatcher,
    clock: &dyn Clock,
) {
    for _ in (0..LOWERING_READS).take_while(|_| kernel.is_shrinking(inode)) {
        kernel.await_applied(inode);
        dispatcher.await_queued(clock);
        if !calls.await_reads(inode) {
            return;
        }
    }
}

fn invalidate_deferred(kernel: &Kernel, inode: InodeId, clock: &dyn Clock) {
    while kernel.take_deferred(inode) {
        kernel.invalidate_content(inode);
        kernel.mark_suspect(inode, clock.monotonic());
    }
}
