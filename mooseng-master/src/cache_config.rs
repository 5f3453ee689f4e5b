//! Limits of the metadata row cache, and its division among tables.

use mooseng_types::tuning::CACHE_BYTES_MIN;

/// By default, the cache may take the machine's memory divided by this. The rest is for the kernel's page cache of the
/// stores, and for other daemons, which may include further masters.
const MEMORY_DIVISOR: u64 = 32;
/// The limits of that default. The upper one holds the rows of six million files.
const DEFAULT_BYTES_MIN: u64 = 32 << 20;
const DEFAULT_BYTES_MAX: u64 = 4 << 30;

/// Returns the default size of the cache on a machine with this much memory, in whole MiB.
pub(crate) fn default_bytes(memory_bytes: u64) -> u64 {
    let share_mib = (memory_bytes / MEMORY_DIVISOR) >> 20;
    (share_mib << 20).clamp(DEFAULT_BYTES_MIN, DEFAULT_BYTES_MAX)
}

/// A class of rows with a similar access pattern. Each has its own share of the cache, so that one cannot evict
/// another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Table {
    /// Inode attributes.
    Inodes,
    /// Directory entries, including negative ones.
    Entries,
    /// The content of inline files.
    Content,
    /// Chunks, and the chunk lists of files.
    Chunks,
    /// All other rows: extended attributes, symlink targets, sessions, servers.
    Others,
}

/// The size limits of the cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CacheConfig {
    /// The capacity in bytes for keys, values and their overhead.
    pub capacity_bytes: u64,
    /// The overhead per row in bytes: hash table slots and allocation headers.
    pub row_overhead_bytes: u64,
}

/// The error for a cache size below the minimum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0} bytes is too small for the metadata cache: give at least {CACHE_BYTES_MIN}")]
pub struct TooSmall(pub u64);

impl Table {
    /// All tables.
    pub const ALL: [Self; 5] = [Self::Inodes, Self::Entries, Self::Content, Self::Chunks, Self::Others];

    /// Returns the table of the row with this key.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        match key.first() {
            Some(b'i') => Self::Inodes,
            Some(b'd') => Self::Entries,
            Some(b'n') => Self::Content,
            Some(b'c' | b'f') => Self::Chunks,
            _ => Self::Others,
        }
    }

    /// Returns the name used in status output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Inodes => "inodes",
            Self::Entries => "entries",
            Self::Content => "content",
            Self::Chunks => "chunks",
            Self::Others => "others",
        }
    }

    /// Returns the table's share of the cache, in percent.
    #[must_use]
    pub fn share_percent(self) -> u64 {
        match self {
            Self::Inodes | Self::Entries => 35,
            Self::Content | Self::Chunks => 12,
            Self::Others => 6,
        }
    }

    /// Returns the table's share, in bytes, of a cache of this size.
    #[must_use]
    pub fn share(self, capacity_bytes: u64) -> u64 {
        // This is `capacity_bytes * percent / 100`, split so that the product cannot overflow.
        capacity_bytes / 100 * self.share_percent() + capacity_bytes % 100 * self.share_percent() / 100
    }
}

impl CacheConfig {
    /// Returns the configuration for a cache of this size.
    #[must_use]
    pub fn new(capacity_bytes: u64) -> Self {
        Self { capacity_bytes, row_overhead_bytes: 96 }
    }

    /// Returns the configuration for a cache of this size, if it is large enough to be useful.
    ///
    /// # Errors
    ///
    /// [`TooSmall`], whose message gives the minimum size.
    pub fn checked(capacity_bytes: u64) -> Result<Self, TooSmall> {
        if capacity_bytes < CACHE_BYTES_MIN {
            Err(TooSmall(capacity_bytes))
        } else {
            Ok(Self::new(capacity_bytes))
        }
    }

    /// Returns the expected number of rows of a table. Inodes and entries take about 120 bytes each.
    #[must_use]
    pub fn expected_rows(&self, table: Table) -> usize {
        let rows = table.share(self.capacity_bytes) / (self.row_overhead_bytes + 120);
        usize::try_from(rows).unwrap_or(usize::MAX).max(16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shares_sum_to_capacity() {
        assert_eq!(Table::ALL.map(Table::share_percent).iter().sum::<u64>(), 100);
        for capacity in [0, 99, 32 << 20, u64::MAX] {
            let sum = Table::ALL.map(|table| u128::from(table.share(capacity))).iter().sum::<u128>();
            let capacity = u128::from(capacity);
            assert!(sum <= capacity && sum + Table::ALL.len() as u128 > capacity, "{sum} of {capacity}");
        }
    }

    #[test]
    fn default_size_follows_the_memory_within_limits() {
        let memories_mib = [0, 512, 1024, 3900, 16 << 10, 128 << 10, 512 << 10];
        let sizes_mib = memories_mib.map(|mib: u64| default_bytes(mib << 20) >> 20);
        assert_eq!(sizes_mib, [32, 32, 32, 121, 512, 4096, 4096]);
    }

    #[test]
    fn too_small_cache_is_refused_with_minimum() {
        let refused = CacheConfig::checked(5000).unwrap_err().to_string();
        assert_eq!(refused, "5000 bytes is too small for the metadata cache: give at least 1048576");
        assert_eq!(CacheConfig::checked(CACHE_BYTES_MIN), Ok(CacheConfig::new(CACHE_BYTES_MIN)));
    }

    #[test]
    fn every_key_has_a_table() {
        let tables = [&b"i1"[..], b"d", b"n", b"f", b"c", b"x", b""].map(Table::of);
        let names = tables.map(Table::name);
        assert_eq!(names, ["inodes", "entries", "content", "chunks", "chunks", "others", "others"]);
    }
}
