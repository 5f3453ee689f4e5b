//! The blocks of a chunk that hold data, and their changes by a writer (docs/design/sparse-files.md).

use std::ops::Range;

use crate::geometry::{BLOCK_SIZE, ByteRanges};

const BLOCK: u32 = BLOCK_SIZE as u32;

/// Returns the whole blocks that a range of a chunk touches; empty for an empty range.
#[must_use]
pub fn blocks_touching(range: Range<u32>) -> Range<u32> {
    if range.is_empty() {
        return 0..0;
    }
    range.start - range.start % BLOCK..range.end.div_ceil(BLOCK).saturating_mul(BLOCK)
}

/// What a writer has done to a chunk since its last commit.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct BlockChanges {
    /// The ranges that may hold data now. They take precedence over `punched`.
    pub written: ByteRanges,
    /// The ranges that are zeros on the disks of all copies.
    pub punched: ByteRanges,
}

impl BlockChanges {
    /// Creates the changes from their ranges.
    #[must_use]
    pub fn new(written: ByteRanges, punched: ByteRanges) -> Self {
        Self { written, punched }
    }

    /// Returns the blocks that are holes after the changes, in a chunk of `length` bytes that had `data` before. A
    /// block becomes a hole only if all its bytes below `length` are punched.
    #[must_use]
    pub fn holes_after(&self, data: &ByteRanges, length: u32) -> ByteRanges {
        let all = blocks_touching(0..length);
        if all.is_empty() {
            return ByteRanges::new();
        }
        let mut kept: ByteRanges = data.iter().cloned().map(blocks_touching).collect();
        for range in self.punched.iter() {
            // The range shrinks to whole blocks. The chunk's last block counts as whole if it is punched up to
            // `length`.
            let start = range.start.next_multiple_of(BLOCK);
            let end = if range.end >= length { all.end } else { range.end - range.end % BLOCK };
            if start < end {
                kept.remove(start..end);
            }
        }
        kept.extend(self.written.iter().cloned().map(blocks_touching));
        kept.gaps(&all).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const STEP: u32 = BLOCK / 4;

    fn ranges() -> impl Strategy<Value = ByteRanges> {
        let range = (0..40u32, 1..14u32).prop_map(|(from, length)| from * STEP..(from + length) * STEP);
        vec(range, 0..5).prop_map(|ranges| ranges.into_iter().collect())
    }

    proptest! {
        #[test]
        fn block_is_hole_unless_written_or_left_unpunched(
            data in ranges(), written in ranges(), punched in ranges(), steps in 0..44u32,
        ) {
            let length = steps * STEP;
            let holes = BlockChanges::new(written.clone(), punched.clone()).holes_after(&data, length);
            for start in (0..14 * BLOCK).step_by(BLOCK as usize) {
                let block = start..start + BLOCK;
                let is_hole = start < length
                    && !written.overlaps(&block)
                    && (!data.overlaps(&block) || punched.gaps(&(start..block.end.min(length))).next().is_none());
                prop_assert_eq!(holes.overlaps(&block), is_hole);
                prop_assert_eq!(holes.gaps(&block).next().is_none(), is_hole);
            }
        }
    }
}
