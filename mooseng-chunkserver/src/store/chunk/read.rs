//! Reads copies, returning data in memory or as a file range for zero-copy sending.

use std::fs::File;
use std::io::IoSliceMut;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::DiskFile;
use mooseng_protocol::checksum;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkVersion, ReplicaId};
use rustix::io::{Errno, ReadWriteFlags};

use super::packed::Body;
use super::{Chunk, ReadPermit, State};
use crate::mmap::read_cached;
use crate::store::error::StoreError;
use mooseng_env::disk::{CacheBypass, READ_MAX};
use mooseng_env::{Buffer, BufferPool};

/// Reads of at least this length are sent zero-copy, in whole blocks.
const ZERO_COPY_MIN: u64 = BLOCK_SIZE;
/// A reply holds whole blocks only if they add at most one surplus byte for this many requested ones.
const REQUESTED_PER_SURPLUS: u64 = 3;
/// A copy written within this time is read through memory: a slow receiver of a zero-copy read would make its writer
/// wait.
const HOT_PERIOD: Duration = Duration::from_secs(1);

/// The parameters of a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadRequest {
    /// A copy must be at least this new; a shard must have exactly this version. 0 accepts any.
    pub(crate) oldest: ChunkVersion,
    /// The offset in the copy.
    pub(crate) offset: u64,
    /// The length in bytes, at most [`READ_MAX`].
    pub(crate) length: u64,
    /// Whether to verify on the server, whatever the length.
    pub(crate) verify: bool,
    /// Requires a copy that has lost no writes under its lease.
    pub(crate) intact: bool,
    /// Requires a copy that is not in doubt.
    pub(crate) not_in_doubt: bool,
}

impl ReadRequest {
    /// Rejects a range that no reply can hold.
    pub(in crate::store) fn check_range(&self, replica: ReplicaId) -> Result<(), StoreError> {
        if self.length > READ_MAX || self.offset > CHUNK_SIZE {
            return Err(StoreError::Invalid {
                part: replica,
                what: "the read is too long or beyond the chunk",
            });
        }
        Ok(())
    }

    /// Rejects a replica whose version does not have the bytes that the reader expects.
    pub(in crate::store) fn check_version(
        &self,
        replica: ReplicaId,
        have: ChunkVersion,
    ) -> Result<(), StoreError> {
        let need = self.oldest;
        if have < need {
            return Err(StoreError::Stale { part: replica, have, need });
        }
        if have > need && need.raw() > 0 && !replica.is_full_copy() {
            return Err(StoreError::OtherLayout { part: replica, have, need });
        }
        Ok(())
    }
}

/// The result of a read.
#[derive(Debug)]
pub(crate) struct ReadResult {
    /// The copy's version.
    pub(crate) version: ChunkVersion,
    /// The copy's length in bytes.
    pub(crate) copy_length: u64,
    /// The offset of the bytes in the chunk.
    pub(crate) offset: u64,
    /// The checksums of their sections.
    pub(crate) checksums: Vec<u32>,
    /// The bytes.
    pub(crate) bytes: ReadBytes,
}

/// The location of a read's data.
#[derive(Debug)]
pub(crate) enum ReadBytes {
    /// In a range of a buffer. Verified, except for long reads.
    Memory {
        /// The blocks read.
        buffer: Buffer,
        /// Where the bytes begin in the buffer.
        from: usize,
        /// The length in bytes.
        length: usize,
    },
    /// In the data file or the container. The receiver verifies it.
    File(FileBytes),
    /// No data: the read is past the end of the copy.
    Nothing,
}

/// A range of a data file that cannot change while this value lives. It is held until the receiver has consumed the
/// data, because the socket references the file's pages.
#[derive(Debug)]
pub(crate) struct FileBytes {
    /// The data file.
    pub(crate) file: Arc<dyn DiskFile>,
    /// The offset in the file.
    pub(crate) offset: u64,
    /// The length in bytes.
    pub(crate) length: usize,
    permit: ReadPermit,
}

impl FileBytes {
    /// Handles a failure to read the range, which may break the copy or fail its disk.
    pub(crate) fn failed(self, source: std::io::Error) -> StoreError {
        let chunk = Arc::clone(self.permit.chunk());
        drop(self);
        chunk.disk.meter().count_error(&source);
        let error = chunk.read_failed(source);
        tracing::error!(%error, "failed to read a copy's data file");
        error
    }
}

/// A copy's file, reopened read-only, and the data needed to verify it.
#[derive(Debug)]
pub(crate) struct ShortCircuitFile {
    pub(crate) file: File,
    pub(crate) version: ChunkVersion,
    pub(crate) copy_length: u64,
    /// The checksums of all blocks.
    pub(crate) checksums: Vec<u32>,
}

/// What a read takes from its copy under the lock, so that it can access the disk without the lock.
struct Plan {
    replica: ReplicaId,
    version: ChunkVersion,
    copy_length: u64,
    /// The requested range, clamped to the copy.
    requested: Range<u64>,
    /// That range widened to block boundaries, because only whole blocks can be verified.
    aligned: Range<u64>,
    /// The checksums of those blocks.
    checksums: Vec<u32>,
    file: Arc<dyn DiskFile>,
    /// The offset of the copy in the file.
    base: u64,
    /// The file is a container, which holds other copies too.
    packed: bool,
    /// The copy was written within [`HOT_PERIOD`].
    hot: bool,
    /// Whether the read continues where the last one ended.
    sequential: bool,
    /// Blocks writes, after which the bytes would no longer match `checksums`.
    permit: ReadPermit,
}

/// The fields of a [`Plan`] that follow from the copy's length and checksums.
struct Selection {
    requested: Range<u64>,
    aligned: Range<u64>,
    checksums: Vec<u32>,
}

impl Selection {
    fn new(request: &ReadRequest, copy_length: u64, table: &[u32]) -> Self {
        let start = request.offset.min(copy_length);
        let end = (request.offset + request.length).min(copy_length);
        let first_block = start / BLOCK_SIZE;
        let end_block = end.div_ceil(BLOCK_SIZE).max(first_block);
        Self {
            requested: start..end,
            aligned: first_block * BLOCK_SIZE..end.next_multiple_of(BLOCK_SIZE).min(copy_length),
            checksums: table.get(first_block as usize..end_block as usize).unwrap_or_default().to_vec(),
        }
    }
}

impl Chunk {
    /// Reads from a copy. The receiver verifies any data not verified here.
    pub(crate) fn read(
        self: &Arc<Self>,
        now: Duration,
        request: &ReadRequest,
        buffers: &Arc<BufferPool>,
    ) -> Result<ReadResult, StoreError> {
        let replica = self.id();
        request.check_range(replica)?;
        let plan = Plan::new(self, now, request)?;
        if plan.requested.is_empty() {
            return Ok(plan.result(plan.requested.start, vec![], ReadBytes::Nothing));
        }

        let range = plan.reply_range(request);
        // Each way of reading consumes the plan and its permit; otherwise error handling would wait for that permit.
        // The first verifies in memory: for a partial block, on request, for a copy that is being written, and for a
        // file without a descriptor to send from.
        let result =
            if range == ReplyRange::Requested || request.verify || plan.hot || plan.file.fd().is_none() {
                plan.read_and_verify(buffers, range)
            } else if plan.bypasses_cache(now) {
                plan.read_unverified(buffers, IoMode::Direct)
            } else if plan.needs_disk() {
                // A zero-copy reply would leave the read to the sending thread, outside the disk's scheduler.
                plan.read_ahead();
                plan.read_unverified(buffers, IoMode::Buffered)
            } else {
                self.disk.meter().expect_read(&*plan.file, plan.file_offset(), plan.aligned_length());
                self.disk.meter().read_bytes.add(plan.aligned_length());
                plan.read_ahead();
                return Ok(plan.zero_copy());
            };

        result.map_err(|failure| match failure {
            ReadFailure::Io(source) => self.read_failed(source),
            ReadFailure::Mismatch(block) => {
                let why = format!("block {block} does not match its checksum");
                self.handle_error_unlocked(StoreError::Broken { part: replica, why })
            }
        })
    }

    /// Applies `read` to verified, block-aligned data in the page cache. Returns `None` if any is uncached or fails
    /// verification; [`Self::read`] then reads it or reports the error.
    pub(crate) fn read_in_place<T>(
        self: &Arc<Self>,
        now: Duration,
        request: &ReadRequest,
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, StoreError> {
        let plan = Plan::new(self, now, request)?;
        let ReadRequest { offset, length, .. } = *request;
        // A record does not begin at a page boundary, so it cannot be mapped.
        if plan.packed || plan.aligned != (offset..offset + length) {
            return Ok(None);
        }
        let verified = |bytes: &[u8]| {
            checksum::matches(plan.replica, offset, bytes, &plan.checksums).then(|| read(bytes))
        };
        Ok(read_cached(&*plan.file, offset, length as usize, verified).flatten())
    }

    /// Opens the copy for a short-circuit read. A copy that is being written is busy. Returns `None` for a packed
    /// copy, because the descriptor of its container would expose the data of other files.
    pub(crate) fn open_short_circuit(
        self: &Arc<Self>,
        now: Duration,
        oldest: ChunkVersion,
        not_in_doubt: bool,
    ) -> Result<Option<ShortCircuitFile>, StoreError> {
        let everything =
            ReadRequest { oldest, offset: 0, length: CHUNK_SIZE, verify: false, intact: false, not_in_doubt };
        let plan = Plan::new(self, now, &everything)?;
        if plan.packed {
            return Ok(None);
        }
        let fd = match plan.file.fd() {
            Some(fd) if !plan.hot => fd,
            _ => return Err(StoreError::Busy { part: self.id(), why: "being written" }),
        };
        // Reopen the file because the existing descriptor is writable.
        let opened = File::open(format!("/proc/self/fd/{}", fd.as_raw_fd()));
        self.disk.descriptor_passed(now);
        self.disk.meter().expect_read(&*plan.file, 0, plan.copy_length);
        let Plan { version, copy_length, checksums, permit, .. } = plan;
        drop(permit);
        let file = opened.map_err(|source| self.read_failed(source))?;
        Ok(Some(ShortCircuitFile { file, version, copy_length, checksums }))
    }
}

enum ReadFailure {
    Io(std::io::Error),
    Mismatch(u64),
}

/// Whether a read bypasses the page cache.
#[derive(Clone, Copy)]
enum IoMode {
    Direct,
    Buffered,
}

/// The bytes that a reply holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplyRange {
    /// Only the requested ones, which the server must verify, and give new checksums.
    Requested,
    /// The whole blocks around them, with their stored checksums.
    WholeBlocks,
}

impl Plan {
    /// Checks that the copy may serve a request, and keeps it from changing for as long as the plan lives.
    fn new(chunk: &Arc<Chunk>, now: Duration, request: &ReadRequest) -> Result<Self, StoreError> {
        let mut state = chunk.lock_for_read();
        let plan = Self::under_lock(chunk, &mut state, now, request);
        chunk.handle_error(&mut state, plan)
    }

    fn under_lock(
        chunk: &Arc<Chunk>,
        state: &mut State,
        now: Duration,
        request: &ReadRequest,
    ) -> Result<Self, StoreError> {
        let replica = chunk.id();
        let version = state.version;
        chunk.check_present(state)?;
        request.check_version(replica, version)?;
        if request.intact && state.interrupted {
            return Err(StoreError::Interrupted { part: replica, version });
        }
        if request.not_in_doubt && state.in_doubt {
            return Err(StoreError::InDoubt { part: replica });
        }

        chunk.touch(now);
        let (body, selection) = chunk.body(state, |length, table| Selection::new(request, length, table))?;
        let Body { file, base, length: copy_length } = body;
        let Selection { requested, aligned, checksums } = selection;

        // A packed copy is never open, and so counts as neither sequential nor hot.
        let mut sequential = false;
        let mut hot = false;
        if let Some(copy) = &mut state.open {
            sequential = requested.start > 0 && requested.start == copy.read_end;
            hot = copy.dirty && now.saturating_sub(copy.last_write) < HOT_PERIOD;
            copy.read_end = requested.end;
        }

        let packed = state.packed;
        let permit = chunk.permit(state);
        Ok(Self {
            replica,
            version,
            copy_length,
            requested,
            aligned,
            checksums,
            file,
            base,
            packed,
            hot,
            sequential,
            permit,
        })
    }

    fn aligned_length(&self) -> u64 {
        self.aligned.end - self.aligned.start
    }

    /// Returns where the first block begins in the file.
    fn file_offset(&self) -> u64 {
        self.base + self.aligned.start
    }

    /// Chooses whole blocks, unless the read is short or they would add too many bytes.
    fn reply_range(&self, request: &ReadRequest) -> ReplyRange {
        let requested_bytes = self.requested.end - self.requested.start;
        let surplus_bytes = self.aligned_length() - requested_bytes;
        if request.length < ZERO_COPY_MIN || surplus_bytes * REQUESTED_PER_SURPLUS > requested_bytes {
            ReplyRange::Requested
        } else {
            ReplyRange::WholeBlocks
        }
    }

    /// Whether to bypass the page cache: only for uncached data, in maximum-length reads or the last read of a copy.
    /// The copy's `CacheBypass` has the last word, and records the read.
    fn bypasses_cache(&self, now: Duration) -> bool {
        let start = self.aligned.start;
        let length = self.aligned_length();
        let is_long = CacheBypass::applies_to(length, self.replica.is_full_copy())
            || self.aligned.end >= self.copy_length;
        if self.packed || !is_long || self.file.is_cached(start, length) {
            return false;
        }
        let mut state = self.permit.chunk().lock();
        state.open.as_mut().is_some_and(|copy| copy.past_cache.admit(now, start, length))
    }

    fn result(&self, offset: u64, checksums: Vec<u32>, bytes: ReadBytes) -> ReadResult {
        ReadResult { version: self.version, copy_length: self.copy_length, offset, checksums, bytes }
    }

    /// Returns the result for a buffer with all blocks.
    fn whole_blocks(&self, buffer: Buffer) -> ReadResult {
        let length = buffer.len();
        self.result(self.aligned.start, self.checksums.clone(), ReadBytes::Memory { buffer, from: 0, length })
    }

    /// Returns the blocks as a range of the file. It takes over the permit, because the socket will refer to its pages.
    fn zero_copy(self) -> ReadResult {
        let file_offset = self.file_offset();
        let length = self.aligned_length() as usize;
        let Self { version, copy_length, aligned, checksums, file, permit, .. } = self;
        let bytes = ReadBytes::File(FileBytes { file, offset: file_offset, length, permit });
        ReadResult { version, copy_length, offset: aligned.start, checksums, bytes }
    }

    /// Reads whole blocks, which the receiver verifies.
    fn read_unverified(self, buffers: &Arc<BufferPool>, mode: IoMode) -> Result<ReadResult, ReadFailure> {
        let mut buffer = buffers.take(self.aligned_length() as usize);
        let read = match mode {
            IoMode::Direct => self.file.read_bulk_at(&mut buffer, self.file_offset()),
            IoMode::Buffered => self.file.read_exact_at(&mut buffer, self.file_offset()),
        };
        read.map_err(ReadFailure::Io)?;
        Ok(self.whole_blocks(buffer))
    }

    /// Reads and verifies whole blocks, and returns `range` of them.
    fn read_and_verify(
        self,
        buffers: &Arc<BufferPool>,
        range: ReplyRange,
    ) -> Result<ReadResult, ReadFailure> {
        let mut buffer = buffers.take(self.aligned_length() as usize);
        self.file.read_exact_at(&mut buffer, self.file_offset()).map_err(ReadFailure::Io)?;

        // Without this, the new checksums of a partial block would vouch for damaged bytes.
        let mut expected = self.checksums.iter();
        for (block, section) in checksum::sections(self.aligned.start, &buffer) {
            if expected.next() != Some(&checksum::of_section(self.replica, block, section)) {
                return Err(ReadFailure::Mismatch(block.into()));
            }
        }
        if range == ReplyRange::WholeBlocks {
            return Ok(self.whole_blocks(buffer));
        }

        let Range { start, end } = self.requested;
        let from = (start - self.aligned.start) as usize;
        let length = (end - start) as usize;
        let checksums = checksum::of_range(self.replica, start, &buffer[from..from + length]);
        Ok(self.result(start, checksums, ReadBytes::Memory { buffer, from, length }))
    }

    /// Whether the last byte is missing from the page cache, or still on its way there. A read that must not block
    /// shows that on every supported kernel, whereas some lack `cachestat(2)`.
    fn needs_disk(&self) -> bool {
        let Some(fd) = self.file.fd() else { return false };
        let last = self.base + self.aligned.end - 1;
        let read = rustix::io::preadv2(fd, &mut [IoSliceMut::new(&mut [0])], last, ReadWriteFlags::NOWAIT);
        read == Err(Errno::AGAIN)
    }

    /// Asks the kernel to read ahead for a sequential reader. This is only a hint, so errors are ignored.
    fn read_ahead(&self) {
        const READ_AHEAD: Option<NonZeroU64> = NonZeroU64::new(4 << 20);
        if self.sequential
            && let Some(fd) = self.file.fd()
            && let Err(error) =
                rustix::fs::fadvise(fd, self.aligned.end, READ_AHEAD, rustix::fs::Advice::WillNeed)
        {
            tracing::trace!(%error, "failed to start read-ahead");
        }
    }
}
