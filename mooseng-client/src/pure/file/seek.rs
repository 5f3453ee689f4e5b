//! Finds a file's data and holes, from the masters' map and this client's uncommitted writes. Pure.

use std::ops::Range;
use std::sync::Arc;

use mooseng_types::{Attributes, BLOCK_SIZE};

use super::File;

/// The committed data in a section of a file, as the masters reported it.
#[derive(Debug, Clone)]
pub struct DataMap {
    /// The attributes at that time.
    pub(crate) attr: Attributes,
    pub(crate) section: Range<u64>,
    /// Ascending.
    pub(crate) data: Vec<Range<u64>>,
    /// Whether the data of chunk 0 is inline.
    pub(crate) is_inline: bool,
}

/// What a search looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Whence {
    Data,
    Hole,
}

/// Returns the first of ascending ranges that ends after `offset`.
fn first_after(ranges: &[Range<u64>], offset: u64) -> Option<&Range<u64>> {
    ranges.get(ranges.partition_point(|range| range.end <= offset))
}

impl DataMap {
    /// Returns the file's attributes at the time of the map.
    #[must_use]
    pub(crate) fn attributes(&self) -> Attributes {
        self.attr
    }

    /// Returns the ascending ranges of data within `range`.
    pub fn data_in(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let clamped = self.data.iter().map(move |data| data.start.max(range.start)..data.end.min(range.end));
        clamped.filter(|data| !data.is_empty())
    }

    /// Like `data_in`, without inline data.
    pub fn chunk_data_in(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let first = if self.is_inline { BLOCK_SIZE } else { 0 };
        self.data_in(range.start.max(first)..range.end)
    }

    /// Returns the first offset from `offset` on that is data or a hole, counting `dirty` as data. A result beyond the
    /// section only says where to continue.
    pub(crate) fn seek(&self, dirty: &[Range<u64>], mut offset: u64, whence: Whence) -> u64 {
        // Yields the next range of committed data and the next dirty range.
        let next = |offset| {
            [&self.data[..], dirty].into_iter().filter_map(move |ranges| first_after(ranges, offset))
        };
        if whence == Whence::Data {
            return next(offset).map(|data| data.start.max(offset)).fold(self.section.end, u64::min);
        }
        while let Some(data) = next(offset).find(|data| data.start <= offset) {
            offset = data.end;
        }
        offset
    }
}

/// Returns the blocks from `offset` on with data that may not be committed, ascending and merged.
pub(crate) fn dirty_blocks(file: &File, offset: u64) -> Vec<Range<u64>> {
    let sent = file.leases.iter().flat_map(|(index, lease)| {
        let in_file = |at: u32| index.start() + u64::from(at);
        lease.blocks.unreported().map(move |blocks| in_file(blocks.start)..in_file(blocks.end))
    });
    let blocks =
        |data: Range<u64>| data.start - data.start % BLOCK_SIZE..data.end.next_multiple_of(BLOCK_SIZE);
    let mut all: Vec<_> =
        file.buffer.data().map(blocks).chain(sent).filter(|range| range.end > offset).collect();
    all.sort_unstable_by_key(|range| range.start);
    // A range that touches the one before it extends that one, and is removed.
    all.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        last.end = if touches { last.end.max(next.end) } else { last.end };
        touches
    });
    all
}

/// Returns the map of the committed data at `offset`, if it is known.
pub(crate) fn data_map(file: &File, offset: u64) -> Option<Arc<DataMap>> {
    let attr = file.content.attr()?;
    // A file without a count of allocated bytes has no holes, so its map needs no request.
    if attr.allocated().is_none() {
        let data = std::iter::once(0..attr.size).collect();
        return Some(Arc::new(DataMap { attr, section: 0..u64::MAX, data, is_inline: false }));
    }
    // The end of a dead writer's lease turns holes into data under the same content version.
    let state = |attr: &Attributes| (attr.content_version, attr.allocated());
    file.data_map.clone().filter(|map| state(&map.attr) == state(&attr) && map.section.contains(&offset))
}

/// Whether the committed file has holes, and a write lease on it awaits a commit. If a lease ends without a commit,
/// the masters can no longer rely on the holes of its chunk.
pub(crate) fn has_holes_under_lease(file: &File) -> bool {
    file.content.attr().is_some_and(|attr| attr.allocated().is_some())
        && !file.leases.is_empty()
        && !file.is_clean()
}

/// Caches a map for further searches.
pub(crate) fn cache_data_map(file: &mut File, map: Arc<DataMap>) {
    file.data_map = Some(map);
}

/// Estimates the allocated bytes of a dirty file of `size` bytes, or returns `None` if it has no holes. Data that
/// overwrites other data counts twice.
pub(super) fn allocated_with_dirty(file: &File, committed: &Attributes, size: u64) -> Option<u64> {
    let sent = file.leases.values().flat_map(|lease| lease.blocks.unreported());
    let sent: u64 = sent.map(|blocks| u64::from(blocks.end - blocks.start)).sum();
    let buffered = (file.buffer.bytes() as u64).next_multiple_of(BLOCK_SIZE);
    Some(committed.allocated().unwrap_or(committed.size) + sent + buffered).filter(|bytes| *bytes < size)
}
