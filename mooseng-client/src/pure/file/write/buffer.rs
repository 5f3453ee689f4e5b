//! The write buffer: data written to one file that no chunkserver has acknowledged yet. Pure.
//!
//! Writes are merged into extents that never cross a 1 MiB boundary ([`PIECE_SIZE`]; chunks end at such boundaries
//! too), so each extent is one chunkserver request. An extent being sent is "in flight". Data written over it meanwhile
//! forms a separate extent that waits for the earlier one to be acknowledged, so overlapping writes apply in order. An
//! extent whose write failed stays in flight and is resent before any extent that overlaps it.
//!
//! The file is long because the operations that keep this order stand together with the check of it.

mod copies;
mod growing;
mod holes;
mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use mooseng_env::BufferPool;
use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{ChunkIndex, invariant};
use smallvec::SmallVec;

use self::growing::Growing;
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::file::piece::Piece;

/// From this length on an extent is expected to grow to a full piece.
const GROWING: usize = 128 << 10;
/// A buffer with more extents is not validated, because its flush would take quadratic time.
const VALIDATED_MAX: usize = 256;

/// The unacknowledged data of one file.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    dirty: BTreeMap<u64, Dirty>,
    in_flight: BTreeMap<u64, InFlight>,
    /// The offsets of whole pieces that chunkservers are copying.
    copies: BTreeSet<u64>,
    bytes: usize,
    /// The number of the last write. Writes are numbered from 1, so that a flush can tell which ones precede it.
    writes: u64,
    /// Incremented when the buffer is cleared, so that pieces then in flight are ignored.
    epoch: u64,
    /// The pool for full pieces; without one, memory is allocated.
    pool: Option<Arc<BufferPool>>,
}

#[derive(Debug)]
struct Dirty {
    data: Growing,
    /// Number of the oldest write in it.
    since: u64,
    /// Contains appended data, which must not be written after the lease is lost.
    appended: bool,
}

#[derive(Debug)]
struct InFlight {
    data: Bytes,
    since: u64,
    appended: bool,
    /// A request with this extent is in progress.
    sending: bool,
    is_hole: bool,
}

/// Which extents to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Take {
    /// Only extents that cannot grow further.
    Full,
    /// All extents that hold a write up to this number.
    UpTo(u64),
    /// Like `UpTo`, to free buffer space. Extents that may still grow are skipped where they cannot be written twice.
    ForSpace(u64),
    /// Like `UpTo`, for one chunk.
    OfChunk(ChunkIndex, u64),
    /// Like `UpTo`, for all chunks up to this one.
    Through(ChunkIndex, u64),
}

impl Take {
    fn allows(self, at: u64, extent: &Dirty) -> bool {
        match self {
            Self::Full => extent.data.len() as u64 == PIECE_SIZE,
            Self::UpTo(write) | Self::ForSpace(write) => extent.since <= write,
            Self::OfChunk(index, write) => extent.since <= write && ChunkIndex::of_offset(at) == Some(index),
            Self::Through(last, write) => extent.since <= write && ChunkIndex::of_offset(at) <= Some(last),
        }
    }

    /// Whether more data may follow in the same piece.
    pub(crate) fn continues(self) -> bool {
        matches!(self, Self::Full | Self::ForSpace(_))
    }

    /// Whether an extent that was in flight before may be resent.
    fn allows_again(self, at: u64, extent: &InFlight) -> bool {
        !extent.sending
            && match self {
                Self::Full => true,
                Self::UpTo(write) | Self::ForSpace(write) => extent.since <= write,
                Self::OfChunk(index, write) => {
                    extent.since <= write && ChunkIndex::of_offset(at) == Some(index)
                }
                Self::Through(last, write) => {
                    extent.since <= write && ChunkIndex::of_offset(at) <= Some(last)
                }
            }
    }
}

impl WriteBuffer {
    /// Sets the pool for full pieces.
    pub(crate) fn set_buffer_pool(&mut self, pool: Arc<BufferPool>) {
        self.pool = Some(pool);
    }

    /// Buffers a write; `appended` marks an append. Returns whether an extent has become full.
    pub(crate) fn write(&mut self, offset: u64, data: &[u8], appended: bool) -> bool {
        self.writes += 1;
        let mut full = false;
        let mut at = offset;
        let mut rest = data;
        while !rest.is_empty() {
            let space = usize::try_from(PIECE_SIZE - at % PIECE_SIZE).unwrap_or(usize::MAX);
            let (slice, tail) = rest.split_at(space.min(rest.len()));
            full |= self.write_within_piece(at, slice, appended);
            at += slice.len() as u64;
            rest = tail;
        }
        full
    }

    /// Returns the ranges of all extents but holes, in no order.
    pub(crate) fn data(&self) -> impl Iterator<Item = Range<u64>> {
        let sent = self.in_flight.iter().filter(|(_, extent)| !extent.is_hole);
        let sent = sent.map(|(at, extent)| *at..at + extent.data.len() as u64);
        sent.chain(self.dirty.iter().map(|(at, extent)| *at..at + extent.data.len() as u64))
    }

    /// Whether a request with some extent is in progress.
    pub(crate) fn has_request(&self) -> bool {
        self.in_flight.values().any(|extent| extent.sending)
    }

    /// Bytes held.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of the last write.
    pub(crate) fn last_write(&self) -> u64 {
        self.writes
    }

    /// Whether all writes up to number `write` are acknowledged.
    pub(crate) fn is_clean_up_to(&self, write: u64) -> bool {
        self.dirty.values().all(|extent| extent.since > write)
            && self.in_flight.values().all(|extent| extent.since > write)
    }

    /// Like `is_clean_up_to`, for the chunks up to `last`.
    pub(crate) fn is_clean_through(&self, last: ChunkIndex, write: u64) -> bool {
        let end = last.start() + mooseng_types::CHUNK_SIZE;
        self.dirty.range(..end).all(|(_, extent)| extent.since > write)
            && self.in_flight.range(..end).all(|(_, extent)| extent.since > write)
    }

    /// Whether all writes are acknowledged.
    pub(crate) fn is_empty(&self) -> bool {
        self.dirty.is_empty() && self.in_flight.is_empty()
    }

    /// Whether anything is in flight.
    pub(crate) fn is_sending(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// The end of the last unsent extent; 0 if there is none.
    pub(crate) fn dirty_end(&self) -> u64 {
        self.dirty.last_key_value().map_or(0, |(start, extent)| start + extent.data.len() as u64)
    }

    /// The end of the last extent, unsent or in flight; 0 if there is none.
    pub(crate) fn end(&self) -> u64 {
        let in_flight = self.in_flight.last_key_value();
        self.dirty_end().max(in_flight.map_or(0, |(start, extent)| start + extent.data.len() as u64))
    }

    /// Returns the first unacknowledged offset from `offset` on.
    pub(crate) fn first_byte_from(&self, offset: u64) -> Option<u64> {
        let from = offset - offset % PIECE_SIZE;
        let unsent = self.dirty.range(from..).find(|(at, extent)| **at + extent.data.len() as u64 > offset);
        let sent = self.in_flight.range(from..).find(|(at, extent)| **at + extent.data.len() as u64 > offset);
        let starts = [unsent.map(|(at, _)| *at), sent.map(|(at, _)| *at)];
        Some(starts.into_iter().flatten().min()?.max(offset))
    }

    /// Returns the number of unsent extents.
    pub(crate) fn extents(&self) -> usize {
        self.dirty.len()
    }

    /// Returns, in order, the chunks of extents that `which` allows and that are not being sent.
    pub(crate) fn waiting_chunks(&self, which: Take) -> Vec<ChunkIndex> {
        let to_resend = self.in_flight.iter().filter(|(at, extent)| which.allows_again(**at, extent));
        let mut chunks: Vec<ChunkIndex> =
            to_resend.filter_map(|(at, _)| ChunkIndex::of_offset(*at)).collect();
        let is_waiting = |(at, extent): &(&u64, &Dirty)| {
            which.allows(**at, extent) && !self.is_in_flight(**at, extent.data.len())
        };
        // One extent of each chunk is enough; looking at all would make a flush quadratic.
        let mut from = 0;
        while let Some((at, _)) = self.dirty.range(from..).find(is_waiting) {
            chunks.extend(ChunkIndex::of_offset(*at));
            from = (at + 1).next_multiple_of(mooseng_types::CHUNK_SIZE);
        }
        chunks.sort_unstable();
        chunks.dedup();
        chunks
    }

    /// Takes the first extent that `which` and `usable` allow and that overlaps none in flight, and marks it in flight.
    /// `usable` receives its offset, its length and whether it was in flight before.
    pub(crate) fn take(&mut self, which: Take, usable: impl Fn(u64, usize, bool) -> bool) -> Option<Piece> {
        self.take_within(0..u64::MAX, which, usable)
    }

    /// Like [`Self::take`], for the extents that begin in `range`.
    pub(crate) fn take_within(
        &mut self,
        range: Range<u64>,
        which: Take,
        usable: impl Fn(u64, usize, bool) -> bool,
    ) -> Option<Piece> {
        let to_resend = self
            .in_flight
            .range_mut(range.clone())
            .find(|(at, extent)| which.allows_again(**at, extent) && usable(**at, extent.data.len(), true));
        if let Some((offset, extent)) = to_resend {
            extent.sending = true;
            return Some(Piece {
                offset: *offset,
                data: extent.data.clone(),
                epoch: self.epoch,
                is_hole: extent.is_hole,
            });
        }
        let start = self
            .dirty
            .range(range)
            .find(|(start, extent)| {
                which.allows(**start, extent)
                    && usable(**start, extent.data.len(), false)
                    && !self.is_in_flight(**start, extent.data.len())
            })
            .map(|(start, _)| *start)?;
        let Dirty { data, since, appended } = self.dirty.remove(&start)?;
        let data = data.into_bytes();
        self.in_flight
            .insert(start, InFlight { data: data.clone(), since, appended, sending: true, is_hole: false });
        Some(Piece { offset: start, data, epoch: self.epoch, is_hole: false })
    }

    /// Whether `predicate` holds for the offset and length of some extent of the chunk that `which` allows and that is
    /// not being sent.
    pub(crate) fn any_waiting(
        &self,
        which: Take,
        index: ChunkIndex,
        predicate: impl Fn(u64, usize) -> bool,
    ) -> bool {
        let chunk = index.start()..index.start() + mooseng_types::CHUNK_SIZE;
        let mut sent_before = self.in_flight.range(chunk.clone());
        sent_before.any(|(at, extent)| which.allows_again(*at, extent) && predicate(*at, extent.data.len()))
            || self.dirty.range(chunk).any(|(at, extent)| {
                let length = extent.data.len();
                which.allows(*at, extent) && !self.is_in_flight(*at, length) && predicate(*at, length)
            })
    }

    /// Returns the length of the unsent extent at this offset, or 0 if there is none or it was appended.
    pub(crate) fn begins_with(&self, at: u64) -> usize {
        self.dirty.get(&at).filter(|extent| !extent.appended).map_or(0, |extent| extent.data.len())
    }

    /// Removes a piece that was acknowledged or abandoned.
    pub(crate) fn finish(&mut self, piece: &Piece) {
        if piece.epoch == self.epoch {
            self.bytes -= self.in_flight.remove(&piece.offset).map_or(0, |extent| extent.data.len());
        }
    }

    /// Requeues a piece that was not written.
    pub(crate) fn put_back(&mut self, piece: &Piece) {
        if let Some(extent) = self.in_flight.get_mut(&piece.offset)
            && piece.epoch == self.epoch
        {
            extent.sending = false;
        }
    }

    /// Discards everything. Returns whether the buffer held any data.
    pub(crate) fn clear(&mut self) -> bool {
        let had = !self.is_empty();
        self.dirty.clear();
        self.in_flight.clear();
        self.bytes = 0;
        self.epoch += 1;
        had
    }

    /// Discards a chunk's extents that are not being sent. Returns whether there were any.
    pub(crate) fn discard_chunk(&mut self, index: ChunkIndex) -> bool {
        self.discard_in_chunk(index, |_| true)
    }

    /// Like `discard_chunk`, for the extents that contain appended data.
    pub(crate) fn discard_appended(&mut self, index: ChunkIndex) -> bool {
        self.discard_in_chunk(index, |is_appended| is_appended)
    }

    /// Discards the extents of a chunk that are not being sent and that `is_selected` accepts. Its argument says
    /// whether the extent contains appended data.
    fn discard_in_chunk(&mut self, index: ChunkIndex, is_selected: impl Fn(bool) -> bool) -> bool {
        let before = self.bytes;
        let is_in_chunk = |at: u64| ChunkIndex::of_offset(at) == Some(index);
        let bytes = &mut self.bytes;
        self.dirty.retain(|at, extent| {
            let keep = !is_in_chunk(*at) || !is_selected(extent.appended);
            *bytes -= if keep { 0 } else { extent.data.len() };
            keep
        });
        self.in_flight.retain(|at, extent| {
            let keep = !is_in_chunk(*at) || extent.sending || !is_selected(extent.appended);
            *bytes -= if keep { 0 } else { extent.data.len() };
            keep
        });
        self.bytes < before
    }

    /// Whether a chunk has unacknowledged writes up to number `write`.
    pub(crate) fn holds_of_chunk(&self, index: ChunkIndex, write: u64) -> bool {
        let from = index.start();
        let to = index.start() + mooseng_types::CHUNK_SIZE;
        self.dirty.range(from..to).any(|(_, extent)| extent.since <= write)
            || self.in_flight.range(from..to).any(|(_, extent)| extent.since <= write)
    }

    /// Whether the chunk has unsent data from writes up to number `write`, or more than `sending` pieces in flight.
    pub(crate) fn holds_other(&self, sending: usize, index: ChunkIndex, write: u64) -> bool {
        let from = index.start();
        let to = index.start() + mooseng_types::CHUNK_SIZE;
        self.dirty.range(from..to).any(|(_, extent)| extent.since <= write)
            || self.in_flight.range(from..to).count() > sending
    }

    /// Discards unsent bytes from `offset` on.
    pub(crate) fn discard_from(&mut self, offset: u64) {
        let mut freed: usize = self.dirty.split_off(&offset).values().map(|extent| extent.data.len()).sum();
        if let Some((start, mut last)) = self.dirty.pop_last() {
            let keep = usize::try_from(offset - start).unwrap_or(usize::MAX).min(last.data.len());
            freed += last.data.len() - keep;
            last.data.truncate(keep);
            self.dirty.insert(start, last);
        }
        self.bytes -= freed;
    }

    /// Returns the buffered data of a range, in the order in which it overlays the chunkservers' data.
    pub(crate) fn overlay(&self, offset: u64, length: u64) -> Vec<Piece> {
        if self.is_empty() {
            return Vec::new();
        }
        let end = offset + length;
        let from = offset - offset % PIECE_SIZE;
        let cut = |start: u64, length: usize| {
            let low = offset.max(start);
            let high = end.min(start + length as u64);
            (low < high).then(|| (low, (low - start) as usize..(high - start) as usize))
        };
        let mut found = Vec::new();
        for (start, extent) in self.in_flight.range(from..end) {
            if let Some((offset, range)) = cut(*start, extent.data.len()) {
                found.push(Piece {
                    offset,
                    data: extent.data.slice(range),
                    epoch: self.epoch,
                    is_hole: extent.is_hole,
                });
            }
        }
        for (start, extent) in self.dirty.range(from..end) {
            if let Some((offset, range)) = cut(*start, extent.data.len()) {
                let data = Bytes::copy_from_slice(&extent.data[range]);
                found.push(Piece { offset, data, epoch: self.epoch, is_hole: false });
            }
        }
        found
    }

    /// Whether the range overlaps an extent in flight, or lies in a piece that chunkservers are copying.
    fn is_in_flight(&self, start: u64, length: usize) -> bool {
        let end = start + length as u64;
        let from = start - start % PIECE_SIZE;
        self.copies.contains(&from)
            || self.in_flight.range(from..end).any(|(at, extent)| at + extent.data.len() as u64 > start)
    }

    /// Buffers a range within one piece; returns whether its extent is full.
    fn write_within_piece(&mut self, at: u64, slice: &[u8], appended: bool) -> bool {
        let end = at + slice.len() as u64;
        let from = at - at % PIECE_SIZE;
        // The unsent extents of this piece that overlap or adjoin the write are merged with it into one.
        let touching: SmallVec<u64, 2> = self
            .dirty
            .range(from..=end.min(from + PIECE_SIZE - 1))
            .filter(|(start, extent)| *start + extent.data.len() as u64 >= at)
            .map(|(start, _)| *start)
            .collect();
        let mut extents: SmallVec<(u64, Dirty), 2> =
            touching.iter().filter_map(|start| Some((*start, self.dirty.remove(start)?))).collect();
        let before: usize = extents.iter().map(|(_, extent)| extent.data.len()).sum();
        let since = extents.iter().map(|(_, extent)| extent.since).min().unwrap_or(self.writes);
        let appended = appended || extents.iter().any(|(_, extent)| extent.appended);
        // If the first of them begins no later than the write, its buffer is reused.
        let (start, mut data) = match extents.first_mut() {
            Some((start, first)) if *start <= at => (*start, std::mem::take(&mut first.data)),
            _ => (at, Growing::default()),
        };
        self.reserve(start, &mut data, slice.len());
        let position = (at - start) as usize;
        let overlap = slice.len().min(data.len() - position);
        data[position..position + overlap].copy_from_slice(&slice[..overlap]);
        data.append(&slice[overlap..]);
        // Whatever an old extent has beyond the end of the write is kept.
        for (other, extent) in &extents {
            let have = start + data.len() as u64;
            if other + extent.data.len() as u64 > have {
                data.append(&extent.data[(have - other) as usize..]);
            }
        }
        self.bytes += data.len() - before;
        let full = data.len() as u64 == PIECE_SIZE;
        self.dirty.insert(start, Dirty { data, since, appended });
        full
    }

    /// Reserves a full piece for an extent expected to fill one, to avoid a copy at each doubling.
    fn reserve(&self, start: u64, data: &mut Growing, more: usize) {
        let follows_extent = || {
            let before = |at: &u64, length: usize| at + length as u64 == start;
            self.dirty.range(..start).next_back().is_some_and(|(at, e)| before(at, e.data.len()))
                || self.in_flight.range(..start).next_back().is_some_and(|(at, e)| before(at, e.data.len()))
        };
        if data.has_capacity(more) || !start.is_multiple_of(PIECE_SIZE) {
            return;
        }
        if data.len() + more >= GROWING || (data.is_empty() && follows_extent()) {
            data.become_piece(self.pool.as_ref());
        }
    }
}

impl Validate for WriteBuffer {
    fn validate(&self) -> Result<(), Violation> {
        if self.dirty.len() + self.in_flight.len() > VALIDATED_MAX {
            return Ok(());
        }
        let mut bytes = self.in_flight.values().map(|extent| extent.data.len()).sum::<usize>();
        let mut end = 0;
        for (at, extent) in &self.dirty {
            invariant!(end <= *at, "dirty extents overlap at {at}");
            bytes += extent.data.len();
            end = at + extent.data.len() as u64;
            invariant!(end <= (at + 1).next_multiple_of(PIECE_SIZE), "the extent at {at} exceeds its piece");
        }
        invariant!(bytes == self.bytes, "{bytes} bytes are buffered, but {} counted", self.bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
