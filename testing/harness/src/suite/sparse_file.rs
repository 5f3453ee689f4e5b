//! A model of a sparse file: its content, and the bounds within which a mount must report its holes and its space.
//!
//! A block that no call has touched, or that one call has punched or truncated away entirely, must be a hole. A byte
//! other than zero must be data. Between those bounds a file system may choose.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::{Range, RangeInclusive};

use mooseng_types::BLOCK_SIZE;
use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno;

use crate::random::Random;

const BLOCK_BYTES: usize = BLOCK_SIZE as usize;
const PAGE_BYTES: usize = 4096;
const SECTOR_BYTES: u64 = 512;
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];

/// The modes of `fallocate` that a mount supports.
pub(super) const FALLOCATE_MODES: [FallocateFlags; 5] = [
    FallocateFlags::empty(),
    FallocateFlags::KEEP_SIZE,
    FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE),
    FallocateFlags::ZERO_RANGE,
    FallocateFlags::ZERO_RANGE.union(FallocateFlags::KEEP_SIZE),
];

/// What `lseek` looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Whence {
    Data,
    Hole,
}

#[derive(Clone, Debug, Default)]
pub(super) struct SparseFile {
    size: u64,
    /// The blocks that may be allocated, by index.
    blocks: BTreeMap<u64, Vec<u8>>,
    /// The blocks that `fallocate` has allocated beyond the end of the file. ext4 ignores a punch there.
    preallocated: BTreeSet<u64>,
}

impl SparseFile {
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    pub(super) fn read(&self, offset: u64, length: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (index, within) in pieces(offset..self.size.min(offset + length)) {
            match self.blocks.get(&index) {
                Some(block) => bytes.extend_from_slice(&block[within]),
                None => bytes.extend_from_slice(&vec![0; within.len()]),
            }
        }
        bytes
    }

    pub(super) fn write(&mut self, offset: u64, mut bytes: &[u8]) {
        if !bytes.is_empty() {
            self.size = self.size.max(offset + bytes.len() as u64);
        }
        for (index, within) in pieces(offset..offset + bytes.len() as u64) {
            let (piece, rest) = bytes.split_at(within.len());
            self.allocate(index)[within].copy_from_slice(piece);
            bytes = rest;
        }
    }

    pub(super) fn truncate(&mut self, size: u64) {
        if size < self.size {
            self.blocks.retain(|index, _| index * BLOCK_SIZE < size);
            self.preallocated.retain(|index| (index + 1) * BLOCK_SIZE <= size);
            self.punch(size..size.next_multiple_of(BLOCK_SIZE));
        }
        self.size = size;
    }

    pub(super) fn fallocate(&mut self, mode: FallocateFlags, offset: u64, length: u64) {
        let range = offset..offset + length;
        if mode.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE) {
            self.punch(range.clone());
        }
        if !mode.contains(FallocateFlags::KEEP_SIZE) {
            self.size = self.size.max(range.end);
        }
        if !mode.contains(FallocateFlags::PUNCH_HOLE) {
            for (index, _) in pieces(range) {
                self.allocate(index);
                self.preallocated.extend(((index + 1) * BLOCK_SIZE > self.size).then_some(index));
            }
        }
    }

    fn allocate(&mut self, index: u64) -> &mut [u8] {
        self.blocks.entry(index).or_insert_with(|| vec![0; BLOCK_BYTES])
    }

    fn punch(&mut self, range: Range<u64>) {
        for (index, within) in pieces(range) {
            let is_ignored = self.preallocated.contains(&index) && (index + 1) * BLOCK_SIZE > self.size;
            if within.len() == BLOCK_BYTES && !is_ignored {
                self.blocks.remove(&index);
            } else if let Some(block) = self.blocks.get_mut(&index) {
                block[within].fill(0);
            }
        }
    }

    /// Returns the acceptable results of [`seek`] from an offset within the file.
    pub(super) fn seek_bounds(&self, whence: Whence, offset: u64) -> RangeInclusive<u64> {
        let first = offset / BLOCK_SIZE;
        let start = |index: u64| (index * BLOCK_SIZE).max(offset);
        let (low, high) = match whence {
            Whence::Data => {
                let allocated = self.blocks.range(first..).next().map(|(index, _)| start(*index));
                (allocated, self.next_nonzero(offset))
            }
            Whence::Hole => (
                Some(self.next_zeros(offset)),
                (first..u64::MAX).find(|index| !self.blocks.contains_key(index)).map(start),
            ),
        };
        let clamp = |bound: Option<u64>| bound.map_or(self.size, |bound| bound.min(self.size));
        clamp(low)..=clamp(high)
    }

    /// Returns the acceptable values of `st_blocks`.
    pub(super) fn sector_bounds(&self) -> RangeInclusive<u64> {
        let pages = self.blocks.values().flat_map(|block| block.chunks(PAGE_BYTES));
        let data_bytes = pages.filter(|page| **page != ZEROS).count() * PAGE_BYTES;
        // The last page may be partly beyond the end.
        let low = (data_bytes.saturating_sub(PAGE_BYTES - 1) as u64).div_ceil(SECTOR_BYTES);
        low..=self.blocks.len() as u64 * BLOCK_SIZE / SECTOR_BYTES
    }

    /// Walks the file's extents as `cp` does. Returns the first result that is out of bounds.
    pub(super) fn check_extents(&self, file: &File) -> Result<(), String> {
        self.check_seeks(|whence, offset| seek(file, whence, offset, self.size))
    }

    /// Like `check_extents`, with a replacement for [`seek`].
    pub(super) fn check_seeks(&self, seek: impl Fn(Whence, u64) -> Result<u64, Errno>) -> Result<(), String> {
        let mut offset = 0;
        for whence in [Whence::Data, Whence::Hole].into_iter().cycle() {
            if offset >= self.size {
                break;
            }
            let (found, bounds) = (seek(whence, offset), self.seek_bounds(whence, offset));
            offset = match found {
                // What was just reported as data cannot be a hole too.
                Ok(next) if bounds.contains(&next) && (whence == Whence::Data || next > offset) => next,
                _ => return Err(format!("{whence:?} from {offset} is at {found:?}, not in {bounds:?}")),
            };
        }
        Ok(())
    }

    fn next_nonzero(&self, offset: u64) -> Option<u64> {
        self.blocks.range(offset / BLOCK_SIZE..).find_map(|(index, block)| {
            let skipped = offset.saturating_sub(index * BLOCK_SIZE) as usize;
            let mut pages = block[skipped..].chunks(PAGE_BYTES).enumerate();
            let (number, page) = pages.find(|(_, page)| **page != ZEROS[..page.len()])?;
            let within = skipped + number * PAGE_BYTES + page.iter().position(|byte| *byte != 0)?;
            Some(index * BLOCK_SIZE + within as u64)
        })
    }

    /// Returns the first offset from which zeros reach the end of a page, as those of any hole do.
    fn next_zeros(&self, offset: u64) -> u64 {
        let mut start = offset;
        loop {
            let Some(block) = self.blocks.get(&(start / BLOCK_SIZE)) else { return start };
            let within = (start % BLOCK_SIZE) as usize;
            let rest = &block[within..(within + 1).next_multiple_of(PAGE_BYTES)];
            if rest.ends_with(&[0]) {
                return start + rest.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
            }
            start += rest.len() as u64;
        }
    }
}

/// Splits a range at block boundaries, into block indexes and ranges within those blocks.
fn pieces(range: Range<u64>) -> impl Iterator<Item = (u64, Range<usize>)> {
    let indexes =
        if range.is_empty() { 0..0 } else { range.start / BLOCK_SIZE..range.end.div_ceil(BLOCK_SIZE) };
    indexes.map(move |index| {
        let within = |offset: u64| offset.saturating_sub(index * BLOCK_SIZE).min(BLOCK_SIZE) as usize;
        (index, within(range.start)..within(range.end))
    })
}

/// Calls `lseek`. If only a hole follows an offset within the file, the next data is taken to be at `size`.
pub(super) fn seek(file: &File, whence: Whence, offset: u64, size: u64) -> Result<u64, Errno> {
    match whence {
        Whence::Hole => rustix::fs::seek(file, SeekFrom::Hole(offset)),
        Whence::Data => match rustix::fs::seek(file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) if offset < size => Ok(size),
            result => result,
        },
    }
}

/// Calls `copy_file_range` until the range is copied or the source ends. Returns the number of bytes.
pub(super) fn copy(
    source: &File,
    mut from: u64,
    target: &File,
    mut to: u64,
    length: u64,
) -> Result<u64, Errno> {
    let mut copied = 0;
    loop {
        let rest = (length - copied) as usize;
        let count = rustix::fs::copy_file_range(source, Some(&mut from), target, Some(&mut to), rest)?;
        copied += count as u64;
        if count == 0 || copied >= length {
            return Ok(copied);
        }
    }
}

/// Returns bytes other than zero. Their period is prime, so that a misplaced page or block shows.
pub(super) fn pattern(seed: u64, length: u64) -> Vec<u8> {
    const PERIOD: usize = 1021;
    let period: Vec<u8> = Random::seeded(seed).bytes(PERIOD).into_iter().map(|byte| byte.max(1)).collect();
    let mut bytes = period.repeat((length as usize).div_ceil(PERIOD));
    bytes.truncate(length as usize);
    bytes
}

/// Returns a number up to about `limit`, often at or next to the boundary of a page or a block.
pub(super) fn near_boundary(random: &mut Random, limit: u64) -> u64 {
    let number = random.below(limit + 1);
    match random.below(6) {
        0 | 1 => number.next_multiple_of(BLOCK_SIZE.min(limit.next_power_of_two())),
        2 => (number.next_multiple_of(PAGE_BYTES as u64) + random.below(3)).saturating_sub(1),
        _ => number,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUNCH: FallocateFlags = FALLOCATE_MODES[2];

    fn three_blocks() -> SparseFile {
        let mut file = SparseFile::default();
        file.write(0, &pattern(1, 3 * BLOCK_SIZE));
        file
    }

    #[test]
    fn punched_block_must_be_hole_and_its_edges_may_be() {
        let mut file = three_blocks();
        file.fallocate(PUNCH, BLOCK_SIZE - 10, BLOCK_SIZE + 30);
        assert_eq!(file.seek_bounds(Whence::Hole, 5), BLOCK_SIZE - 10..=BLOCK_SIZE);
        assert_eq!(file.seek_bounds(Whence::Data, BLOCK_SIZE), 2 * BLOCK_SIZE..=2 * BLOCK_SIZE + 20);
        assert_eq!(file.seek_bounds(Whence::Hole, 2 * BLOCK_SIZE + 20), file.size()..=file.size());
        assert_eq!(file.sector_bounds(), 249..=256);
    }

    #[test]
    fn truncated_data_stays_gone() {
        let mut file = three_blocks();
        file.truncate(2);
        file.fallocate(FallocateFlags::KEEP_SIZE, 0, 100);
        assert_eq!(file.size(), 2);
        file.fallocate(FallocateFlags::ZERO_RANGE, 3, 1);
        assert_eq!(file.read(0, 100), [pattern(1, 2), vec![0, 0]].concat());
        assert_eq!(file.seek_bounds(Whence::Data, 2), 2..=4);
    }

    #[test]
    fn extent_walk_finds_hole_that_is_reported_as_data() {
        let (mut model, file) = (three_blocks(), tempfile::tempfile().unwrap());
        std::os::unix::fs::FileExt::write_all_at(&file, &model.read(0, model.size()), 0).unwrap();
        assert_eq!(model.check_extents(&file), Ok(()));
        model.fallocate(PUNCH, BLOCK_SIZE, BLOCK_SIZE);
        assert!(model.check_extents(&file).is_err());
    }
}
