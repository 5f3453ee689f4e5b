//! On-disk store for the namespace rows, in one fjall keyspace.
//!
//! Each batch is written atomically as one table and synced before the Raft log is purged up to it. A write waits for a
//! full disk or a failed compaction to clear. Any other failure stops the process, because a master without its rows
//! must not reply.

mod engine;
mod incoming;
mod place;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use fjall::{Readable as _, Snapshot};
use mooseng_env::{Clock as _, SystemClock};
use mooseng_meta::{Batch, MetaStore, StoreView};
use rustix::io::Errno;

use self::engine::Engine;
pub use incoming::{IncomingError, IncomingStore};
pub use place::StorePlace;

/// A write is retried for this long. Then the process stops, so that another master can lead.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// The first and the longest pause between two attempts.
const RETRY_PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(2));
const REOPEN_POLL: Duration = Duration::from_millis(2);

/// The process is shutting down.
static STOPPING: AtomicBool = AtomicBool::new(false);

/// Makes failing writes of all stores give up, so that a full disk cannot delay a shutdown. The Raft log still has their rows.
pub(crate) fn stop_retrying() {
    STOPPING.store(true, Ordering::Relaxed);
}

/// The store of a master.
pub struct FjallStore {
    dir: PathBuf,
    /// `None` only while [`FjallStore::reopen`] holds the lock.
    engine: Mutex<Option<Arc<Engine>>>,
}

impl std::fmt::Debug for FjallStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FjallStore")
    }
}

/// Whether a write may succeed later. fjall does not say why a compaction failed, so every such failure counts.
fn is_transient(error: &fjall::Error) -> bool {
    let is_exhausted = |error: &io::Error| {
        matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            || matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
    };
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => is_exhausted(error),
        other => matches!(other, fjall::Error::Poisoned),
    }
}

impl FjallStore {
    /// Opens the store in `dir`, creating it if necessary.
    pub fn open(dir: &Path) -> Result<Self, fjall::Error> {
        Ok(Self { dir: dir.to_owned(), engine: Mutex::new(Some(Arc::new(Engine::open(dir)?))) })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arc<Engine>>> {
        self.engine.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn engine(&self) -> Arc<Engine> {
        stop_on(self.lock().clone().ok_or(fjall::Error::Unrecoverable))
    }

    /// Closes and opens the engine, which restarts its worker and frees the space of partial tables. Returns `false`, and does
    /// nothing, while a view or a read uses the engine.
    fn reopen(&self) -> bool {
        let mut slot = self.lock();
        let Some(unused) = slot.take_if(|engine| Arc::strong_count(engine) == 1) else { return false };
        drop(unused);
        *slot = Some(Arc::new(stop_on(Engine::open(&self.dir))));
        true
    }

    /// Writes the batch as its own table, bypassing the engine's journal and write buffer: it is already sorted, and
    /// the Raft log holds it until this returns.
    fn write_with_retry(&self, batch: &Batch) -> Result<(), fjall::Error> {
        let clock = SystemClock::default();
        let deadline = clock.monotonic() + RETRY_MAX;
        let mut pause = RETRY_PAUSE.0;
        loop {
            let rows = batch.rows.iter().map(|(key, value)| (key.as_slice(), value.as_deref()));
            let Err(error) = self.engine().ingest(rows) else { return Ok(()) };
            // A shutdown allows one more attempt: the compaction may have failed long ago.
            let is_stopping = || pause > RETRY_PAUSE.0 && STOPPING.load(Ordering::Relaxed);
            let gives_up = || is_stopping() || clock.monotonic() >= deadline;
            if !is_transient(&error) || gives_up() {
                return Err(error);
            }
            tracing::warn!(dir = %self.dir.display(), %error, "failed to write the metadata store; reopening it and retrying. Check the disk's free space");
            while !self.reopen() {
                if STOPPING.load(Ordering::Relaxed) || gives_up() {
                    return Err(error);
                }
                clock.sleep(REOPEN_POLL);
            }
            clock.sleep(pause);
            pause = (pause * 2).min(RETRY_PAUSE.1);
        }
    }

    fn try_scan(
        &self,
        prefix: &[u8],
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), fjall::Error> {
        let engine = self.engine();
        let Some(range) = prefix_range(prefix, from) else { return Ok(()) };
        for row in engine.rows.range(range) {
            let (key, value) = row.into_inner()?;
            if !visit(&key, &value) {
                break;
            }
        }
        Ok(())
    }
}

type KeyRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// Returns the keys with this prefix from `from` on, or `None` if there can be none. Without an upper bound the engine
/// would skip all tombstones up to the next live row, in whichever table that is.
fn prefix_range(prefix: &[u8], from: &[u8]) -> Option<KeyRange> {
    let start = from.max(prefix);
    let end = prefix.iter().rposition(|byte| *byte < u8::MAX).map_or(Bound::Unbounded, |last| {
        let mut end = prefix[..=last].to_vec();
        end[last] += 1;
        Bound::Excluded(end)
    });
    start.starts_with(prefix).then(|| (Bound::Included(start.to_vec()), end))
}

/// Aborts the process on a store error.
fn stop_on<T>(result: Result<T, fjall::Error>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => {
            tracing::error!(%error, "the metadata store cannot be used; stopping. Check the disk; see docs/masters.md to replace this master");
            std::process::abort();
        }
    }
}

impl MetaStore for FjallStore {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        stop_on(self.engine().rows.get(key)).map(|value| Bytes::copy_from_slice(&value))
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        stop_on(self.try_scan(prefix, from, visit));
    }

    fn write(&self, batch: &Batch) {
        stop_on(self.write_with_retry(batch));
    }

    fn view(&self) -> Box<dyn StoreView> {
        let engine = self.engine();
        Box::new(FjallView { snapshot: engine.database.snapshot(), engine })
    }
}

/// The rows as of one engine sequence number. Compaction retains them while the view exists.
struct FjallView {
    snapshot: Snapshot,
    /// Keeps the engine open while the view exists.
    engine: Arc<Engine>,
}

impl FjallView {
    fn try_scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> Result<(), fjall::Error> {
        for row in self.snapshot.range(&self.engine.rows, from..) {
            let (key, value) = row.into_inner()?;
            if !visit(&key, &value) {
                break;
            }
        }
        Ok(())
    }
}

impl StoreView for FjallView {
    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        stop_on(self.try_scan(from, visit));
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        stop_on(self.snapshot.get(&self.engine.rows, key)).map(|value| Bytes::copy_from_slice(&value))
    }
}
