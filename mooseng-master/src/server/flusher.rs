//! The thread that writes rows to the stores, so that the loop does not wait for them.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use mooseng_env::{Clock, Threads};
use mooseng_meta::{Batch, MetaStore};
use mooseng_types::CellId;
use mooseng_types::metrics::Histogram;

use super::inbox::Inbox;

/// A batch of rows, and the store it is for.
pub(super) type Flush = (CellId, Arc<dyn MetaStore>, Arc<Batch>);

/// Starts the thread, with a queue of one batch per group. It exits when the sender is dropped and its work is done.
/// Also returns the latency of its writes.
pub(super) fn start(
    threads: &Threads,
    inbox: &Arc<Inbox>,
    clock: &Arc<dyn Clock>,
    groups: usize,
) -> io::Result<(SyncSender<Flush>, Arc<Histogram>)> {
    let (flusher, batches) = sync_channel::<Flush>(groups);
    let latency = Arc::<Histogram>::default();
    let done = Arc::clone(inbox);
    let clock = Arc::clone(clock);
    let writes = Arc::clone(&latency);
    threads.spawn("flusher", move || {
        for (cell, store, batch) in batches {
            let begun = clock.monotonic();
            store.write(&batch);
            writes.record(clock.monotonic().saturating_sub(begun));
            done.flushed(cell);
        }
    })?;
    Ok((flusher, latency))
}
