//! Verifies every block of a copy against its checksum, piece by piece so that other work can interleave.

use std::io;
use std::sync::Arc;

use mooseng_env::DiskFile;
use mooseng_erasure::{Sketch, Sketcher};
use mooseng_protocol::checksum;
use mooseng_types::{BLOCK_SIZE, ChunkVersion, ReplicaId};

use super::packed::Body;
use super::{Chunk, ReadPermit, State};
use crate::copy_events::CopyEvent;
use crate::mmap::read_cached;
use crate::store::error::StoreError;
use crate::store::open_copies::Closable as _;

/// Bytes of a piece.
const PIECE: u64 = 1 << 20;
/// Maximum attempts for a copy that changes while it is read.
const ATTEMPTS_MAX: u32 = 3;

/// A verification in progress.
#[derive(Debug)]
pub(crate) struct Verification {
    chunk: Arc<Chunk>,
    /// The copy's state when reading began; `None` before that.
    snapshot: Option<Snapshot>,
    /// Bytes verified so far.
    at: u64,
    /// The attempts that have failed so far.
    attempts: u32,
    /// Builds a shard's *sketch* along the way: the short digest by which it is compared with the other shards.
    sketcher: Option<Sketcher>,
    /// The buffer for pieces read from disk.
    buffer: Vec<u8>,
    /// The copy was not open before, so it is closed again and its pages are dropped.
    cold: bool,
    /// The copy's last use before the verification, which shows whether anyone has used it since.
    last_used_ms: u64,
}

/// Identifies a copy's content. If it differs, the pieces verified so far say nothing about the copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Snapshot {
    version: ChunkVersion,
    changes: u64,
}

impl Snapshot {
    fn of(state: &State) -> Self {
        Self { version: state.version, changes: state.changes }
    }
}

/// The result of a verification step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum VerifyStatus {
    /// There is more to read.
    InProgress,
    /// The copy, of this length, is unchanged since reading began and all blocks match.
    Verified(u64),
    /// The copy was written during every attempt.
    Unstable,
}

/// A piece to read, planned under the copy's lock.
struct Piece {
    from: u64,
    to: u64,
    copy_length: u64,
    checksums: Vec<u32>,
    file: Arc<dyn DiskFile>,
    /// The offset of the copy in the file: 0 for a file of its own, and more for a record in a container.
    base: u64,
    /// Blocks writes to the copy.
    permit: ReadPermit,
}

impl Piece {
    /// Returns the piece at `from`, empty past the end. Opens the copy without marking it as used.
    fn plan(chunk: &Arc<Chunk>, state: &mut State, from: u64) -> Result<Self, StoreError> {
        let select = |copy_length: u64, table: &[u32]| {
            let to = (from + PIECE).min(copy_length);
            let from = from.min(copy_length);
            let blocks = (from / BLOCK_SIZE) as usize..to.div_ceil(BLOCK_SIZE) as usize;
            (from, to, table.get(blocks).unwrap_or_default().to_vec())
        };
        let (Body { file, base, length: copy_length }, (from, to, checksums)) = chunk.body(state, select)?;
        Ok(Self { from, to, copy_length, checksums, file, base, permit: chunk.permit(state) })
    }

    /// Applies `read` to the bytes. Cached data is mapped; from disk, `pread(2)` into `buffer` is faster.
    fn read<T>(&self, buffer: &mut Vec<u8>, read: impl Fn(&[u8]) -> T) -> io::Result<T> {
        let length = usize::try_from(self.to - self.from).unwrap_or(0);
        // A record does not begin at a page boundary, so it cannot be mapped.
        if self.base == 0
            && let Some(result) = read_cached(&*self.file, self.from, length, &read)
        {
            return Ok(result);
        }
        buffer.resize(length, 0);
        self.file.read_exact_at(buffer, self.base + self.from)?;
        Ok(read(buffer))
    }
}

impl Verification {
    /// Starts verifying a copy.
    pub(crate) fn new(chunk: Arc<Chunk>) -> Self {
        let last_used_ms = chunk.last_used_ms();
        let sketcher = chunk.sketcher();
        Self {
            chunk,
            snapshot: None,
            at: 0,
            attempts: 0,
            sketcher,
            buffer: Vec::new(),
            cold: false,
            last_used_ms,
        }
    }

    /// Returns the id of the copy or shard.
    pub(crate) fn replica(&self) -> ReplicaId {
        self.chunk.id()
    }

    /// Returns the bytes verified in this attempt.
    pub(crate) fn verified_bytes(&self) -> u64 {
        self.at
    }

    /// Verifies the next piece. Copy and disk errors are already handled on return: a damaged copy is moved aside and
    /// reported lost.
    pub(crate) fn step(&mut self) -> Result<VerifyStatus, StoreError> {
        let piece = match self.plan() {
            Err(StoreError::Busy { .. }) | Ok(None) => return Ok(self.restart()),
            Err(error) => return Err(error),
            Ok(Some(piece)) => piece,
        };
        if piece.from == piece.to {
            let length = piece.copy_length;
            drop(piece);
            return Ok(self.end(length));
        }
        if self.cold && piece.from == 0 {
            // Drop cached pages so that the data comes from the disk.
            drop_cached_pages(&*piece.file, piece.base, piece.copy_length);
        }

        let replica = self.chunk.id();
        let from = piece.from;
        let to = piece.to;
        let read = piece.read(&mut self.buffer, |bytes| {
            // The sketcher is cloned, so that it advances only if the piece turns out intact.
            let mut sketcher = self.sketcher.clone();
            if let Some(sketcher) = &mut sketcher {
                sketcher.add(bytes);
            }
            (checksum::of_range(replica, from, bytes), sketcher)
        });
        if self.cold {
            drop_cached_pages(&*piece.file, piece.base + from, to - from);
        }

        let Piece { checksums: expected, permit, base, copy_length, .. } = piece;
        // Handling an error waits for all permits of the copy, so this one must be released first.
        drop(permit);
        let (found, sketcher) = read.map_err(|source| self.chunk.read_failed(source))?;
        if found == expected {
            self.chunk.disk().verified_bytes.add(to - from);
            self.at = to;
            self.sketcher = sketcher;
            // Another step would read a record's checksums from the disk again.
            let is_whole_record = base > 0 && to == copy_length;
            return Ok(if is_whole_record { self.end(copy_length) } else { VerifyStatus::InProgress });
        }

        let intact_blocks =
            found.iter().zip(&expected).take_while(|(found, expected)| found == expected).count();
        let why = format!("block {} does not match its checksum", from / BLOCK_SIZE + intact_blocks as u64);
        match self.chunk.handle_error_unlocked(StoreError::Broken { part: replica, why }) {
            // A slow reader prevents moving the copy aside; the retry finds the damage again.
            StoreError::Busy { .. } => Ok(self.restart()),
            error => Err(error),
        }
    }

    /// Plans the next piece. Returns `None` if the copy has changed.
    fn plan(&mut self) -> Result<Option<Piece>, StoreError> {
        let chunk = &self.chunk;
        let mut state = chunk.lock_for_read();
        chunk.check_present(&state)?;
        let current = Snapshot::of(&state);
        if self.snapshot.is_some_and(|snapshot| snapshot != current) {
            return Ok(None);
        }
        if self.snapshot.is_none() {
            self.cold = state.open.is_none();
            self.snapshot = Some(current);
        }
        let piece = Piece::plan(chunk, &mut state, self.at);
        chunk.handle_error(&mut state, piece).map(Some)
    }

    fn restart(&mut self) -> VerifyStatus {
        self.attempts += 1;
        if self.attempts >= ATTEMPTS_MAX {
            return VerifyStatus::Unstable;
        }
        self.snapshot = None;
        self.at = 0;
        self.sketcher = self.chunk.sketcher();
        VerifyStatus::InProgress
    }

    /// Completes the verification, or restarts it if the copy has changed.
    fn end(&mut self, length: u64) -> VerifyStatus {
        let state = self.chunk.lock();
        let current = Snapshot::of(&state);
        let is_unchanged = self.chunk.check_present(&state).is_ok() && self.snapshot == Some(current);
        drop(state);
        if !is_unchanged {
            return self.restart();
        }
        if self.cold && self.chunk.last_used_ms() == self.last_used_ms {
            // The copy stays open if another user has just taken it.
            self.chunk.try_close();
        }
        VerifyStatus::Verified(length)
    }

    /// Reports the copy to the leader, as verified unless it has changed.
    pub(crate) fn report(&self, status: VerifyStatus) {
        let mut state = self.chunk.lock();
        if self.chunk.check_present(&state).is_err() {
            // The code that removed the copy has reported that.
            return;
        }
        let current = Snapshot::of(&state);
        if matches!(status, VerifyStatus::Verified(_)) && self.snapshot == Some(current) {
            self.chunk.mark_verified(&mut state, self.sketcher.as_ref().map(Sketcher::finish));
        } else {
            self.chunk.report_again(&state);
        }
    }
}

impl Chunk {
    /// Marks the copy as verified, and stores the sketch of a shard.
    pub(in crate::store) fn mark_verified(&self, state: &mut State, sketch: Option<Sketch>) {
        state.verified = true;
        self.set_sketch(sketch);
        let event = CopyEvent::Present { version: state.version, in_doubt: state.in_doubt, verified: true };
        self.disk().events.record(self.id(), event);
    }

    /// Reports the copy's current state, replacing any queued event.
    pub(in crate::store) fn report(&self) {
        let state = self.lock();
        let version = state.version;
        let in_doubt = state.in_doubt;
        let verified = state.verified;
        self.disk().events.record(self.id(), CopyEvent::Present { version, in_doubt, verified });
    }

    /// Clears the verified state before the copy changes.
    pub(super) fn begin_change(&self, state: &mut State) {
        state.changes += 1;
        self.set_sketch(None);
        if state.verified {
            state.verified = false;
            let event =
                CopyEvent::Present { version: state.version, in_doubt: state.in_doubt, verified: false };
            self.disk().events.record(self.id(), event);
        }
    }
}

/// Lets the kernel drop a range from the page cache. This is only a hint, so errors are ignored.
fn drop_cached_pages(file: &dyn DiskFile, from: u64, length: u64) {
    // The kernel keeps partial pages, such as those at the ends of a record.
    let page = mooseng_env::disk::page_size();
    let end = (from + length).next_multiple_of(page);
    let from = from / page * page;
    let length = end - from;
    if let (Some(fd), Some(length)) = (file.fd(), std::num::NonZeroU64::new(length))
        && let Err(error) = rustix::fs::fadvise(fd, from, Some(length), rustix::fs::Advice::DontNeed)
    {
        tracing::trace!(%error, "failed to drop cached pages");
    }
}
