//! Decides when the patches at one position are merged, and which of them (docs/design/patches.md). Pure.
//!
//! A write to a shared chunk goes to a *patch*, which stores only the written ranges. Each snapshot can add one, so the
//! patches of a *position* (a chunk index in a file) form a *stack* over the lowest chunk. A *merge* replaces the
//! newest patches by one patch, or the whole stack by a whole chunk.

use mooseng_types::allocation::blocks_touching;
use mooseng_types::{ByteRanges, ChunkIndex, PATCH_RANGES_MAX};

use crate::chunk::bytes;

/// The maximum number of patches over one chunk.
pub(crate) const PATCHES_MAX: usize = 16;
/// A merge before that limit replaces at least this many patches.
const EARLY_MERGED_MIN: usize = 8;
/// A stack with this many ranges gets no further patch. This bounds the size of its location.
const RANGES_MAX: usize = 2 * PATCH_RANGES_MAX;
/// A merged patch with more ranges is extended to whole blocks, so that its writer can add some.
const MERGED_RANGES_MAX: usize = PATCH_RANGES_MAX * 3 / 4;
/// A patch always joins a merge if those above it are this many times as large.
const JOIN_RATIO: u64 = 8;
/// An idle stack is merged once its patches have changed one block in this many.
const IDLE_RATIO: u64 = 4;
/// The least space that a range takes on a disk.
const PAGE_BYTES: u64 = 4096;

/// A chunk and the patches over it, as one holder sees them.
#[derive(Clone, Debug)]
pub(crate) struct Stack {
    /// The ranges of each patch, the newest first.
    pub(crate) patches: Vec<ByteRanges>,
    /// The bytes that the lowest chunk stores, including those that were truncated.
    pub(crate) bottom_bytes: u64,
    /// The bytes of data that a reader sees.
    pub(crate) data_bytes: u64,
    /// The valid length.
    pub(crate) length: u32,
}

/// A patch that takes the place of the newest ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MergedPatch {
    /// The number of patches that it replaces.
    pub(crate) count: usize,
    pub(crate) ranges: ByteRanges,
}

/// Returns the blocks that some ranges touch, up to `length`.
pub(crate) fn whole_blocks(ranges: &ByteRanges, length: u32) -> ByteRanges {
    let mut blocks: ByteRanges = ranges.iter().cloned().map(blocks_touching).collect();
    blocks.remove(length..u32::MAX);
    blocks
}

/// Whether `upper` hides all of `lower`.
pub(crate) fn hides(upper: &ByteRanges, lower: &ByteRanges) -> bool {
    lower.iter().all(|range| upper.gaps(range).next().is_none())
}

impl Stack {
    /// Whether a merge must precede the next patch.
    pub(crate) fn is_full(&self) -> bool {
        self.patches.len() >= PATCHES_MAX || self.has_too_many_ranges() || self.is_wasteful()
    }

    /// Whether a merge should precede the next patch of a file's chunk, although there is room for one. The depth differs
    /// between neighbouring chunks, so that the writer of a large file does not wait for all of them after one snapshot.
    pub(crate) fn is_due_early(&self, index: ChunkIndex) -> bool {
        let spare = index.raw() as usize % (PATCHES_MAX - EARLY_MERGED_MIN);
        self.patches.len() + spare >= PATCHES_MAX && self.count_to_merge() >= EARLY_MERGED_MIN
    }

    /// Whether a merge into a whole chunk pays although no writer needs one.
    pub(crate) fn is_worth_merging(&self) -> bool {
        let changed: u64 = self.patches.iter().map(|ranges| bytes(&whole_blocks(ranges, u32::MAX - 1))).sum();
        changed * IDLE_RATIO >= self.data_bytes || self.is_wasteful()
    }

    /// Whether a merge should yield this patch instead of a whole chunk. The patch may have at most half of the data.
    pub(crate) fn prefers(&self, merged: &MergedPatch) -> bool {
        !self.is_wasteful() && !merged.ranges.is_empty() && bytes(&merged.ranges) * 2 <= self.data_bytes
    }

    /// Returns the patch that makes room in a full stack. It depends only on the ranges, so it is the same at both ends
    /// of a merge.
    pub(crate) fn merge(&self) -> MergedPatch {
        let count = self.count_to_merge();
        let ranges: ByteRanges =
            self.patches.iter().take(count).flat_map(ByteRanges::iter).cloned().collect();
        let is_scattered = ranges.len() > MERGED_RANGES_MAX;
        MergedPatch { count, ranges: if is_scattered { whole_blocks(&ranges, self.length) } else { ranges } }
    }

    /// A merge reaches down to the patch that is smallest in relation to those above it. A byte is thus copied again
    /// only after many times as much has been written.
    fn count_to_merge(&self) -> usize {
        /// The resolution of a ratio.
        const STEPS: u64 = 16;
        if self.has_too_many_ranges() {
            return self.patches.len();
        }
        // `best` is the highest ratio of the bytes above a patch to its own, with the number of patches down to that
        // one. Among equal ratios the deeper patch wins.
        let mut above = 0;
        let mut best = (0, 1);
        for (count, ranges) in (1..).zip(&self.patches) {
            let size = bytes(ranges) + PAGE_BYTES * (ranges.len() as u64 + 1);
            best = best.max(((above * STEPS / size).min(JOIN_RATIO * STEPS), count));
            above += size;
        }
        let (ratio, count) = best;
        // A stack with room for further patches is merged that deep only if the ratio has reached `JOIN_RATIO`.
        if self.patches.len() >= PATCHES_MAX || ratio == JOIN_RATIO * STEPS { count } else { 1 }
    }

    fn has_too_many_ranges(&self) -> bool {
        self.patches.iter().map(ByteRanges::len).sum::<usize>() >= RANGES_MAX
    }

    /// Whether half of the stored bytes are hidden by patches or truncated.
    fn is_wasteful(&self) -> bool {
        let patched: u64 = self.patches.iter().map(bytes).sum();
        !self.patches.is_empty() && self.bottom_bytes + patched >= 2 * self.data_bytes
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mooseng_types::{BLOCK_SIZE, CHUNK_SIZE};

    use super::*;

    const LENGTH: u32 = CHUNK_SIZE as u32;

    fn stack(patches: Vec<ByteRanges>) -> Stack {
        Stack { patches, bottom_bytes: CHUNK_SIZE, data_bytes: CHUNK_SIZE, length: LENGTH }
    }

    fn range(from: u32, length: u32) -> ByteRanges {
        std::iter::once(from..from + length).collect()
    }

    /// Adds each change as a patch. Returns the most bytes that merges have written at any of several positions.
    fn merged_bytes(changes: impl Iterator<Item = ByteRanges>) -> u64 {
        let changes: Vec<ByteRanges> = changes.collect();
        let written = |index| merges(index, changes.iter().cloned()).values().sum();
        [0, 3, 7].into_iter().map(written).max().unwrap()
    }

    /// Adds each change as a patch to the chunk with this index. Returns the bytes of each merge, by its round.
    fn merges(index: u32, changes: impl Iterator<Item = ByteRanges>) -> BTreeMap<usize, u64> {
        let mut stack = stack(Vec::new());
        let mut written = BTreeMap::new();
        for (round, change) in changes.enumerate() {
            let mut top = ByteRanges::new();
            if stack.is_full() || stack.is_due_early(ChunkIndex::from_raw(index)) {
                let merged = stack.merge();
                let is_patch = stack.prefers(&merged);
                written.insert(round, if is_patch { bytes(&merged.ranges) } else { CHUNK_SIZE });
                if !is_patch {
                    stack.patches.clear();
                    continue;
                }
                stack.patches.drain(..merged.count);
                top = merged.ranges;
            }
            top.extend(change);
            stack.patches.insert(0, top);
            assert!(stack.patches.len() <= PATCHES_MAX);
        }
        written
    }

    #[test]
    fn log_is_copied_less_than_three_times_under_a_thousand_snapshots() {
        let written = merged_bytes((0..1000).map(|round| range(round * 30_000, 30_000)));
        assert!(written < 3 * 30_000_000, "{written}");
    }

    #[test]
    fn chunks_that_change_together_are_merged_after_different_snapshots() {
        let mut merged_chunks = BTreeMap::<usize, u32>::new();
        for index in 0..32 {
            let changes = (0..200).map(|round| range(round * 8192, 4096));
            for round in merges(index, changes).into_keys() {
                *merged_chunks.entry(round).or_default() += 1;
            }
        }
        assert_eq!(merged_chunks.first_key_value(), Some((&9, &4)));
        assert!(merged_chunks.values().all(|chunks| *chunks <= 16), "{merged_chunks:?}");
    }

    #[test]
    fn random_pages_cost_less_than_twice_their_blocks() {
        for pages in [1u32, 25, 300] {
            let page = |number: u32| number.wrapping_mul(2_654_435_761) >> 18;
            let change = |round| {
                (0..pages).flat_map(|offset| range(page(round * pages + offset) * 4096, 4096)).collect()
            };
            let written = merged_bytes((0..1000).map(change));
            assert!(written < 2 * 1000 * u64::from(pages) * BLOCK_SIZE, "{pages} pages: {written}");
        }
    }

    #[test]
    fn large_patch_is_not_copied_for_small_ones() {
        let small = (0..100).map(|round| range(LENGTH / 2 + round * 8192, 100));
        let written = merged_bytes(std::iter::once(range(0, LENGTH / 4)).chain(small));
        assert!(written < 100_000, "{written}");
    }

    #[test]
    fn hidden_bytes_never_exceed_the_data_for_long() {
        let stack = stack((0..4).map(|round| range(round, LENGTH / 4)).collect());
        assert!(stack.is_full() && !stack.prefers(&stack.merge()));
    }

    #[test]
    fn full_patch_in_few_blocks_is_not_merged_with_its_chunk() {
        let stack =
            stack(vec![(0..PATCH_RANGES_MAX as u32).map(|number| number * 100..number * 100 + 1).collect()]);
        let merged = stack.merge();
        assert_eq!(merged, MergedPatch { count: 1, ranges: range(0, 2 * BLOCK_SIZE as u32) });
        assert!(stack.prefers(&merged));
    }

    #[test]
    fn idle_merge_needs_a_quarter_of_the_blocks() {
        assert!(!stack(vec![range(5 << 20, 4096)]).is_worth_merging());
        assert!(stack(vec![range(0, LENGTH / 4)]).is_worth_merging());
        assert!(
            Stack { data_bytes: 9000, bottom_bytes: 9000, ..stack(vec![range(0, 1)]) }.is_worth_merging()
        );
    }
}
