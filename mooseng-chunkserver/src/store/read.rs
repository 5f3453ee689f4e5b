//! Reads: what a reply says, and where its bytes are.

use std::fs::File;
use std::num::NonZeroU64;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use mooseng_env::DiskFile;
use mooseng_protocol::checksum;
use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkVersion, Part};

use super::chunk::{Chunk, ReadPermit, State};
use super::error::StoreError;
use crate::mmap::read_cached;
use mooseng_env::disk::{PastCache, READ_MAX};
use mooseng_env::{Buffer, BufferPool};

/// Reads from this length on go out whole blocks at a time, unread by this process.
const ZERO_COPY_MIN: u64 = BLOCK_SIZE;
/// A copy written within this time is read through memory: a slow receiver of a zero-copy read would make its writer
/// wait.
const HOT: Duration = Duration::from_secs(1);

/// What is to be read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadRequest {
    /// A copy must be at least this new; a shard must have exactly this version. 0 accepts any.
    pub(crate) oldest: ChunkVersion,
    /// Where the bytes begin.
    pub(crate) offset: u64,
    /// How many they are, at most [`READ_MAX`].
    pub(crate) length: u64,
    /// To be verified here, whatever the length.
    pub(crate) verify: bool,
    /// Only of a copy that has lost nothing of what was written under its lease.
    pub(crate) intact: bool,
    /// Only of a copy that is not in doubt.
    pub(crate) whole: bool,
}

impl ReadRequest {
    /// Rejects a range that no reply can hold.
    pub(super) fn check_range(&self, part: Part) -> Result<(), StoreError> {
        if self.length > READ_MAX || self.offset > CHUNK_SIZE {
            return Err(StoreError::Invalid { part, what: "the read is too long or beyond the chunk" });
        }
        Ok(())
    }

    /// Rejects a replica whose version does not have the bytes that the reader expects.
    pub(super) fn check_version(&self, part: Part, have: ChunkVersion) -> Result<(), StoreError> {
        let need = self.oldest;
        if have < need {
            return Err(StoreError::Stale { part, have, need });
        }
        if have > need && need.raw() > 0 && !part.is_whole() {
            return Err(StoreError::OtherLayout { part, have, need });
        }
        Ok(())
    }
}

/// The answer to a read.
#[derive(Debug)]
pub(crate) struct ReadAnswer {
    /// The copy's version.
    pub(crate) version: ChunkVersion,
    /// The copy's length in bytes.
    pub(crate) copy_length: u64,
    /// Where in the chunk the bytes begin.
    pub(crate) offset: u64,
    /// The checksums of their sections.
    pub(crate) checksums: Vec<u32>,
    /// The bytes.
    pub(crate) bytes: ReadBytes,
}

/// Where the bytes of an answer are.
#[derive(Debug)]
pub(crate) enum ReadBytes {
    /// Here: this part of the buffer. Verified, unless it is the answer to a long read.
    Memory {
        /// The blocks read.
        buffer: Buffer,
        /// Where the bytes begin in the buffer.
        from: usize,
        /// How many they are.
        length: usize,
    },
    /// In the data file, at the answer's offset. The receiver verifies.
    File(FileBytes),
    /// Nowhere: the read lies beyond the copy's end.
    Nothing,
}

/// Bytes of a data file that will not change as long as this lives: from the decision to send them until the receiver has
/// taken them, since a socket refers to the file's own pages.
#[derive(Debug)]
pub(crate) struct FileBytes {
    /// The data file.
    pub(crate) file: Arc<dyn DiskFile>,
    /// Where the bytes begin.
    pub(crate) offset: u64,
    /// How many they are.
    pub(crate) length: usize,
    permit: ReadPermit,
}

impl FileBytes {
    /// The file did not give them: draws the consequences for the copy or its disk.
    pub(crate) fn failed(self, source: std::io::Error) -> StoreError {
        let chunk = Arc::clone(self.permit.chunk());
        drop(self);
        let error = chunk.read_failed(source);
        tracing::error!(%error, "a copy's file does not give its bytes");
        error
    }
}

/// A copy's file, opened anew to be read only, and what is needed to check its bytes.
#[derive(Debug)]
pub(crate) struct Lent {
    pub(crate) file: File,
    pub(crate) version: ChunkVersion,
    pub(crate) copy_length: u64,
    /// Of all blocks.
    pub(crate) checksums: Vec<u32>,
}

/// What is to be read, decided under the copy's lock.
struct Plan {
    part: Part,
    version: ChunkVersion,
    copy_length: u64,
    /// What was asked for, clamped to the copy.
    asked: (u64, u64),
    /// The same, widened to block borders.
    whole: (u64, u64),
    checksums: Vec<u32>,
    file: Arc<dyn DiskFile>,
    hot: bool,
    /// The reader goes on where the last one ended.
    goes_on: bool,
    permit: ReadPermit,
}

impl Chunk {
    /// Reads from a copy. What is not verified here, the receiver verifies.
    pub(crate) fn read(
        self: &Arc<Self>,
        now: Duration,
        request: &ReadRequest,
        buffers: &Arc<BufferPool>,
    ) -> Result<ReadAnswer, StoreError> {
        let part = self.id();
        request.check_range(part)?;
        let plan = self.plan_read(now, request)?;
        let (from, to) = plan.asked;
        if from >= to {
            return Ok(plan.answer(from, vec![], ReadBytes::Nothing));
        }
        let exact = request.length < ZERO_COPY_MIN;
        // The permit goes with the plan, or what follows from an error would wait for itself.
        let answer = if exact || request.verify || plan.hot || plan.file.fd().is_none() {
            plan.read_and_verify(buffers, exact)
        } else if self.is_read_past_cache(&plan, now) {
            plan.read_past_cache(buffers)
        } else {
            plan.read_ahead();
            return Ok(plan.unread());
        };
        answer.map_err(|reason| match reason {
            ReadFailure::Io(source) => self.read_failed(source),
            ReadFailure::Mismatch(block) => {
                let why = format!("block {block} does not match its checksum");
                self.conclude_unlocked(StoreError::Broken { part, why })
            }
        })
    }

    /// What `read` makes of verified bytes where they lie in the page cache, from a block's border on. `None` if not all of them are there
    /// and right: [`Self::read`] then fetches them, or says what is wrong.
    pub(crate) fn read_in_place<T>(
        self: &Arc<Self>,
        now: Duration,
        request: &ReadRequest,
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, StoreError> {
        let plan = self.plan_read(now, request)?;
        let ReadRequest { offset, length, .. } = *request;
        if plan.whole != (offset, offset + length) {
            return Ok(None);
        }
        let verified =
            |bytes: &[u8]| checksum::matches(plan.part, offset, bytes, &plan.checksums).then(|| read(bytes));
        Ok(read_cached(&*plan.file, offset, length as usize, verified).flatten())
    }

    /// Opens the copy for somebody else on this machine. One that is being written is busy.
    pub(crate) fn lend(
        self: &Arc<Self>,
        now: Duration,
        oldest: ChunkVersion,
        whole: bool,
    ) -> Result<Lent, StoreError> {
        let everything =
            ReadRequest { oldest, offset: 0, length: CHUNK_SIZE, verify: false, intact: false, whole };
        let plan = self.plan_read(now, &everything)?;
        let fd = plan.file.fd().filter(|_| !plan.hot);
        let fd = fd.ok_or(StoreError::Busy { part: self.id(), why: "being written" })?;
        // The descriptor at hand could be written through.
        let opened = File::open(format!("/proc/self/fd/{}", fd.as_raw_fd()));
        let Plan { version, copy_length, checksums, permit, .. } = plan;
        drop(permit);
        let file = opened.map_err(|source| self.read_failed(source))?;
        Ok(Lent { file, version, copy_length, checksums })
    }

    fn plan_read(self: &Arc<Self>, now: Duration, request: &ReadRequest) -> Result<Plan, StoreError> {
        let mut state = self.lock_to_read();
        let plan = self.plan(&mut state, now, request);
        self.conclude(&mut state, plan)
    }

    fn plan(
        self: &Arc<Self>,
        state: &mut State,
        now: Duration,
        request: &ReadRequest,
    ) -> Result<Plan, StoreError> {
        let ReadRequest { offset, length, .. } = *request;
        let part = self.id();
        self.admit_present(state)?;
        request.check_version(part, state.version)?;
        let version = state.version;
        if request.intact && state.interrupted {
            return Err(StoreError::Interrupted { part, version });
        }
        if request.whole && state.in_doubt {
            return Err(StoreError::InDoubt { part });
        }
        let copy = self.opened(state, now)?;
        let from = offset.min(copy.length);
        let to = (offset + length).min(copy.length);
        let first = from / BLOCK_SIZE;
        let whole = (first * BLOCK_SIZE, to.next_multiple_of(BLOCK_SIZE).min(copy.length));
        let last = to.div_ceil(BLOCK_SIZE).max(first);
        let checksums = copy.table.get(first as usize..last as usize).unwrap_or_default().to_vec();
        let goes_on = from == copy.read_end && from > 0;
        copy.read_end = to;
        let hot = copy.dirty && now.saturating_sub(copy.last_write) < HOT;
        let (file, copy_length) = (Arc::clone(&copy.data), copy.length);
        let permit = self.permit(state);
        Ok(Plan {
            part,
            version,
            copy_length,
            asked: (from, to),
            whole,
            checksums,
            file,
            hot,
            goes_on,
            permit,
        })
    }

    /// Whether to read past the kernel's cache: the longest reads there are, and the last one of a copy, of bytes that are not in it.
    fn is_read_past_cache(&self, plan: &Plan, now: Duration) -> bool {
        let (start, end) = plan.whole;
        let length = end - start;
        let is_long = PastCache::is_for(length, plan.part.is_whole()) || end >= plan.copy_length;
        if !is_long || plan.file.is_cached(start, length) {
            return false;
        }
        self.lock().open.as_mut().is_some_and(|copy| copy.past_cache.admit(now, start, length))
    }
}

enum ReadFailure {
    Io(std::io::Error),
    Mismatch(u64),
}

impl Plan {
    fn answer(&self, offset: u64, checksums: Vec<u32>, bytes: ReadBytes) -> ReadAnswer {
        let (version, copy_length) = (self.version, self.copy_length);
        ReadAnswer { version, copy_length, offset, checksums, bytes }
    }

    fn unread(self) -> ReadAnswer {
        let (offset, end) = self.whole;
        let length = (end - offset) as usize;
        ReadAnswer {
            version: self.version,
            copy_length: self.copy_length,
            offset,
            checksums: self.checksums,
            bytes: ReadBytes::File(FileBytes { file: self.file, offset, length, permit: self.permit }),
        }
    }

    /// Reads whole blocks, which the receiver verifies.
    fn read_past_cache(self, buffers: &Arc<BufferPool>) -> Result<ReadAnswer, ReadFailure> {
        let (start, end) = self.whole;
        let mut buffer = buffers.take((end - start) as usize);
        self.file.read_bulk_at(&mut buffer, start).map_err(ReadFailure::Io)?;
        let length = buffer.len();
        Ok(self.answer(start, self.checksums.clone(), ReadBytes::Memory { buffer, from: 0, length }))
    }

    /// Asks the kernel to have the next bytes ready for a reader that goes on. Only a hint: an error changes nothing.
    fn read_ahead(&self) {
        const READ_AHEAD: Option<NonZeroU64> = NonZeroU64::new(4 << 20);
        if self.goes_on
            && let Some(fd) = self.file.fd()
            && let Err(error) =
                rustix::fs::fadvise(fd, self.whole.1, READ_AHEAD, rustix::fs::Advice::WillNeed)
        {
            tracing::trace!(%error, "no read-ahead");
        }
    }

    /// Reads whole blocks, verifies them, and answers with exactly what was asked for (`exact`) or with the blocks.
    fn read_and_verify(self, buffers: &Arc<BufferPool>, exact: bool) -> Result<ReadAnswer, ReadFailure> {
        let (start, end) = self.whole;
        let mut buffer = buffers.take((end - start) as usize);
        self.file.read_exact_at(&mut buffer, start).map_err(ReadFailure::Io)?;
        let mut expected = self.checksums.iter();
        for (block, section) in checksum::sections(start, &buffer) {
            if expected.next() != Some(&checksum::of_section(self.part, block, section)) {
                return Err(ReadFailure::Mismatch(block.into()));
            }
        }
        if !exact {
            let length = buffer.len();
            return Ok(self.answer(
                start,
                self.checksums.clone(),
                ReadBytes::Memory { buffer, from: 0, length },
            ));
        }
        let (asked_from, asked_to) = self.asked;
        let (from, length) = ((asked_from - start) as usize, (asked_to - asked_from) as usize);
        let checksums = checksum::of_range(self.part, asked_from, &buffer[from..from + length]);
        Ok(self.answer(asked_from, checksums, ReadBytes::Memory { buffer, from, length }))
    }
}
