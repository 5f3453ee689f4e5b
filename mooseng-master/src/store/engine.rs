//! One open fjall database, with the checks that its ingestion path lacks.
//!
//! A failed compaction poisons the database and ends its only worker, yet ingestion continues. Each batch then adds a run to level
//! 0, and the manifest stores the number of runs in one byte: the 256th run would make the store unreadable.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use fjall::compaction::Leveled;
use fjall::config::PartitioningPolicy;
use fjall::{AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use mooseng_env::{Clock as _, Disk as _, FsDisk, SystemClock};

use super::view::Views;

/// The limits of the engine's block cache, which fills on demand. Rows are cached in a higher layer, so it mainly holds
/// partitions of filters and indexes: about 1.5 bytes per row.
const BLOCK_CACHE_BYTES: (u64, u64) = (8 << 20, 64 << 20);
/// A store's filters and indexes take at most its size divided by this.
const BLOCK_CACHE_DIVISOR: u64 = 16;
/// Target table size. A table is synced when complete, and a concurrent log sync on the same disk waits for all of it:
/// with the engine's default of 64 MiB, creates stalled for up to 130 ms (`bench --suite million`).
pub(super) const TABLE_BYTES: usize = 8 << 20;
/// Ingestion waits for compaction while level 0 has this many runs.
pub(super) const L0_RUNS_MAX: usize = 64;
const COMPACTION_POLL: Duration = Duration::from_millis(10);

/// Whether the engine compacts in the background.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Compaction {
    Running,
    Suspended,
}

/// The database and its only keyspace.
pub(super) struct Engine {
    /// Runs the engine's compaction for as long as it is held.
    pub(super) database: Database,
    pub(super) rows: Keyspace,
    pub(super) compaction: Compaction,
    /// Whether a major compaction has failed, and left partial tables.
    pub(super) has_partial_tables: AtomicBool,
    pub(super) views: Views,
}

fn strategy() -> Arc<Leveled> {
    Arc::new(Leveled::default().with_table_target_size(TABLE_BYTES as u64))
}

/// Partitions filters and indexes. A large table's filter takes megabytes, and an uncached block is read and hashed in
/// full, so two such tables would evict each other on every create.
fn options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .compaction_strategy(strategy())
        .filter_block_partitioning_policy(PartitioningPolicy::all(true))
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
}

/// Returns the size of the block cache for a store of this size. A master may have hundreds of small ones.
fn block_cache_bytes(store_bytes: u64) -> u64 {
    (store_bytes / BLOCK_CACHE_DIVISOR).clamp(BLOCK_CACHE_BYTES.0, BLOCK_CACHE_BYTES.1)
}

impl Engine {
    /// Opens or creates the database. Opening deletes the partial tables of failed writes and compactions.
    pub(super) fn open(dir: &Path, compaction: Compaction) -> Result<Self, fjall::Error> {
        forward_log();
        let mut bytes = 0;
        if dir.exists() {
            bytes = sync_names(dir)?;
            super::scrub::verify_manifests(dir)?;
        }
        let workers = usize::from(compaction == Compaction::Running);
        let database = Database::builder(dir)
            .cache_size(block_cache_bytes(bytes))
            .worker_threads_unchecked(workers)
            .open()?;
        let rows = database.keyspace("rows", options)?;
        Ok(Self {
            database,
            rows,
            compaction,
            has_partial_tables: AtomicBool::new(false),
            views: Views::default(),
        })
    }

    /// Writes sorted rows as one durable table; a value of `None` deletes the row. After an error, the engine must be reopened.
    pub(super) fn ingest<'a>(
        &self,
        rows: impl IntoIterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Result<(), fjall::Error> {
        self.check_poison()?;
        while self.rows.tree.l0_run_count() >= L0_RUNS_MAX {
            // The engine's worker runs one compaction per ingestion, and may have spent them all on other levels, so
            // this thread compacts too. The argument 0 is the watermark for dropping old versions of rows: it keeps
            // them all, which is safe for all readers.
            self.rows.tree.compact(strategy(), 0)?;
            SystemClock::default().sleep(COMPACTION_POLL);
            self.check_poison()?;
        }
        let mut table = self.rows.start_ingestion()?;
        for (key, value) in rows {
            match value {
                Some(value) => table.write(key, value)?,
                None => table.write_tombstone(key)?,
            }
        }
        table.finish()
    }

    /// Fails if a compaction has failed. The journal is unused, so flushing it does no I/O.
    pub(super) fn check_poison(&self) -> Result<(), fjall::Error> {
        self.database.persist(PersistMode::Buffer)
    }
}

/// Syncs directory entries that a killed process may have left unsynced. The engine deletes the files they supersede,
/// and the Raft log is purged up to what the engine reads, so a power cut would otherwise lose both. Returns the size
/// of all files.
fn sync_names(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() { sync_names(&entry.path())? } else { metadata.len() };
    }
    FsDisk.sync_dir(dir).map(|()| bytes)
}

/// fjall reports the cause of a failed compaction only through the `log` crate.
fn forward_log() {
    if log::set_logger(&EngineLog).is_ok() {
        log::set_max_level(log::LevelFilter::Warn);
    }
}

struct EngineLog;

impl log::Log for EngineLog {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() <= log::Level::Warn
    }

    fn log(&self, record: &log::Record<'_>) {
        match record.level() {
            log::Level::Error => tracing::error!(source = record.target(), "{}", record.args()),
            log::Level::Warn => tracing::warn!(source = record.target(), "{}", record.args()),
            _ => {}
        }
    }

    fn flush(&self) {}
}
