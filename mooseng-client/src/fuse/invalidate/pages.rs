//! Invalidates the kernel's pages of files that other clients have changed.
//!
//! An invalidation waits in the kernel for every page that is being read. A file whose read is stalled gets a thread of
//! its own, so that other files do not keep stale pages for as long as the outage lasts.

use std::sync::Arc;

use mooseng_env::{Clock, Threads};
use mooseng_types::InodeId;

use super::Kernel;
use crate::fuse::Calls;

use crate::runtime::stale_pages::StalePages;

/// The requests in which a reader may reach the new end of a truncated file before an invalidation interrupts it.
const LOWERING_READS_MAX: usize = 32;

/// Runs until the mount ends. It starts at most one thread for each stalled read.
pub(crate) fn run_invalidator(
    changes: &StalePages,
    kernel: &Arc<Kernel>,
    calls: &Calls,
    clock: &Arc<dyn Clock>,
) {
    let threads = Threads::default();
    while let Some((inode, written)) = changes.next() {
        if await_readers(inode, kernel, calls) {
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

/// Waits for the reads of a file's pages. Returns `false` if one is stalled.
fn await_readers(inode: InodeId, kernel: &Kernel, calls: &Calls) -> bool {
    let mut left = LOWERING_READS_MAX;
    while calls.await_reads(inode) {
        if left == 0 || !kernel.await_reader(inode) {
            return true;
        }
        left -= 1;
    }
    false
}

fn invalidate_deferred(kernel: &Kernel, inode: InodeId, clock: &dyn Clock) {
    while kernel.take_deferred(inode) {
        kernel.invalidate_content(inode);
        kernel.mark_suspect(inode, clock.monotonic());
    }
}
