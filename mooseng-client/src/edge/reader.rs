//! The read path: executes a read plan against the chunkservers, through the read-ahead cache while the file is clean.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::geometry::ChunkExtent;
use smallvec::SmallVec;

use super::copies::{Asking, READ_TIMEOUT};
use super::data_cache::PieceKey;
use super::inode::{Inode, OpenFile};
use crate::client::Client;
use crate::file::ahead::Timing;
use crate::file::buffer::{self, PIECE_SIZE};
use crate::file::{PartRead, PartStep, Plan, ReadStep, Source, Span};
use crate::interrupt::{self, POLL_INTERVAL};
use crate::{ClientError, Result, Unreadable, lock};

/// Data for reads of holes and of ranges beyond the end of a copy.
static ZEROS: [u8; PIECE_SIZE as usize] = [0; PIECE_SIZE as usize];

/// Read-ahead abandons a master or chunkserver that sends nothing for this long.
const READ_AHEAD_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a program waits for a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// A program waits: the read retries for as long as the mount allows.
    Demand,
    /// Read-ahead shares its workers and memory with other files. It never retries, and skips chunks whose servers are down.
    Ahead,
}

impl Client {
    /// Reads up to `length` bytes at `offset`; fewer only at the end of the file.
    pub fn read(self: &Arc<Self>, file: &OpenFile, offset: u64, length: u64) -> Result<Bytes> {
        let inode = &file.inode;
        self.look_again(inode);
        // An interrupted revalidation must not count as a completed one.
        interrupt::check()?;
        let (size, key) = {
            let core = inode.enter(self);
            (core.file.size(), core.file.cache_key())
        };
        if offset >= size || length == 0 {
            return Ok(Bytes::new());
        }
        let length = length.min(size - offset);
        match key {
            Some(key) => self.read_through_cache(file, key, (offset, length), size),
            None => self.read_range(inode, offset, length, Mode::Demand),
        }
    }

    /// Revalidates the file if the masters have reported a change by another client. Without a read lease, later
    /// changes would not be reported, so every read revalidates. While no master replies, the cached state remains in
    /// use.
    ///
    /// Returns `false` if no master replied.
    pub(crate) fn look_again(&self, inode: &Inode) -> bool {
        let changes = self.opens().changes(inode.id);
        let Some(changes) = changes else { return true };
        let answer = self.getattr(inode.id);
        match &answer {
            Ok(_) if self.beliefs.is_leased(inode.id) => self.opens().looked_at(inode.id, changes),
            Ok(_) => {}
            Err(error) => tracing::debug!(inode = %inode.id, %error, "read as it was known"),
        }
        self.opens().gets_pages(inode.id);
        matches!(answer, Ok(_) | Err(ClientError::Refused(_)))
    }

    /// Reads from the read-ahead cache and prefetches further pieces.
    fn read_through_cache(
        self: &Arc<Self>,
        file: &OpenFile,
        content: u64,
        range: (u64, u64),
        size: u64,
    ) -> Result<Bytes> {
        let (inode, (offset, length)) = (&file.inode, range);
        let key = |number| PieceKey { inode: inode.id, state: content, number };
        if self.config.read_ahead_bytes > 0 {
            let timing = Timing { now: self.clock.monotonic(), fetch: self.cache.fetch_time() };
            let ahead = lock(&file.read_ahead).on_read(offset, length, size, timing);
            for number in ahead {
                self.fetch_ahead(inode, key(number), size);
            }
        }
        let (first, last) = (offset / PIECE_SIZE, (offset + length - 1) / PIECE_SIZE);
        let mut parts = SmallVec::new();
        for number in first..=last {
            let start = offset.max(number * PIECE_SIZE);
            let end = (offset + length).min((number + 1) * PIECE_SIZE);
            let cached = self.cache.get(key(number))?.and_then(|piece| {
                let inside = (start - number * PIECE_SIZE) as usize;
                let until = (end - number * PIECE_SIZE) as usize;
                (until <= piece.len()).then(|| piece.slice(inside..until))
            });
            match cached {
                Some(part) => {
                    if end == (number + 1) * PIECE_SIZE || end == size {
                        self.cache.taken(key(number));
                    }
                    parts.push(part);
                }
                None => {
                    let part = self.read_range(inode, start, end - start, Mode::Demand)?;
                    let is_end_of_file = (part.len() as u64) < end - start;
                    parts.push(part);
                    // The file has been truncated meanwhile: later pieces in the cache are obsolete.
                    if is_end_of_file {
                        break;
                    }
                }
            }
        }
        Ok(joined(parts, length))
    }

    fn fetch_ahead(self: &Arc<Self>, inode: &Arc<Inode>, key: PieceKey, size: u64) {
        let Some(loading) = self.cache.claim(key) else { return };
        let (client, inode) = (Arc::clone(self), Arc::clone(inode));
        let start = key.number * PIECE_SIZE;
        let length = PIECE_SIZE.min(size.saturating_sub(start));
        // If the queue is full, the claim is dropped with the job and readers fetch the piece themselves.
        self.fetchers.try_submit(move || {
            if !loading.start() {
                return;
            }
            let begun = client.clock.monotonic();
            let read = client.read_range(&inode, start, length, Mode::Ahead);
            // Data read while the content changed matches no version of it.
            let still = inode.enter(&client).file.cache_key() == Some(key.state);
            if let (Ok(data), true) = (read, still) {
                client.cache.note_fetch(client.clock.monotonic().saturating_sub(begun));
                loading.complete(data);
            }
        });
    }

    /// Reads a range as the file's core plans it; fewer bytes only at the end of the file.
    fn read_range(&self, inode: &Inode, offset: u64, length: u64, mode: Mode) -> Result<Bytes> {
        'plan: loop {
            let plan = self.plan(inode, offset, length, mode)?;
            let mut parts = SmallVec::new();
            for span in &plan.base {
                match span {
                    Span::Zeros(length) => parts.push(zeros(*length)),
                    Span::Here(bytes) => parts.push(bytes.clone()),
                    Span::Copies(extent, source) => {
                        let end = extent.offset + extent.length;
                        let mut at = extent.offset;
                        while at < end {
                            let length = (PIECE_SIZE - at % PIECE_SIZE).min(end - at);
                            let part = ChunkExtent { index: extent.index, offset: at, length };
                            let bytes = match buffer::covers(&plan.over, part.index.start() + at, length) {
                                true => Some(zeros(length)),
                                false => self.read_part(inode, part, source.clone(), mode)?,
                            };
                            let Some(bytes) = bytes else { continue 'plan };
                            parts.push(bytes);
                            at += length;
                        }
                    }
                }
            }
            let base = if plan.base.is_empty() { Bytes::new() } else { joined(parts, plan.length) };
            return Ok(plan.finish(base));
        }
    }

    fn plan(&self, inode: &Inode, offset: u64, length: u64, mode: Mode) -> Result<Plan> {
        if mode == Mode::Ahead {
            return interrupt::within(READ_AHEAD_TIMEOUT, || self.plan(inode, offset, length, Mode::Demand));
        }
        let mut core = inode.enter(self);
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
                    let happened;
                    (core, happened) = self.act(inode, action);
                    happened?;
                }
            }
            interrupt::check()?;
        }
    }

    /// Reads at most 1 MiB of one chunk from any copy that can serve it. Returns `None` if the range has been
    /// truncated, overwritten or stored differently meanwhile, so that the read needs a new plan.
    fn read_part(
        &self,
        inode: &Inode,
        part: ChunkExtent,
        mut source: Source,
        mode: Mode,
    ) -> Result<Option<Bytes>> {
        let (patience, timeout) = match mode {
            Mode::Demand => (self.patience(), READ_TIMEOUT),
            Mode::Ahead => (Duration::ZERO, READ_AHEAD_TIMEOUT),
        };
        let mut read = PartRead::new(part.offset, part.length, self.clock.monotonic(), patience);
        read.join_in(Arc::clone(&self.chunks.buffers));
        let mut asking = Asking::new(&self.chunks, timeout);
        self.chunks.begin(&mut read, &source);
        if mode == Mode::Ahead && self.chunks.pace().is_unavailable(&source) {
            return Err(Unreadable::NoAnswer.into());
        }
        loop {
            let step = read.next(&mut self.chunks.pace(), self.clock.monotonic())?;
            let answer = match step {
                PartStep::Done(bytes) => return Ok(Some(bytes)),
                PartStep::Ask(ask) => asking.ask(&source, ask).map(|answer| (ask.place, answer)),
                PartStep::Listen(wait) => asking.listen(&source, wait),
                PartStep::Again(pause) => {
                    asking = Asking::new(&self.chunks, timeout);
                    let lost = read.lost();
                    inode.enter(self).file.unreadable(part.index, &source, lost, self.clock.monotonic());
                    self.back_off(pause)?;
                    let plan = self.plan(inode, part.index.start() + part.offset, part.length, mode)?;
                    let Some(new) = plan.source_of(part.length) else { return Ok(None) };
                    source = new.clone();
                    self.chunks.begin(&mut read, &source);
                    None
                }
            };
            // Check before recording the result: an interrupted connect is not the server's fault.
            interrupt::check()?;
            if let Some((place, answer)) = answer {
                read.answered(place, answer, &mut self.chunks.pace(), self.clock.monotonic());
            }
        }
    }

    fn back_off(&self, mut left: Duration) -> Result<()> {
        while !left.is_zero() {
            let slice = left.min(POLL_INTERVAL);
            self.clock.sleep(slice);
            left -= slice;
            interrupt::check()?;
        }
        Ok(())
    }
}

fn zeros(length: u64) -> Bytes {
    if length <= PIECE_SIZE {
        Bytes::from_static(&ZEROS[..length as usize])
    } else {
        Bytes::from(vec![0; length as usize])
    }
}

/// Concatenates the buffers; a single buffer is returned without copying.
fn joined(mut parts: SmallVec<[Bytes; 2]>, length: u64) -> Bytes {
    if parts.len() == 1 {
        return parts.swap_remove(0);
    }
    let mut whole = Vec::with_capacity(length as usize);
    for part in parts {
        whole.extend_from_slice(&part);
    }
    whole.into()
}
