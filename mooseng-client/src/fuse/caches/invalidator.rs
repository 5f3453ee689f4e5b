//! Drops the kernel's pages of files that other clients have changed.
//!
//! An invalidation waits in the kernel for every page that is being read. A file whose read is stalled gets a thread of
//! its own, so that other files do not keep stale pages for as long as the outage lasts.

use std::sync::Arc;

use mooseng_env::{Clock, Threads};
use mooseng_types::InodeId;

use super::Kernel;
use super::state::ObjectState;
use crate::fuse::Calls;
use crate::runtime::stale_pages::{StalePages, Written};

/// Runs until the mount ends. It starts at most one thread for each stalled read.
pub(crate) fn run(changes: &StalePages, kernel: &Arc<Kernel>, calls: &Calls, clock: &Arc<dyn Clock>) {
    let threads = Threads::default();
    while let Some((inode, written)) = changes.next() {
        // A drop would make the kernel ignore the length in a reply that it has yet to apply. It therefore waits until
        // the file's reads are answered and their replies applied.
        let are_answered = kernel.pending.run(inode, || calls.await_reads(inode));
        if are_answered {
            kernel.await_applied(inode, ObjectState::drop_waits_until);
            drop_pages(kernel, inode, written, &**clock);
        } else if kernel.pending.defer(inode) {
            // A read is stalled, and no thread waits for this file yet.
            let own_kernel = Arc::clone(kernel);
            let own_clock = Arc::clone(clock);
            let started = threads.spawn("invalidate", move || drop_deferred(&own_kernel, inode, &*own_clock));
            if started.is_err() {
                drop_deferred(kernel, inode, &**clock);
            }
        }
    }
}

/// Drops the pages in the `written` ranges, or with `None` all pages of the file.
fn drop_pages(kernel: &Kernel, inode: InodeId, written: Option<Written>, clock: &dyn Clock) {
    if let Some(ranges) = written {
        for range in ranges {
            kernel.invalidate_pages(inode, range);
        }
    } else {
        let begun = kernel.state(inode).begin_full_drop();
        if let Some(full_drop) = begun {
            kernel.invalidate_content(inode);
            kernel.state(inode).end_full_drop(full_drop);
        }
    }
    kernel.state(inode).note_change(clock.monotonic());
}

fn drop_deferred(kernel: &Kernel, inode: InodeId, clock: &dyn Clock) {
    while kernel.pending.take_deferred(inode) {
        kernel.invalidate_content(inode);
        kernel.state(inode).note_change(clock.monotonic());
    }
}
