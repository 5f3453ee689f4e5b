//! Packed copies: small, immutable full copies in the append-only containers of one disk.
//!
//! [`Packs`] addresses a copy by its chunk, so compaction moves copies without its callers' help.
//! `docs/formats/container.md` specifies the on-disk format and its state after a crash.

mod append;
mod compact;
mod delete;
mod format;
mod group;
mod punch;
mod recover;
mod table;
mod writer;

#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{self, Arc, MutexGuard, PoisonError};

use bytes::Bytes;
use mooseng_env::disk::OpenMode;
use mooseng_env::{Disk, DiskFile};
use mooseng_types::{ChunkId, ChunkVersion, ClusterId};
use parking_lot::Mutex;

use super::sidecar::decode_table;
use compact::Schedule;
use format::{Entry, Name};
use group::Group;
use table::Table;
use writer::Writer;

/// The directory of a disk's containers.
pub(crate) const PACKS: &str = "packs";
/// A container takes at most this fraction of its disk, so that compaction needs little free space.
const CONTAINERS_PER_DISK_MIN: u64 = 256;
const CONTAINER_BYTES_MIN: u64 = 256 << 10;
const CONTAINER_BYTES_MAX: u64 = 64 << 20;

/// A copy to append.
#[derive(Clone, Debug)]
pub(crate) struct NewCopy {
    pub(crate) chunk: ChunkId,
    pub(crate) version: ChunkVersion,
    pub(crate) data: Bytes,
    /// The checksums of its blocks, as in a sidecar. The caller has verified them.
    pub(crate) checksums: Vec<u32>,
}

/// A copy in a container.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PackedCopy {
    pub(crate) chunk: ChunkId,
    pub(crate) version: ChunkVersion,
    pub(crate) length: u32,
}

/// An open copy. It stays readable after a deletion or compaction, and keeps its container's space allocated.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    /// The container. It holds other users' data, so its descriptor must not leave the process.
    pub(crate) file: Arc<dyn DiskFile>,
    /// Where the copy's data begins in the container.
    pub(crate) offset: u64,
    pub(crate) length: u32,
    pub(crate) version: ChunkVersion,
    /// The stored checksums of its blocks. The reader verifies the data against them.
    pub(crate) checksums: Vec<u32>,
}

/// The result of one compaction step.
#[derive(Default, PartialEq, Eq, Debug)]
pub(crate) struct Compaction {
    pub(crate) moved_bytes: u64,
    /// Whether another step may find work at once.
    pub(crate) more: bool,
    /// Copies that were moved with a wrong checksum, or left in place because they are unreadable.
    pub(crate) damaged: Vec<ChunkId>,
}

/// The figures of one disk.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Totals {
    pub(crate) containers: u64,
    pub(crate) copies: u64,
    /// The sum of the containers' lengths.
    pub(crate) bytes: u64,
    /// The part of `bytes` that compaction would free.
    pub(crate) waste_bytes: u64,
    /// The data that compaction has moved since startup.
    pub(crate) compacted_bytes: u64,
}

/// The sizes that bound containers and compaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// A container takes no record that would end beyond this length, unless it is empty.
    pub(crate) container_bytes: u64,
    /// One compaction step reads at most this much, or one record.
    pub(crate) step_bytes: u64,
    /// Less waste than this on the whole disk is not compacted.
    pub(crate) waste_min: u64,
}

/// The containers of one disk. There is at most one copy per chunk.
///
/// Locks are taken in the order of the fields.
#[derive(Debug)]
pub(crate) struct Packs {
    io: Arc<dyn Disk>,
    directory: PathBuf,
    cluster: ClusterId,
    /// The source of the salts of new containers.
    seed: u64,
    limits: Limits,
    appends: Group<NewCopy>,
    deletes: Group<ChunkId>,
    schedule: Mutex<Schedule>,
    /// Held while waiting for `writer`, so that a thread that releases `writer` cannot retake it first.
    next_writer: Mutex<()>,
    /// Held during every change, including its syncs.
    /// A standard mutex, so that a panic poisons it and no change follows a half-made one.
    writer: sync::Mutex<Writer>,
    /// Never held during reads, writes or syncs.
    table: Mutex<Table>,
    /// The containers that were not loaded. Never held during I/O.
    skipped: Mutex<Vec<PathBuf>>,
}

impl Packs {
    /// Loads the containers of the disk at `root`, and completes what a crash interrupted. Creates nothing on a disk
    /// without containers. Users must not be able to guess `seed`.
    pub(crate) fn open(io: Arc<dyn Disk>, root: &Path, cluster: ClusterId, seed: u64) -> io::Result<Self> {
        let (total, _) = io.space(root)?;
        let container_bytes =
            (total / CONTAINERS_PER_DISK_MIN).clamp(CONTAINER_BYTES_MIN, CONTAINER_BYTES_MAX);
        let packs = Self {
            io,
            directory: root.join(PACKS),
            cluster,
            seed,
            limits: Limits { container_bytes, step_bytes: 4 << 20, waste_min: 64 << 10 },
            appends: Group::default(),
            deletes: Group::default(),
            schedule: Mutex::default(),
            next_writer: Mutex::default(),
            writer: Default::default(),
            table: Mutex::default(),
            skipped: Mutex::default(),
        };
        packs.recover()?;
        Ok(packs)
    }

    /// Replaces the default limits.
    pub(crate) fn with_limits(self, limits: Limits) -> Self {
        Self { limits, ..self }
    }

    /// Returns all copies, sorted by chunk.
    pub(crate) fn list(&self) -> Vec<PackedCopy> {
        self.list_after(None, usize::MAX)
    }

    /// Returns up to `max` copies after `after`, sorted by chunk.
    pub(crate) fn list_after(&self, after: Option<ChunkId>, max: usize) -> Vec<PackedCopy> {
        self.table.lock().entries_after(after).take(max).map(Entry::copy).collect()
    }

    /// Looks up a copy without I/O.
    pub(crate) fn get(&self, chunk: ChunkId) -> Option<PackedCopy> {
        self.table.lock().find(chunk).map(|(_, entry)| entry.copy())
    }

    /// Opens a copy and reads its checksums.
    pub(crate) fn record(&self, chunk: ChunkId) -> io::Result<Option<Record>> {
        let find = || self.table.lock().find(chunk);
        // The loop repeats only if a change has moved the copy meanwhile. Its old place may be gone, or a hole.
        while let Some((name, entry)) = find() {
            let file = self.file(name);
            if find() != Some((name, entry)) {
                continue;
            }
            let file = file?;
            let mut table = vec![0; entry.table_length()];
            file.read_exact_at(&mut table, entry.table_offset())?;
            let Entry { length, version, .. } = entry;
            let checksums = decode_table(&table);
            return Ok(Some(Record { file, offset: entry.data_offset(), length, version, checksums }));
        }
        Ok(None)
    }

    pub(crate) fn totals(&self) -> Totals {
        self.table.lock().totals()
    }

    /// Waits for the running change and closes all files. Later reads and changes fail.
    pub(crate) fn close(&self) {
        let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        writer.stop("the disk is out of service".to_owned());
        self.table.lock().close();
    }

    fn path(&self, name: Name) -> PathBuf {
        self.directory.join(name.to_string())
    }

    /// Returns the open file of a container.
    fn file(&self, name: Name) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = self.table.lock().cached_file(name.number)? {
            return Ok(file);
        }
        let file = self.io.open(&self.path(name), OpenMode::Write)?;
        self.table.lock().cache_file(name.number, &file);
        Ok(file)
    }

    /// Waits for the exclusive right to change containers.
    fn writer(&self) -> io::Result<MutexGuard<'_, Writer>> {
        let _next = self.next_writer.lock();
        let writer =
            self.writer.lock().map_err(|_| io::Error::other("a change of a container has panicked"))?;
        writer.check_running()?;
        Ok(writer)
    }
}
