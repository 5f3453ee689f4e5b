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
const SAVE_EVERY: Duration = Duration::from_secs(600);

/// The warm-up files of all stores.
pub(super) type Hot = Arc<Vec<HotRows<FjallStore>>>;

/// Starts the thread. It exits when the returned sender is dropped.
pub(super) fn start(threads: &Threads, hot: &Hot) -> io::Result<SyncSender<()>> {
    let (stop, stopped) = sync_channel::<()>(0);
    let hot = Arc::clone(hot);
    threads.spawn("hot-rows", move || {
        load(&hot, &stopped);
        while stopped.recv_timeout(SAVE_EVERY) == Err(RecvTimeoutError::Timeout) {
            save(&hot);
        }
    })?;
    Ok(stop)
}

fn load(hot: &Hot, stopped: &Receiver<()>) {
    let begun = Instant::now();
    let mut should_continue = || stopped.try_recv() == Err(TryRecvError::Empty);
    let mut rows = 0;
    for hot in hot.iter() {
        match hot.load(&mut should_continue) {
            Ok(fetched) => rows += fetched,
            Err(error) => {
                tracing::warn!(%error, "failed to read the cache warm-up file; starting with a cold cache")
            }
        }
    }
    if rows > 0 {
        tracing::info!(rows, ms = begun.elapsed().as_millis(), "warmed up the metadata cache");
    }
}

/// Saves the keys of the cached rows.
pub(super) fn save(hot: &Hot) {
    for hot in hot.iter() {
        if let Err(error) = hot.save() {
            // The next start begins with fewer rows in memory.
            tracing::warn!(%error, "failed to save the cache warm-up file; the next start has a colder cache");
        }
    }
}
