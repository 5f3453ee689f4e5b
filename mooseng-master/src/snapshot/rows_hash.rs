//! Hashes all rows of a snapshot in order.

use xxhash_rust::xxh3::Xxh3;

/// XXH3-64 over, for each row: length of the key as u32, key, length of the value as u32, value; little-endian.
#[derive(Clone, Default)]
pub(super) struct RowsHash(Xxh3);

impl RowsHash {
    /// Adds the next row. Keys and values are far below 4 GiB.
    pub(super) fn row(&mut self, key: &[u8], value: &[u8]) {
        for part in [key, value] {
            let length = u32::try_from(part.len()).unwrap_or(u32::MAX);
            self.0.update(&length.to_le_bytes());
            self.0.update(part);
        }
    }

    /// The hash of the rows so far.
    pub(super) fn value(&self) -> u64 {
        self.0.digest()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(rows: &[(&[u8], &[u8])]) -> u64 {
        let mut hash = RowsHash::default();
        for (key, value) in rows {
            hash.row(key, value);
        }
        hash.value()
    }

    #[test]
    fn hash_covers_field_boundaries() {
        let all = [
            hash(&[]),
            hash(&[(b"", b"")]),
            hash(&[(b"ab", b"cd")]),
            hash(&[(b"abc", b"d")]),
            hash(&[(b"a", b"b"), (b"c", b"d")]),
            hash(&[(b"c", b"d"), (b"a", b"b")]),
        ];
        for (at, one) in all.iter().enumerate() {
            assert!(!all[..at].contains(one), "{at}");
        }
    }

    /// The hash must be stable because masters of different releases exchange snapshots.
    #[test]
    fn hash_is_stable() {
        assert_eq!(hash(&[(b"ab", b"cd"), (b"b", b"")]), 8_962_815_519_887_355_666);
    }
}
