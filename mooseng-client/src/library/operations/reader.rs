//! The read path: executes a read plan against the chunkservers, through the read-ahead cache for committed data.

mod groups;
mod seek;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::{Clock, Condvar};
use mooseng_types::geometry::ChunkExtent;
use mooseng_types::{ChunkId, ChunkIndex, FsError, snapshot};
use smallvec::SmallVec;

use super::attr_reader::AttrReader;
use super::base::Base;
use super::executor::Executor;
use super::inode::{Inode, OpenFile};
use super::inode_table::InodeTable;
use crate::common::config::ClientConfig;
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::pure::cache::neighbours::SMALL_BYTES;
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::file::read::ahead::{Position, Timing};
use crate::pure::file::read::gather::gathered;
use crate::pure::file::{Plan, RangeRead, RangeStep, ReadStep, Source, Span, piece};
use crate::runtime::chunkserver::ChunkClient;
use crate::runtime::chunkserver::read::{PendingReads, READ_TIMEOUT};
use crate::runtime::data_cache::{DataCache, Loading, PieceKey, RESIDENT_BYTES, Refusal};
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::transfers::Transfers;
use crate::runtime::workers::Lane;
use crate::{ClientError, Result, Unreadable};

/// Data for reads of holes and of ranges beyond the end of a copy.
static ZEROS: [u8; PIECE_SIZE as usize] = [0; PIECE_SIZE as usize];

/// Read-ahead abandons a master or chunkserver that sends nothing for this long.
const READ_AHEAD_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before each search, in which the masters look for an unreadable chunk in a mirror or member. They need a
/// moment to learn that the chunk which they last found has moved or changed.
const SEARCH_PAUSES: [Duration; 3] = [Duration::ZERO, Duration::from_millis(500), Duration::from_secs(3)];

/// Whether a program waits for a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// A program waits: the read retries for as long as the mount allows.
    Demand,
    /// Read-ahead shares its workers and memory with other files. It never retries, and skips chunks whose servers are
    /// down.
    Ahead,
}

/// Reads file data, and finds its holes.
#[derive(Debug)]
pub(crate) struct Reader {
    cache: Arc<DataCache>,
    group_fetched: Condvar,
    config: Arc<ClientConfig>,
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    chunks: Arc<ChunkClient>,
    meta_cache: Arc<SharedCache>,
    fetchers: Arc<Transfers>,
    inodes: Arc<InodeTable>,
    pub(super) attrs: Arc<AttrReader>,
    executor: Arc<Executor>,
}

impl Reader {
    pub(super) fn new(base: &Base<'_>, attrs: &Arc<AttrReader>, executor: &Arc<Executor>) -> Arc<Self> {
        Arc::new(Self {
            cache: Arc::clone(&base.shared.cache),
            group_fetched: Condvar::default(),
            config: Arc::clone(&base.services.config),
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            chunks: Arc::clone(&base.services.chunks),
            meta_cache: Arc::clone(&base.services.meta_cache),
            fetchers: Arc::clone(&base.services.queues.fetchers),
            inodes: Arc::clone(&base.inodes),
            attrs: Arc::clone(attrs),
            executor: Arc::clone(executor),
        })
    }

    /// Implements [`Client::read`](crate::Client::read).
    pub(crate) fn read(self: &Arc<Self>, file: &OpenFile, offset: u64, length: u64) -> Result<Bytes> {
        let inode = &file.inode;
        inode.was_read.store(true, Ordering::Relaxed);
        // If the revalidation gets no reply, the read uses the cached state. It fails only for a removed snapshot
        // (`Stale`) or a lost length (`Io`), which must not pass for the end of the file.
        if let Err(error @ ClientError::Refused(FsError::Stale | FsError::Io)) =
            self.attrs.past_own_change(inode.id, || self.attrs.try_revalidate(inode))
        {
            return Err(error);
        }
        // An interrupted revalidation must not count as a completed one.
        self.masters.check_wait()?;

        let mut core = inode.lock();
        if let Some(pages) = core.file.page_version() {
            pages.unused = 0;
        }
        let size = core.file.size();
        let (content_key, cacheable_length) = core.file.cacheable();
        let is_small_and_clean =
            size <= SMALL_BYTES && core.is_evictable() && self.config.read_ahead_bytes > 0;
        let small_file = if is_small_and_clean { core.visible() } else { None };
        drop(core);

        if offset >= size || length == 0 {
            return Ok(Bytes::new());
        }
        let length = length.min(size - offset);
        let range = offset..offset + length;
        if let Some(attr) = small_file
            && let Some(data) = self.read_grouped(&attr, range.clone())
        {
            return Ok(data);
        }
        // The cache holds only committed data, so a read of dirty data through it would miss local writes.
        if range.end <= cacheable_length {
            self.read_through_cache(file, content_key, range, cacheable_length)
        } else {
            self.read_range(inode, offset, length, Mode::Demand)
        }
    }

    /// Reads from the read-ahead cache and prefetches further pieces. `content_key` changes with the file's content, so
    /// no piece of an earlier content is found.
    fn read_through_cache(
        self: &Arc<Self>,
        file: &OpenFile,
        content_key: u64,
        range: Range<u64>,
        size: u64,
    ) -> Result<Bytes> {
        let inode = &file.inode;
        let now = self.clock.monotonic();
        self.read_ahead(file, content_key, range.clone(), size, now);

        let mut buffers = SmallVec::new();
        for number in range.start / PIECE_SIZE..=(range.end - 1) / PIECE_SIZE {
            let start = range.start.max(number * PIECE_SIZE);
            let end = range.end.min((number + 1) * PIECE_SIZE);
            let key = PieceKey { inode: inode.id, state: content_key, number };
            if let Some(cached) = self.cache.read(key, start..end, now)? {
                buffers.push(cached);
                continue;
            }

            let bytes = self.read_range(inode, start, end - start, Mode::Demand)?;
            let is_end_of_file = (bytes.len() as u64) < end - start;
            buffers.push(bytes);
            // The file has been truncated meanwhile: later pieces in the cache are obsolete.
            if is_end_of_file {
                break;
            }
        }
        Ok(joined(buffers, range.end - range.start))
    }

    /// Starts the fetches that a read calls for.
    fn read_ahead(
        self: &Arc<Self>,
        file: &OpenFile,
        content_key: u64,
        read: Range<u64>,
        size: u64,
        now: Duration,
    ) {
        let inode = &file.inode;
        let cache_bytes = self.config.read_ahead_bytes.min(RESIDENT_BYTES) as u64;
        let mut ahead = inode.read_ahead.lock();
        let lacks_page_cache = file.lacks_cache.load(Ordering::Relaxed);
        // If the kernel does not cache a handle's reads, the client keeps the pieces of a file that fits its cache
        // well.
        let keeps_pieces = lacks_page_cache && size <= cache_bytes / 2;
        let reads_whole_file = read == (0..size) && size <= PIECE_SIZE;
        if cache_bytes == 0 || !ahead.changes_rarely(content_key, now) || (reads_whole_file && !keeps_pieces)
        {
            return;
        }

        // Returns `false` if the cache is full.
        let fetch = |range: Range<u64>, stream: Option<&Position>| {
            let key = PieceKey { inode: inode.id, state: content_key, number: range.start / PIECE_SIZE };
            let stream = if keeps_pieces { None } else { stream };
            match self.cache.claim(key, range.clone(), stream, now) {
                Ok(loading) => {
                    self.prefetch(inode, loading, content_key, range);
                    true
                }
                Err(refusal) => refusal != Refusal::Full,
            }
        };
        // The read's own piece is cached too if it is likely to be read again: the file's pieces are kept, the kernel
        // is repeating a failed read-ahead page by page, or a handle without the page cache has returned to the piece.
        if keeps_pieces || ahead.is_retry(&read) || (lacks_page_cache && ahead.is_repeated(&read)) {
            let start = read.start - read.start % PIECE_SIZE;
            fetch(start..size.min(start + PIECE_SIZE), None);
        }

        let span_bytes = self.fetchers.span_bytes() as u64;
        let timing = Timing { now, fetch: self.fetchers.latency(), span_bytes };
        ahead.on_read(read, size, timing, |range, stream| fetch(range, Some(stream)));
    }

    /// Shrinks an idle window, and frees its pieces. To be called about once a second.
    pub(super) fn tick(&self, now: Duration) {
        self.fetchers.tick(now);
        self.cache.trim(now);
    }

    /// Has a worker read a piece into the cache.
    fn prefetch(self: &Arc<Self>, inode: &Arc<Inode>, loading: Loading, content_key: u64, range: Range<u64>) {
        let this = Arc::clone(self);
        let inode = Arc::clone(inode);
        let lane = Lane::Fetch(inode.id, ChunkIndex::of_offset(range.start));
        // If the queue is full, the claim is dropped with the job and readers fetch the piece themselves.
        self.fetchers.workers.submit_in(lane, move || {
            if !loading.start() {
                return;
            }
            let begun = this.clock.monotonic();
            let read = this.read_range(&inode, range.start, range.end - range.start, Mode::Ahead);
            // Data read while the content changed matches no version of it.
            let (current_key, _) = inode.lock().file.cacheable();
            if let Ok(data) = read
                && current_key == content_key
            {
                this.fetchers.completed(data.len(), begun, this.clock.monotonic());
                loading.complete(data);
            }
        });
    }

    /// Reads a range without read-ahead.
    pub(super) fn read_uncached(&self, inode: &Inode, offset: u64, length: u64) -> Result<Bytes> {
        self.read_range(inode, offset, length, Mode::Demand)
    }

    /// Finds where a range is stored.
    pub(super) fn plan_read(&self, inode: &Inode, offset: u64, length: u64) -> Result<Plan> {
        self.plan(inode, offset, length, Mode::Demand)
    }

    /// Reads a range as the file's core plans it; fewer bytes only at the end of the file.
    fn read_range(&self, inode: &Inode, offset: u64, length: u64, mode: Mode) -> Result<Bytes> {
        let mut plan = self.plan(inode, offset, length, mode)?;
        // A plan with many spans, as patches cause, is first tried with fewer and larger requests.
        if plan.base.len() > 2 {
            match self.read_gathered(inode, &plan, mode) {
                Ok(Some(bytes)) => return Ok(bytes),
                // A failure may concern only bytes that a patch hides, so any further attempt reads exactly what it needs.
                Ok(None) | Err(ClientError::Unreadable(Unreadable::NoWholeCopy)) => {}
                Err(error) => return Err(error),
            }
            plan = self.plan(inode, offset, length, mode)?;
        }

        let search_pauses: &[Duration] = if mode == Mode::Demand { &SEARCH_PAUSES } else { &[] };
        let mut search_pauses = search_pauses.iter().copied();
        loop {
            let read = |range, source: &Source, _: &[Span]| {
                self.read_or_search(inode, range, source, mode, &mut search_pauses)
            };
            if let Some(bytes) = assemble(&plan, read)? {
                return Ok(bytes);
            }
            // The range was truncated, overwritten or stored differently meanwhile.
            plan = self.plan(inode, offset, length, mode)?;
        }
    }

    /// Executes a plan with one request for the neighbouring spans of each chunk. Returns `None` if it is outdated.
    fn read_gathered(&self, inode: &Inode, plan: &Plan, mode: Mode) -> Result<Option<Bytes>> {
        let mut fetched: BTreeMap<(ChunkIndex, ChunkId), (u64, Bytes)> = BTreeMap::new();
        assemble(plan, |range, source, later| {
            let key = (range.index, source.chunk.chunk);
            let end = range.offset + range.length;
            if fetched.get(&key).is_none_or(|(from, bytes)| from + (bytes.len() as u64) < end) {
                let wanted = gathered(range, source, later);
                let Some(bytes) = self.read_from_copies(inode, wanted, &mut source.clone(), mode)? else {
                    return Ok(None);
                };
                fetched.insert(key, (range.offset, bytes));
            }
            let (from, bytes) = &fetched[&key];
            Ok(Some(bytes.slice((range.offset - from) as usize..(end - from) as usize)))
        })
    }

    /// Plans a read. The file's core first has the chunks located, unless their locations are cached.
    fn plan(&self, inode: &Inode, offset: u64, length: u64, mode: Mode) -> Result<Plan> {
        if mode == Mode::Ahead {
            return interrupt::within(READ_AHEAD_TIMEOUT, || self.plan(inode, offset, length, Mode::Demand));
        }
        let mut core = inode.lock();
        loop {
            let now = self.clock.monotonic();
            match core.file.read(offset, length, now) {
                ReadStep::Ready(plan) => return Ok(plan),
                ReadStep::Wait(until) => {
                    let wait = until.map_or(POLL_INTERVAL, |until| until.saturating_sub(now));
                    core.wait(wait.min(POLL_INTERVAL));
                }
                // The core has already issued the action, so it runs even after an interrupt.
                ReadStep::Do(action) => {
                    drop(core);
                    let outcome;
                    (core, outcome) = self.executor.run_action(inode, action);
                    outcome?;
                }
            }
            self.masters.check_wait()?;
        }
    }

    /// Like [`Self::read_from_copies`]. If the data is lost there, the masters may find it in a mirror or member.
    fn read_or_search(
        &self,
        inode: &Inode,
        range: ChunkExtent,
        source: &Source,
        mode: Mode,
        pauses: &mut impl Iterator<Item = Duration>,
    ) -> Result<Option<Bytes>> {
        let source = &mut source.clone();
        let result = self.read_from_copies(inode, range, source, mode);
        let Err(ClientError::Unreadable(Unreadable::NoWholeCopy)) = result else { return result };
        let Some(pause) = pauses.next() else { return result };
        self.back_off(pause)?;
        let found = match self.masters.files().locate_unreadable(inode.id, range.index) {
            // Here `LeaseHeld` means that the search was still in progress at the mount's time limit.
            Err(error) if error.is(FsError::LeaseHeld) => return result,
            found => found?,
        };
        let failed = source.chunk.chunk;
        // The search has found nothing new: the chunk that failed is the file's own, and the masters name no other.
        if failed.cell() == inode.id.cell() && found.is_none_or(|chunk| chunk.includes(failed)) {
            return result;
        }
        inode.lock().file.unreadable(range.index, source, None, self.clock.monotonic());
        Ok(None)
    }

    /// Reads at most 1 MiB of one chunk from any copy that can serve it. Returns `None` if the range has been
    /// truncated, overwritten or stored differently meanwhile, so that the read needs a new plan. If the chunk moves,
    /// `source` is updated to its new location.
    fn read_from_copies(
        &self,
        inode: &Inode,
        range: ChunkExtent,
        source: &mut Source,
        mode: Mode,
    ) -> Result<Option<Bytes>> {
        let (time_limit, timeout) = match mode {
            Mode::Demand => (self.masters.time_limit(), READ_TIMEOUT),
            Mode::Ahead => (Duration::ZERO, READ_AHEAD_TIMEOUT),
        };
        let mut read = RangeRead::new(range.offset, range.length, self.clock.monotonic(), time_limit);
        read.set_pool(Arc::clone(&self.chunks.buffers));
        let mut reads = PendingReads::new(&self.chunks, timeout);
        let mut may_be_newer = false;
        self.chunks.begin(&mut read, source);
        if mode == Mode::Ahead && self.chunks.hedging().is_unavailable(source) {
            return Err(Unreadable::NoAnswer.into());
        }
        loop {
            // `read` chooses the copies and decides when to hedge; `reads` holds the connections.
            let step = read.next(&mut self.chunks.hedging(), self.clock.monotonic())?;
            let reply = match step {
                RangeStep::Done(bytes) => {
                    // If the snapshot was removed meanwhile, its chunk may have been written, and this is not its data.
                    if (may_be_newer || reads.may_be_newer) && snapshot::is_in_range(inode.id) {
                        self.attrs.confirm_snapshot(inode.id)?;
                    }
                    return Ok(Some(bytes));
                }
                RangeStep::Ask(request) => reads.request(source, request).map(|reply| (request.place, reply)),
                RangeStep::Listen(wait) => reads.wait_for_reply(source, wait),
                RangeStep::Again(pause) => {
                    // Late replies of the old round must not pass for those of the new one.
                    may_be_newer |= reads.may_be_newer;
                    reads = PendingReads::new(&self.chunks, timeout);

                    // The chunk may have moved, so it is located again.
                    let lost = read.lost();
                    inode.lock().file.unreadable(range.index, source, lost, self.clock.monotonic());
                    self.back_off(pause)?;
                    let plan = self.plan(inode, range.index.start() + range.offset, range.length, mode)?;
                    let Some(new) = plan.source_of(range.length) else { return Ok(None) };
                    source.clone_from(new);
                    self.chunks.begin(&mut read, source);
                    None
                }
            };
            // Check before recording the result: an interrupted connect is not the server's fault.
            self.masters.check_wait()?;
            if let Some((position, reply)) = reply {
                read.on_reply(position, reply, &mut self.chunks.hedging(), self.clock.monotonic());
            }
        }
    }

    fn back_off(&self, mut left: Duration) -> Result<()> {
        while !left.is_zero() {
            let slice = left.min(POLL_INTERVAL);
            self.clock.sleep(slice);
            left -= slice;
            self.masters.check_wait()?;
        }
        Ok(())
    }
}

/// Executes a plan. `read` gets each range of at most a piece, its source and the later spans. It returns `None` if the
/// read needs a new plan.
fn assemble(
    plan: &Plan,
    mut read: impl FnMut(ChunkExtent, &Source, &[Span]) -> Result<Option<Bytes>>,
) -> Result<Option<Bytes>> {
    let mut buffers = SmallVec::new();
    for (number, span) in plan.base.iter().enumerate() {
        match span {
            Span::Zeros(length) => buffers.push(zeros(*length)),
            Span::Here(bytes) => buffers.push(bytes.clone()),
            Span::Copies(extent, source) => {
                let end = extent.offset + extent.length;
                let mut at = extent.offset;
                while at < end {
                    let length = (PIECE_SIZE - at % PIECE_SIZE).min(end - at);
                    let range = ChunkExtent { index: extent.index, offset: at, length };
                    // Dirty data replaces these bytes anyway, so no server is asked for them.
                    let is_overwritten = piece::covers(&plan.over, range.index.start() + at, length);
                    let bytes = if is_overwritten {
                        Some(zeros(length))
                    } else {
                        read(range, source, &plan.base[number + 1..])?
                    };
                    let Some(bytes) = bytes else { return Ok(None) };
                    buffers.push(bytes);
                    at += length;
                }
            }
        }
    }
    let base = if plan.base.is_empty() { Bytes::new() } else { joined(buffers, plan.length) };
    Ok(Some(plan.finish(base)))
}

fn zeros(length: u64) -> Bytes {
    if length <= PIECE_SIZE {
        Bytes::from_static(&ZEROS[..length as usize])
    } else {
        Bytes::from(vec![0; length as usize])
    }
}

/// Concatenates the buffers; a single buffer is returned without copying.
fn joined(mut buffers: SmallVec<Bytes, 2>, length: u64) -> Bytes {
    if buffers.len() == 1 {
        return buffers.swap_remove(0);
    }
    let mut out = Vec::with_capacity(length as usize);
    for buffer in buffers {
        out.extend_from_slice(&buffer);
    }
    out.into()
}
