//! Reads copies, returning data in memory or as a file range for zero-copy sending.

use std::fs::File;
use std::io::IoSliceMut;
use std::num::NonZeroU64;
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
/// That is not done if the rest of those blocks would add more than one byte for this many requested ones.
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

/// A read plan, made under the copy's lock.
struct Plan {
    replica: ReplicaId,
    version: ChunkVersion,
    copy_length: u64,
    /// The requested range, clamped to the copy.
    requested: (u64, u64),
    /// That range widened to block boundaries.
    aligned: (u64, u64),
    checksums: Vec<u32>,
    file: Arc<dyn DiskFile>,
    /// The offset of the copy in the file.
    base: u64,
    /// The file is a container, which holds other copies too.
    packed: bool,
    hot: bool,
    /// Whether the read continues where the last one ended.
    sequential: bool,
    permit: ReadPermit,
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
        let plan = self.plan_read(now, request)?;
        let (from, to) = plan.requested;
        if from >= to {
            return Ok(plan.result(from, vec![], ReadBytes::Nothing));
        }
        let surplus = (plan.aligned.1 - plan.aligned.0) - (to - from);
        let exact = request.length < ZERO_COPY_MIN || surplus * REQUESTED_PER_SURPLUS > to - from;
        // These calls consume the plan and its permit; otherwise error handling would wait for that permit.
        let result = if exact || request.verify || plan.hot || plan.file.fd().is_none() {
            plan.read_and_verify(buffers, exact)
        } else if self.is_read_past_cache(&plan, now) {
            plan.read_unverified(buffers, Through::Direct)
        } else if plan.needs_disk() {
            // A zero-copy reply would leave the read to the sending thread, outside the disk's scheduler.
            plan.read_ahead();
            plan.read_unverified(buffers, Through::PageCache)
        } else {
            let (start, end) = plan.aligned;
            self.disk.meter().expect_read(&*plan.file, plan.base + start, end - start);
            self.disk.meter().read_bytes.add(end - start);
            plan.read_ahead();
            return Ok(plan.zero_copy());
        };
        result.map_err(|reason| match reason {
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
        let plan = self.plan_read(now, request)?;
        let ReadRequest { offset, length, .. } = *request;
        // A record does not begin at a page boundary, so it cannot be mapped.
        if plan.packed || plan.aligned != (offset, offset + length) {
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
        let plan = self.plan_read(now, &everything)?;
        if plan.packed {
            return Ok(None);
        }
        let fd = plan.file.fd().filter(|_| !plan.hot);
        let fd = fd.ok_or(StoreError::Busy { part: self.id(), why: "being written" })?;
        // Reopen the file because the existing descriptor is writable.
        let opened = File::open(format!("/proc/self/fd/{}", fd.as_raw_fd()));
        self.disk.descriptor_passed(now);
        self.disk.meter().expect_read(&*plan.file, 0, plan.copy_length);
        let Plan { version, copy_length, checksums, permit, .. } = plan;
        drop(permit);
        let file = opened.map_err(|source| self.read_failed(source))?;
        Ok(Some(ShortCircuitFile { file, version, copy_length, checksums }))
    }

    fn plan_read(self: &Arc<Self>, now: Duration, request: &ReadRequest) -> Result<Plan, StoreError> {
        let mut state = self.lock_for_read();
        let plan = self.plan(&mut state, now, request);
        self.handle_error(&mut state, plan)
    }

    fn plan(
        self: &Arc<Self>,
        state: &mut State,
        now: Duration,
        request: &ReadRequest,
    ) -> Result<Plan, StoreError> {
        let ReadRequest { offset, length, .. } = *request;
        let replica = self.id();
        self.check_present(state)?;
        request.check_version(replica, state.version)?;
        let version = state.version;
        if request.intact && state.interrupted {
            return Err(StoreError::Interrupted { part: replica, version });
        }
        if request.not_in_doubt && state.in_doubt {
            return Err(StoreError::InDoubt { part: replica });
        }
        self.touch(now);
        let select = |copy_length: u64, table: &[u32]| {
            let from = offset.min(copy_length);
            let to = (offset + length).min(copy_length);
            let first = from / BLOCK_SIZE;
            let aligned = (first * BLOCK_SIZE, to.next_multiple_of(BLOCK_SIZE).min(copy_length));
            let last = to.div_ceil(BLOCK_SIZE).max(first);
            ((from, to), aligned, table.get(first as usize..last as usize).unwrap_or_default().to_vec())
        };
        let (Body { file, base, length: copy_length }, ((from, to), aligned, checksums)) =
            self.body(state, select)?;
        let (sequential, hot) = state.open.as_mut().map_or((false, false), |copy| {
            let sequential = std::mem::replace(&mut copy.read_end, to) == from && from > 0;
            (sequential, copy.dirty && now.saturating_sub(copy.last_write) < HOT_PERIOD)
        });
        let permit = self.permit(state);
        Ok(Plan {
            replica,
            version,
            copy_length,
            requested: (from, to),
            aligned,
            checksums,
            file,
            base,
            packed: state.packed,
            hot,
            sequential,
            permit,
        })
    }

    /// Whether to bypass the page cache: only for uncached data, in maximum-length reads or the last read of a copy.
    fn is_read_past_cache(&self, plan: &Plan, now: Duration) -> bool {
        let (start, end) = plan.aligned;
        let length = end - start;
        let is_long = CacheBypass::applies_to(length, plan.replica.is_full_copy()) || end >= plan.copy_length;
        if plan.packed || !is_long || plan.file.is_cached(start, length) {
            return false;
        }
        self.lock().open.as_mut().is_some_and(|copy| copy.past_cache.admit(now, start, length))
    }
}

enum ReadFailure {
    Io(std::io::Error),
    Mismatch(u64),
}

/// The way from the disk to a buffer.
#[derive(Clone, Copy)]
enum Through {
    Direct,
    PageCache,
}

impl Plan {
    fn result(&self, offset: u64, checksums: Vec<u32>, bytes: ReadBytes) -> ReadResult {
        let version = self.version;
        let copy_length = self.copy_length;
        ReadResult { version, copy_length, offset, checksums, bytes }
    }

    fn zero_copy(self) -> ReadResult {
        let (offset, end) = self.aligned;
        let length = (end - offset) as usize;
        ReadResult {
            version: self.version,
            copy_length: self.copy_length,
            offset,
            checksums: self.checksums,
            bytes: ReadBytes::File(FileBytes {
                file: self.file,
                offset: self.base + offset,
                length,
                permit: self.permit,
            }),
        }
    }

    /// Reads whole blocks, which the receiver verifies.
    fn read_unverified(self, buffers: &Arc<BufferPool>, through: Through) -> Result<ReadResult, ReadFailure> {
        let (start, end) = self.aligned;
        let mut buffer = buffers.take((end - start) as usize);
        let read = match through {
            Through::Direct => self.file.read_bulk_at(&mut buffer, self.base + start),
            Through::PageCache => self.file.read_exact_at(&mut buffer, self.base + start),
        };
        read.map_err(ReadFailure::Io)?;
        let length = buffer.len();
        Ok(self.result(start, self.checksums.clone(), ReadBytes::Memory { buffer, from: 0, length }))
    }

    /// Whether the last byte is missing from the page cache, or still on its way there. Unlike `cachestat(2)`, every
    /// supported kernel can tell that.
    fn needs_disk(&self) -> bool {
        let Some(fd) = self.file.fd() else { return false };
        let last = self.base + self.aligned.1 - 1;
        let read = rustix::io::preadv2(fd, &mut [IoSliceMut::new(&mut [0])], last, ReadWriteFlags::NOWAIT);
        read == Err(Errno::AGAIN)
    }

    /// Asks the kernel to read ahead for a sequential reader. This is only a hint, so errors are ignored.
    fn read_ahead(&self) {
        const READ_AHEAD: Option<NonZeroU64> = NonZeroU64::new(4 << 20);
        if self.sequential
            && let Some(fd) = self.file.fd()
            && let Err(error) =
                rustix::fs::fadvise(fd, self.aligned.1, READ_AHEAD, rustix::fs::Advice::WillNeed)
        {
            tracing::trace!(%error, "failed to start read-ahead");
        }
    }

    /// Reads and verifies whole blocks. Returns the requested range if `exact`, otherwise the blocks.
    fn read_and_verify(self, buffers: &Arc<BufferPool>, exact: bool) -> Result<ReadResult, ReadFailure> {
        let (start, end) = self.aligned;
        let mut buffer = buffers.take((end - start) as usize);
        self.file.read_exact_at(&mut buffer, self.base + start).map_err(ReadFailure::Io)?;
        let mut expected = self.checksums.iter();
        for (block, section) in checksum::sections(start, &buffer) {
            if expected.next() != Some(&checksum::of_section(self.replica, block, section)) {
                return Err(ReadFailure::Mismatch(block.into()));
            }
        }
        if !exact {
            let length = buffer.len();
            return Ok(self.result(
                start,
                self.checksums.clone(),
                ReadBytes::Memory { buffer, from: 0, length },
            ));
        }
        let (range_start, range_end) = self.requested;
        let from = (range_start - start) as usize;
        let length = (range_end - range_start) as usize;
        let checksums = checksum::of_range(self.replica, range_start, &buffer[from..from + length]);
        Ok(self.result(range_start, checksums, ReadBytes::Memory { buffer, from, length }))
    }
}
