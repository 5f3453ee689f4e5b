//! Tracks the ranges of a copy that recently bypassed the page cache. Caching data that is read once wastes the cache,
//! and reading data from disk repeatedly is slow.

use std::time::Duration;

/// The maximum read length, in bytes.
pub const READ_MAX: u64 = 1 << 20;
/// The shortest read of a shard that may bypass the page cache. A reader of a full row reads a fraction of it from each
/// shard.
const SHARD_READ_MIN: u64 = 128 << 10;
/// Data that bypassed the page cache is read through the cache if it is requested again within this time.
const REREAD_WINDOW: Duration = Duration::from_secs(60);

/// The large reads of a copy that bypassed the page cache.
#[derive(Clone, Copy, Debug, Default)]
pub struct CacheBypass {
    /// One bit for each offset, in units of the read length, at which such a read began.
    started: u64,
    /// When a read last bypassed the cache.
    last: Duration,
}

impl CacheBypass {
    /// Whether a read is large enough to bypass the page cache.
    #[must_use]
    pub fn applies_to(length: u64, is_full_copy: bool) -> bool {
        length >= if is_full_copy { READ_MAX } else { SHARD_READ_MIN }
    }

    /// Whether a large read at this offset should bypass the page cache. If so, a repeated read soon afterwards will
    /// not.
    pub fn admit(&mut self, now: Duration, from: u64, length: u64) -> bool {
        if now.saturating_sub(self.last) > REREAD_WINDOW {
            self.started = 0;
        }
        // An offset beyond the 64 bits gets no bit, so reads there always bypass the cache.
        let bit = 1_u64
            .checked_shl(u32::try_from(from / length.max(SHARD_READ_MIN)).unwrap_or(u32::MAX))
            .unwrap_or(0);
        let is_first_read = self.started & bit == 0;
        if is_first_read {
            self.started |= bit;
            self.last = now;
        }
        is_first_read
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reread_within_a_minute_uses_the_cache() {
        let mut bypass = CacheBypass::default();
        let at = Duration::from_secs;
        // Parallel reads arrive in any order.
        for piece in [0, 2, 1, 63] {
            assert!(bypass.admit(at(100), piece * READ_MAX, READ_MAX));
        }
        assert!(!bypass.admit(at(130), 2 * READ_MAX, READ_MAX));
        assert!(bypass.admit(at(150), 3 * READ_MAX, READ_MAX));
        assert!(!bypass.admit(at(205), 0, READ_MAX), "as long as the copy is read");
        assert!(bypass.admit(at(220), 0, READ_MAX));
    }
}
