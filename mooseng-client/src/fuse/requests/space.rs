//! The figures of `statfs(2)`. A 32-bit program without large-file support gets `EOVERFLOW` for any that exceeds 32 bits.

use crate::FsStats;

const BLOCK_SIZE_MIN: u32 = 4096;
const BLOCK_SIZE_MAX: u32 = 1 << 30;
/// The highest count. The C library takes `u32::MAX` to mean "unknown".
const COUNT_MAX: u64 = u32::MAX as u64 - 1;
/// Without a quota the inodes are unlimited, but programs that check expect some to be free.
const FREE_INODES_MIN: u64 = 1 << 30;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Space {
    pub(super) block_size: u32,
    pub(super) blocks: u64,
    pub(super) blocks_free: u64,
    pub(super) inodes: u64,
    pub(super) inodes_free: u64,
}

impl Space {
    /// `inodes_free` is what a quota leaves; `None` without a quota. The block size grows until the counts fit.
    pub(super) fn of(stats: &FsStats, inodes_free: Option<u64>) -> Self {
        let mut block_size = BLOCK_SIZE_MIN;
        while stats.total_bytes / u64::from(block_size) > COUNT_MAX && block_size < BLOCK_SIZE_MAX {
            block_size *= 2;
        }
        let unlimited = COUNT_MAX.saturating_sub(stats.inodes).max(FREE_INODES_MIN);
        let inodes_free = inodes_free.unwrap_or(unlimited);
        Self {
            block_size,
            blocks: stats.total_bytes / u64::from(block_size),
            blocks_free: stats.free_bytes / u64::from(block_size),
            inodes: stats.inodes.saturating_add(inodes_free),
            inodes_free,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_fit_32_bits_and_still_give_the_bytes() {
        for total_bytes in [1 << 30, 1 << 44, 100 << 50] {
            let stats =
                FsStats { total_bytes, free_bytes: total_bytes / 2, used_bytes: 0, inodes: 100_000_000 };
            let space = Space::of(&stats, None);
            assert!(space.blocks <= COUNT_MAX && space.inodes <= COUNT_MAX);
            assert_eq!(space.blocks * u64::from(space.block_size), total_bytes);
            assert_eq!(space.blocks_free * 2, space.blocks);
            assert_eq!(space.inodes - space.inodes_free, stats.inodes);
            assert_eq!(Space::of(&stats, Some(5)).inodes_free, 5);
        }
    }
}
