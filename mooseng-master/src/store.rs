//! On-disk store for the namespace rows, in one fjall keyspace.
//!
//! Each batch is written atomically as one table and synced before the Raft log is purged up to it. A write waits for a
//! full disk to clear. No other failure returns, because a master without its rows must not reply (`damage`).

pub(crate) mod damage;
mod engine;
mod incoming;
mod place;
mod reclaim;
mod scrub;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::restart::pause_before_retry;
use mooseng_meta::{Batch, MetaStore, StoreView};
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

use self::damage::stop_on;
use self::engine::{Compaction, Engine};
use self::view::FjallView;

pub use incoming::{IncomingError, IncomingStore};
pub use place::StorePlace;
pub(crate) use scrub::ScrubCursor;
pub(crate) use view::read_whole;

/// The error of a reader whose view the store has revoked.
pub(crate) const REVOKED: &str =
    "this master has ended the read, because its disk is short of space: free some, and try again";

/// The first and the longest pause between two attempts.
const RETRY_PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(2));
const REOPEN_POLL: Duration = Duration::from_millis(2);

type EngineSlot = Mutex<Option<Arc<Engine>>>;

/// The stores of this process by directory, for maintenance and to find the one that holds a damaged row.
static OPEN: Mutex<BTreeMap<PathBuf, Weak<EngineSlot>>> = Mutex::new(BTreeMap::new());

/// The store of a master.
pub struct FjallStore {
    dir: PathBuf,
    /// `None` only while [`FjallStore::reopen`] holds the lock.
    engine: Arc<EngineSlot>,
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
    damage::io_cause(error).map_or(matches!(error, fjall::Error::Poisoned), is_exhausted)
}

impl FjallStore {
    /// Opens the store in `dir`, creating it if necessary.
    pub fn open(dir: &Path) -> Result<Self, fjall::Error> {
        let engine = Arc::new(Mutex::new(Some(Arc::new(Engine::open(dir, Compaction::Running)?))));
        let mut open = OPEN.lock();
        open.retain(|_, engine| engine.strong_count() > 0);
        open.insert(dir.to_owned(), Arc::downgrade(&engine));
        Ok(Self { dir: dir.to_owned(), engine })
    }

    /// Returns further handles to the open stores below a directory. They keep the stores open.
    pub(crate) fn open_below(data: &Path) -> Vec<Self> {
        let open = OPEN.lock();
        let below = open.iter().filter(|(dir, _)| dir.starts_with(data));
        below.filter_map(|(dir, engine)| Some(Self { dir: dir.clone(), engine: engine.upgrade()? })).collect()
    }

    /// Whether this store is in use, and neither being received nor replaced.
    pub(crate) fn is_current(&self) -> bool {
        self.dir.parent().is_some_and(|cell| StorePlace::new(cell).current().is_ok_and(|dir| dir == self.dir))
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arc<Engine>>> {
        self.engine.lock()
    }

    fn engine(&self) -> Arc<Engine> {
        stop_on(&self.dir, self.lock().clone().ok_or(fjall::Error::Unrecoverable))
    }

    /// Closes and opens the engine, which frees the space of partial tables and revokes all views. Returns `false`, and
    /// does nothing, while a read uses the engine.
    fn reopen(&self, compaction: Compaction) -> bool {
        let mut slot = self.lock();
        let Some(unused) = slot.take_if(|engine| Arc::strong_count(engine) == 1) else { return false };
        unused.views.revoke_all();
        drop(unused);
        *slot = Some(Arc::new(stop_on(&self.dir, Engine::open(&self.dir, compaction))));
        true
    }

    /// Writes the batch as its own table, bypassing the engine's journal and write buffer: it is already sorted, and
    /// the Raft log holds it until this returns.
    fn write_with_retry(&self, batch: &Batch) -> Result<(), fjall::Error> {
        let mut pause = RETRY_PAUSE.0;
        loop {
            let rows = batch.rows.iter().map(|(key, value)| (key.as_slice(), value.as_deref()));
            let Err(error) = self.engine().ingest(rows) else { return Ok(()) };
            if !is_transient(&error) {
                return Err(error);
            }
            tracing::warn!(dir = %self.dir.display(), %error, "failed to write the metadata store; reopening it and retrying. Check the disk's free space");
            // A compaction would take the freed space again, or fail again, before the batch is written.
            while !self.reopen(Compaction::Suspended) {
                pause_before_retry(REOPEN_POLL);
            }
            pause_before_retry(pause);
            pause = (pause * 2).min(RETRY_PAUSE.1);
        }
    }

    fn try_scan(
        &self,
        range: KeyRange,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), fjall::Error> {
        let engine = self.engine();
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

impl MetaStore for FjallStore {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        stop_on(&self.dir, self.engine().rows.get(key)).map(|value| Bytes::copy_from_slice(&value))
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        if let Some(range) = prefix_range(prefix, from) {
            stop_on(&self.dir, self.try_scan(range, visit));
        }
    }

    fn scan_before(
        &self,
        prefix: &[u8],
        from: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) {
        if end <= from.max(prefix) {
            return;
        }
        if let Some((start, end_of_prefix)) = prefix_range(prefix, from) {
            let end = if end.starts_with(prefix) { Bound::Excluded(end.to_vec()) } else { end_of_prefix };
            stop_on(&self.dir, self.try_scan((start, end), visit));
        }
    }

    fn write(&self, batch: &Batch) {
        match self.write_with_retry(batch) {
            // A failed write says nothing about the rows that are stored.
            Err(error) if damage::io_cause(&error).is_some() => damage::abort(&error),
            written => stop_on(&self.dir, written),
        }
    }

    fn view(&self) -> Box<dyn StoreView> {
        Box::new(FjallView::new(self))
    }
}
