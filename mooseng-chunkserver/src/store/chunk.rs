//! The state, locking and error handling of one full copy or shard.
//!
//! A lock guards the state, and a modification (`chunk/write.rs`) holds it throughout. Writes of different blocks can share
//! it (`chunk/parallel.rs`). A read takes a [`ReadPermit`] under the lock and then reads without it. A modification waits
//! until all permits are released, and new permits wait behind it.
//!
//! Views of a [`Chunk`] do one job each: `ChunkFiles` reads and writes its two files, `LeasedChange` applies a write,
//! `Unpacker` turns its record into files, and `QuarantineHandler` moves it into the quarantine and back.

pub(super) mod bundling;
mod change;
mod describe;
mod failure;
mod files;
pub(super) mod idle;
mod open;
mod origin;
mod overwrite;
pub(super) mod packed;
pub(super) mod parallel;
mod quarantine;
pub(super) mod read;
mod reconcile;
mod running_checksums;
pub(super) mod staging;
mod validate;
pub(super) mod verify;
mod write;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use mooseng_env::{Condvar, DiskFile};
use mooseng_erasure::{Sketch, Sketcher};
use mooseng_protocol::token::Token;
use mooseng_types::{BLOCK_SIZE, ChunkVersion, ReplicaId};
use parking_lot::{Mutex, MutexGuard};

use self::overwrite::VerifiedBlocks;
use super::disk::{ChunkDisk, DiskState};
use super::error::StoreError;
use super::open_copies::{Closable, OpenCopies};
use super::recovery::scanned::ScannedCopy;
use crate::copy_events::CopyEvent;
use mooseng_env::disk::CacheBypass;

/// How long a change waits for readers of the copy.
const READERS_WAIT: Duration = Duration::from_secs(2);

/// The flags in `Chunk::published` and `Chunk::sketch`, above the 32 bits of the value.
const PRESENT: u64 = 1 << 32;
const IN_DOUBT: u64 = 1 << 33;

/// One full copy or shard of a chunk, while it is in use.
#[derive(Debug)]
pub(crate) struct Chunk {
    id: ReplicaId,
    pub(super) disk: Arc<ChunkDisk>,
    pub(super) open_copies: Arc<OpenCopies<Chunk>>,
    /// The version with the flags `PRESENT` and `IN_DOUBT`; 0 if there is no copy. Reports read this instead of
    /// `state`, whose lock would make them wait for the disk.
    published: AtomicU64,
    /// `PRESENT` and the sketch (a 32-bit digest) of a shard that is verified and unchanged since; otherwise 0. Reports
    /// read it without the lock too.
    sketch: AtomicU64,
    last_used_ms: AtomicU64,
    /// Whether the copy is marked to move to an emptier disk.
    surplus: AtomicBool,
    /// The origin for the sidecar (`chunk/origin.rs`), or 0 for none. It is known once the copy has been opened, and
    /// changes under the lock.
    origin: AtomicU32,
    /// The announced writes, which the disk's queue bounds. Its lock is innermost.
    queued_writes: Mutex<Vec<(Token, Range<u64>)>>,
    state: Mutex<State>,
    /// Notified when a read permit is released, the running writes have ended, or the last waiter leaves.
    idle: Condvar,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) phase: Phase,
    pub(super) version: ChunkVersion,
    /// Found dirty at startup. Writes under the lease of `version` may be lost, so that lease can neither write nor
    /// sync any more.
    pub(super) interrupted: bool,
    /// Found dirty at some startup and not fully rewritten since. Other copies may have data that this one lost.
    pub(super) in_doubt: bool,
    /// Not opened since startup. A killed process may have left its sidecar unsynced.
    pub(super) untouched: bool,
    /// Counts the changes while this chunk exists.
    pub(super) changes: u64,
    /// All blocks were verified, and the copy has not changed since.
    pub(super) verified: bool,
    readers: u32,
    writers_waiting: u32,
    writes: parallel::Writes,
    /// The copy has a record in a container, and no files. A broken copy keeps its record if the disk is too full to
    /// unpack it.
    pub(super) packed: bool,
    /// Files have replaced the record, but its deletion is not durable yet. It must be before the files go.
    record_remains: bool,
    /// Boxed, because most copies are closed. A packed copy is never open.
    pub(super) open: Option<Box<OpenCopy>>,
}

impl State {
    fn to_published(&self) -> u64 {
        let doubt = if self.in_doubt { IN_DOUBT } else { 0 };
        PRESENT | doubt | u64::from(self.version.raw())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// A disk was chosen, but no file exists yet.
    Absent,
    /// The copy is here.
    Present,
    /// The copy was found damaged and moved aside, possibly before a restart. A write never recreates it, because
    /// earlier data would become a hole. Only a fetched copy replaces it.
    Broken,
    /// Deleted or never created, and dropped from the index.
    Gone,
}

/// A copy with open files.
#[derive(Debug)]
pub(super) struct OpenCopy {
    pub(super) data: Arc<dyn DiskFile>,
    pub(super) length: u64,
    /// A checksum for each block that begins below `length`.
    pub(super) table: Vec<u32>,
    /// The header on the disk says dirty.
    pub(super) dirty: bool,
    /// The leader has taken its length, so the lease of its version may write no more.
    pub(super) is_sealed: bool,
    /// Counts the changes of the data file.
    pub(super) changes: u64,
    /// The last change covered by a completed sync.
    pub(super) synced: u64,
    pub(super) last_write: Duration,
    /// The sequentially written range whose write-back has not started.
    pub(super) writeback_range: Range<u64>,
    /// Where the last read ended, to detect sequential readers.
    pub(super) read_end: u64,
    /// Tracks reads that bypassed the page cache.
    pub(super) past_cache: CacheBypass,
    /// The blocks that an overwrite need not verify again.
    pub(super) verified: VerifiedBlocks,
    /// The sidecar of a dirty copy, kept open for its running checksums.
    pub(super) sidecar: Option<Arc<dyn DiskFile>>,
}

/// Whether the lease holder depends on earlier writes to this copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteDependency {
    /// It has unsynced writes under an earlier version and will not repeat them.
    Unsynced,
    /// The copy has acknowledged a write under this lease. If it is missing, data was lost and it is not recreated.
    Existing,
    /// It repeats all unsynced writes and expects no data in the copy.
    Nothing,
}

/// Keeps the copy from changing while it is held.
#[derive(Debug)]
pub(crate) struct ReadPermit {
    chunk: Arc<Chunk>,
}

impl ReadPermit {
    pub(super) fn chunk(&self) -> &Arc<Chunk> {
        &self.chunk
    }
}

impl Drop for ReadPermit {
    fn drop(&mut self) {
        self.chunk.lock().readers -= 1;
        self.chunk.idle.notify_all();
    }
}

/// Returns the number of blocks that begin below `length`.
pub(super) fn blocks(length: u64) -> usize {
    usize::try_from(length.div_ceil(BLOCK_SIZE)).unwrap_or(usize::MAX)
}

impl Chunk {
    /// Creates the entry for a copy to be created on `disk`.
    pub(super) fn absent(id: ReplicaId, disk: Arc<ChunkDisk>, open_copies: Arc<OpenCopies<Self>>) -> Self {
        Self::without_copy(id, disk, open_copies, Phase::Absent)
    }

    /// Creates the entry for a copy that was moved aside before startup.
    pub(super) fn broken(id: ReplicaId, disk: Arc<ChunkDisk>, open_copies: Arc<OpenCopies<Self>>) -> Self {
        Self::without_copy(id, disk, open_copies, Phase::Broken)
    }

    fn without_copy(
        id: ReplicaId,
        disk: Arc<ChunkDisk>,
        open_copies: Arc<OpenCopies<Self>>,
        phase: Phase,
    ) -> Self {
        let state = State {
            phase,
            version: ChunkVersion::from_raw(0),
            interrupted: false,
            in_doubt: false,
            untouched: false,
            changes: 0,
            verified: false,
            readers: 0,
            writers_waiting: 0,
            writes: parallel::Writes::default(),
            packed: false,
            record_remains: false,
            open: None,
        };
        Self {
            id,
            disk,
            open_copies,
            published: AtomicU64::new(0),
            sketch: AtomicU64::new(0),
            last_used_ms: AtomicU64::new(0),
            surplus: AtomicBool::new(false),
            origin: AtomicU32::new(0),
            queued_writes: Mutex::default(),
            state: Mutex::new(state),
            idle: Condvar::default(),
        }
    }

    /// Creates the entry for a copy found at startup, recovering it if dirty. `lost` means that unsynced data may be
    /// gone.
    pub(super) fn found(
        found: &ScannedCopy,
        disk: Arc<ChunkDisk>,
        open_copies: Arc<OpenCopies<Self>>,
        lost: bool,
    ) -> Result<Self, StoreError> {
        let chunk = Self::absent(found.replica, disk, open_copies);
        chunk.disk.count_copy();
        chunk.adopt(&mut chunk.lock(), found, lost)?;
        Ok(chunk)
    }

    /// Adopts the state of a found copy, recovering it if dirty. `lost` means that unsynced data may be gone.
    pub(super) fn adopt(&self, state: &mut State, found: &ScannedCopy, lost: bool) -> Result<(), StoreError> {
        let lost = lost && found.dirty;
        state.phase = Phase::Present;
        state.packed = found.packed;
        state.untouched = !found.packed;
        state.interrupted = lost || found.flags.interrupted;
        state.in_doubt = lost || found.flags.in_doubt;
        state.version = found.flags.version;
        self.publish(state);
        if !found.dirty {
            return Ok(());
        }
        let recovered = self.load(state).map(drop);
        let handled = self.handle_error(state, recovered);
        state.open = None;
        match handled {
            Err(error @ (StoreError::Broken { .. } | StoreError::Disk { .. })) => Err(error),
            // The error is transient, so the copy is recovered on first use. Its data has not been checked, so it is in
            // doubt.
            Err(error) => {
                state.interrupted = true;
                state.in_doubt = true;
                self.publish(state);
                self.disk.flag_unrecorded_loss();
                tracing::warn!(%error, "failed to recover a copy; it is in doubt and is recovered on first use");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.id
    }

    pub(crate) fn disk(&self) -> &Arc<ChunkDisk> {
        &self.disk
    }

    /// Whether the copy should move, because its disk is draining or fuller than others.
    pub(crate) fn is_leaving(&self) -> bool {
        self.disk.state() == DiskState::Draining || self.surplus.load(Ordering::Acquire)
    }

    /// Marks or unmarks the copy for balancing and reports that to the leader.
    pub(super) fn set_surplus(&self, surplus: bool) {
        self.surplus.store(surplus, Ordering::Release);
        if let Some((version, in_doubt)) = self.published() {
            self.disk.events.report_again(self.id, version, in_doubt);
        }
    }

    /// Whether a fetched copy may go to this disk. A disk that accepts no new copies gets no replacement for a damaged
    /// one.
    pub(super) fn may_be_fetched(&self) -> bool {
        !self.disk.failed() && (self.disk.accepts_new_copies() || !self.disk.damaged().has(self.id))
    }

    /// Returns the copy's version and whether it is in doubt, or `None` if there is no usable copy.
    pub(crate) fn published(&self) -> Option<(ChunkVersion, bool)> {
        let published = self.published.load(Ordering::Acquire);
        let version = u32::try_from(published & u64::from(u32::MAX)).unwrap_or(0);
        let present = published & PRESENT != 0 && !self.disk.failed();
        present.then_some((ChunkVersion::from_raw(version), published & IN_DOUBT != 0))
    }

    /// Returns the shard's sketch, if it is verified and unchanged since.
    pub(crate) fn sketch(&self) -> Option<Sketch> {
        let sketch = self.sketch.load(Ordering::Acquire);
        let bytes = u32::try_from(sketch & u64::from(u32::MAX)).unwrap_or(0).to_le_bytes();
        (sketch & PRESENT != 0).then_some(Sketch(bytes))
    }

    /// Returns a sketch builder for a shard. Full copies are compared by version only.
    pub(super) fn sketcher(&self) -> Option<Sketcher> {
        (!self.id.is_full_copy()).then(Sketcher::default)
    }

    pub(super) fn set_sketch(&self, sketch: Option<Sketch>) {
        let known = |sketch: Sketch| PRESENT | u64::from(u32::from_le_bytes(sketch.0));
        self.sketch.store(sketch.map_or(0, known), Ordering::Release);
    }

    /// Returns the copy's catalogue entry, which holds only an id and a version. Returns `None` if the copy is absent,
    /// packed or locked, or has a state that only its sidecar records: dirty, interrupted or in doubt.
    pub(super) fn entry(&self) -> Option<(ReplicaId, ChunkVersion)> {
        let state = self.try_lock()?;
        let is_dirty = state.open.as_ref().is_some_and(|copy| copy.dirty);
        let is_plain = state.phase == Phase::Present && !is_dirty && !state.interrupted && !state.in_doubt;
        (is_plain && !state.packed).then_some((self.id, state.version))
    }

    pub(super) fn touch(&self, now: Duration) {
        self.last_used_ms.store(u64::try_from(now.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Takes the lock once no write is at the disk.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        self.await_writes(&mut state);
        debug_assert_eq!(self.validate(&state), Ok(()), "{}", self.id);
        state
    }

    /// Takes the lock if it is free.
    pub(super) fn try_lock(&self) -> Option<MutexGuard<'_, State>> {
        self.state.try_lock().filter(|state| !state.writes.is_any_running())
    }

    /// Takes the lock once no reader is active. Times out on a stalled reader.
    pub(super) fn lock_for_write(&self) -> Result<MutexGuard<'_, State>, StoreError> {
        let mut state = self.lock();
        self.await_readers(&mut state, |state| self.await_writes(state))?;
        Ok(state)
    }

    /// Waits until no reader is active, and fails after `READERS_WAIT`. The wait releases the lock, so another write
    /// may start meanwhile. `await_turn` is therefore called after it, to wait for that write.
    fn await_readers(
        &self,
        state: &mut MutexGuard<'_, State>,
        await_turn: impl FnOnce(&mut MutexGuard<'_, State>),
    ) -> Result<(), StoreError> {
        if state.readers == 0 {
            return Ok(());
        }
        state.writers_waiting += 1;
        let reading = |state: &mut State| state.readers > 0;
        self.idle.wait_while_for(state, reading, READERS_WAIT);
        await_turn(state);
        state.writers_waiting -= 1;
        if state.writers_waiting == 0 {
            self.idle.notify_all();
        }
        if state.readers > 0 {
            return Err(StoreError::Busy { part: self.id, why: "a slow reader is blocking the copy" });
        }
        Ok(())
    }

    /// Takes the lock once no modification is waiting, in order to take a permit.
    pub(super) fn lock_for_read(&self) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        while state.writers_waiting > 0 {
            self.idle.wait(&mut state);
            self.await_writes(&mut state);
        }
        state
    }

    pub(super) fn permit(self: &Arc<Self>, state: &mut State) -> ReadPermit {
        state.readers += 1;
        ReadPermit { chunk: Arc::clone(self) }
    }

    /// Adopts a lease's version. This clears the interruption of an earlier lease: the new holder knows of it or lost
    /// nothing.
    pub(super) fn set_version(&self, state: &mut State, version: ChunkVersion) {
        state.interrupted &= state.version == version;
        state.version = version;
        self.publish(state);
        let event = CopyEvent::Present { version, in_doubt: state.in_doubt, verified: false };
        self.disk.events.record_lazily(self.id, event);
    }

    /// Reports the copy to the leader again.
    pub(super) fn report_again(&self, state: &State) {
        self.disk.events.report_again(self.id, state.version, state.in_doubt);
    }

    pub(super) fn publish(&self, state: &State) {
        self.published.store(state.to_published(), Ordering::Release);
    }

    pub(super) fn unpublish(&self) {
        self.published.store(0, Ordering::Release);
    }

    /// Whether the store should drop this chunk from its index.
    pub(crate) fn is_gone(&self) -> bool {
        self.lock().phase == Phase::Gone
    }

    /// Fails unless the copy is present and usable.
    pub(super) fn check_present(&self, state: &State) -> Result<(), StoreError> {
        let replica = self.id;
        if self.disk.failed() {
            return Err(self.disk_failure(std::io::Error::other("out of use since an earlier error")));
        }
        match state.phase {
            Phase::Present => Ok(()),
            Phase::Absent => Err(StoreError::NotFound { part: replica }),
            Phase::Broken => {
                Err(StoreError::Broken { part: replica, why: "damage was detected earlier".into() })
            }
            Phase::Gone => Err(StoreError::Busy { part: replica, why: "the copy has just been removed" }),
        }
    }

    /// Checks a token's version: the copy must have seen the previous lease and no later one. A copy that may have lost
    /// writes under a lease rejects that lease, and later ones that depend on those writes.
    pub(super) fn check_lease(
        &self,
        state: &State,
        token: &Token,
        dependency: WriteDependency,
    ) -> Result<(), StoreError> {
        let replica = self.id;
        let have = state.version;
        if have < token.base_version {
            return Err(StoreError::Stale { part: replica, have, need: token.base_version });
        }
        if have > token.version {
            return Err(StoreError::Fenced { part: replica, have, lease: token.version });
        }
        if state.interrupted && (have == token.version || dependency == WriteDependency::Unsynced) {
            return Err(StoreError::Interrupted { part: replica, version: have });
        }
        Ok(())
    }

    /// Closes the files, if they are open.
    pub(super) fn close(&self, state: &mut State) {
        state.open = None;
        self.open_copies.closed(self);
    }
}

impl Closable for Chunk {
    fn last_used_ms(&self) -> u64 {
        self.last_used_ms.load(Ordering::Relaxed)
    }

    fn try_close(&self) -> bool {
        let Some(mut state) = self.try_lock() else { return false };
        // A dirty copy stays open until it is clean. On a disk that is out of service it never becomes clean, and so
        // may close.
        let dirty = state.open.as_ref().is_some_and(|copy| copy.dirty) && !self.disk.failed();
        if state.readers > 0 || dirty {
            return false;
        }
        self.close(&mut state);
        true
    }
}
