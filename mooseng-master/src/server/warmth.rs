//! The cache warm-up thread. It prefetches the rows that an earlier process had cached, and periodically saves the
//! cached keys, so that a master warms up quickly even after a kill.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use mooseng_env::Threads;

use crate::cache_enhanced::HotRows;
use crate::store::FjallStore;

/// The interval between saves.
const NOTE_EVERY: Duration = Duration::from_secs(600);

/// The warm-up files of all stores.
pub(super) type Hot = Arc<Vec<HotRows<FjallStore>>>;

/// Starts the thread. It exits when the returned sender is dropped.
pub(super) fn start(threads: &Threads, hot: &Hot) -> io::Result<SyncSender<()>> {
    let (way, told) = sync_channel::<()>(0);
    let hot = Arc::clone(hot);
    threads.spawn("hot-rows", move || {
        load(&hot, &told);
        while told.recv_timeout(NOTE_EVERY) == Err(RecvTimeoutError::Timeout) {
            save(&hot);
        }
    })?;
    Ok(way)
}

fn load(hot: &Hot, told: &Receiver<()>) {
    let begun = Instant::now();
    let mut goes_on = || told.try_recv() == Err(TryRecvError::Empty);
    let mut rows = 0;
    for hot in hot.iter() {
        match hot.load(&mut goes_on) {
            Ok(fetched) => rows += fetched,
            Err(error) => tracing::warn!(%error, "the list of rows in use is not read"),
        }
    }
    if rows > 0 {
        tracing::info!(rows, ms = begun.elapsed().as_millis(), "rows that were in use are in memory again");
    }
}

/// Saves the keys of the cached rows.
pub(super) fn save(hot: &Hot) {
    for hot in hot.iter() {
        if let Err(error) = hot.save() {
            // The next start begins with fewer rows in memory.
            tracing::warn!(%error, "the rows in use are not noted");
        }
    }
}
