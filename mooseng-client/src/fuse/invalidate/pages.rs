//! Invalidates the kernel's pages of files that other clients have changed.
//!
//! An invalidation waits in the kernel for every page that is being read. A file whose read is stalled gets a thread of
//! its own, so that other files do not keep stale pages for as long as the outage lasts.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::{Clock, Threads};
use mooseng_types::InodeId;

use super::Kernel;
use crate::fuse::Calls;
use crate::fuse::dispatch::Dispatcher;
use crate::runtime::stale_pages::StalePages;

/// The reads of a truncated file that an invalidation lets go first: one behind the end, and that of the end.
const LOWERING_READS: u32 = 2;
/// How long it waits for each to leave the kernel's queue.
const QUEUE_WAIT: Duration = Duration::from_millis(25);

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
        let await_reads = || kernel.while_pending(inode, || calls.await_reads(inode));
        // The kernel would ignore the length from a queued read, and that of a partly written page cannot be refused. Other
        // files must not keep stale pages for this.
        let may_wait = |_: &u32| kernel.may_lower_unannounced(inode) && !changes.has_due();
        for _ in (0..LOWERING_READS).take_while(may_wait) {
            kernel.await_applied(inode);
            dispatcher.await_queued(QUEUE_WAIT, &**clock);
            await_reads();
        }
        if await_reads() {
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

fn invalidate_deferred(kernel: &Kernel, inode: InodeId, clock: &dyn Clock) {
    while kernel.take_deferred(inode) {
        kernel.invalidate_content(inode);
        kernel.mark_suspect(inode, clock.monotonic());
    }
}
