//! Tracks the ranges of a copy that recently bypassed the page cache. Caching data that is read once wastes the cache,
//! and reading data from disk repeatedly is slow.

use std::time::Duration;

/// The maximum read length, in bytes.
pub const READ_MAX: u64 = 1 << 20;
/// The shortest read of a shard that may bypass the page cache. A reader of a full row reads a fraction of it from each
/// shard.
const READ_OF_PART: u64 = 128 << 10;
/// Data that bypassed the page cache is read through the cache if it is requested again within this time.
const SOON: Duration = Duration::from_secs(60);

/// The large reads of a copy that bypassed the page cache.
#[derive(Clone, Copy, Debug, Default)]
pub struct PastCache {
    /// One bit for each offset, in units of the read length, at which such a read began.
    begun: u64,
    last: Duration,
}

impl PastCache {
    /// Whether a read is large enough to bypass the page cache.
    #[must_use]
    pub fn is_for(length: u64, of_whole_copy: bool) -> bool {
        length >= if of_whole_copy { READ_MAX } else { READ_OF_PART }
    }

    /// Whether a large read at this offset should bypass the page cache. If so, a repeated read soon afterwards will
    /// not.
    pub fn admit(&mut self, now: Duration, from: u64, length: u64) -> bool {
        if now.saturating_sub(self.last) > SOON {
            self.begun = 0;
        }
        let place = 1_u64
            .checked_shl(u32::try_from(from / length.max(READ_OF_PART)).unwrap_or(u32::MAX))
            .unwrap_or(0);
        let first = self.begun & place == 0;
        if first {
            (self.begun, self.last) = (self.begun | place, now);
        }
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_second_read_within_a_minute_goes_through_the_cache() {
        let (mut past, at) = (PastCache::default(), Duration::from_secs);
        // Parallel reads arrive in any order.
        for piece in [0, 2, 1, 63] {
            assert!(past.admit(at(100), piece * READ_MAX, READ_MAX));
        }
        assert!(!past.admit(at(130), 2 * READ_MAX, READ_MAX));
        assert!(past.admit(at(150), 3 * READ_MAX, READ_MAX));
        assert!(!past.admit(at(205), 0, READ_MAX), "as long as the copy is read");
        assert!(past.admit(at(220), 0, READ_MAX));
    }
}
