//! Rolling hash of a replica's state, chained over every row change in log order.
//!
//! Replicas that have applied the same entries have the same hash. Once a replica diverges, through a bug, faulty
//! memory or a different release, its hash stays different. Local behavior, such as flush timing and where rows are
//! held, does not affect it.
//!
//! ```text
//! change:  next = xxh3(hash | xxh3(key) | xxh3(value) | key length, and 2^63 if deleted)    each u64 little-endian
//! entry:   next = xxh3(hash | index | the counters)                                         each u64 little-endian
//! ```
//!
//! The hash is no defense against a malicious master, which could falsify its rows as well as its hash.

use xxhash_rust::xxh3::xxh3_64;

use crate::counters::Counters;
use crate::settings::Totals;

/// The bit of the key length that marks a deletion. No key is that long.
const DELETED: u64 = 1 << 63;

/// The hash so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RollingHash(u64);

fn hash<const N: usize>(words: [u64; N]) -> u64 {
    let mut bytes = [[0; 8]; N];
    for (bytes, word) in bytes.iter_mut().zip(words) {
        *bytes = word.to_le_bytes();
    }
    // 0 is reserved for an unknown hash.
    xxh3_64(bytes.as_flattened()).max(1)
}

impl RollingHash {
    /// The hash of a store that predates hashing. It stays unknown, because it would omit the earlier changes.
    pub(crate) const UNKNOWN: Self = Self(0);
    /// The hash of an empty state.
    pub(crate) const START: Self = Self(1);

    pub(crate) fn from_raw(hash: u64) -> Self {
        Self(hash)
    }

    pub(crate) fn known(self) -> Option<u64> {
        (self != Self::UNKNOWN).then_some(self.0)
    }

    /// Adds a row update or deletion to the hash.
    pub(crate) fn change(&mut self, key: &[u8], value: Option<&[u8]>) {
        if *self != Self::UNKNOWN {
            let deleted = if value.is_none() { DELETED } else { 0 };
            let value = value.map_or(0, xxh3_64);
            self.0 = hash([self.0, xxh3_64(key), value, key.len() as u64 | deleted]);
        }
    }

    /// Adds the completion of the entry at `index` to the hash. The counters are included here because they change with
    /// most entries but are only occasionally written as a row.
    pub(crate) fn entry(&mut self, index: u64, counters: &Counters) {
        if *self != Self::UNKNOWN {
            let Counters { next_inode, next_chunk, next_session, next_server, totals } = *counters;
            let Totals { inodes, used_bytes, chunks } = totals;
            let next_server = next_server.into();
            self.0 = hash([
                self.0,
                index,
                next_inode,
                next_chunk,
                next_session,
                next_server,
                inodes,
                used_bytes,
                chunks,
            ]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(f: impl FnOnce(&mut RollingHash)) -> RollingHash {
        let mut rolling = RollingHash::START;
        f(&mut rolling);
        rolling
    }

    #[test]
    fn hash_covers_every_field_of_a_change() {
        let counters = Counters::default();
        let changed = Counters { next_server: 2, ..counters };
        let all = [
            RollingHash::START,
            after(|r| r.change(b"k", Some(b"v"))),
            after(|r| r.change(b"kv", Some(b""))),
            after(|r| r.change(b"", Some(b"kv"))),
            after(|r| r.change(b"k", Some(b"w"))),
            after(|r| r.change(b"k", Some(b""))),
            after(|r| r.change(b"k", None)),
            after(|r| r.change(b"l", None)),
            after(|r| (r.change(b"k", None), r.change(b"l", None)).0),
            after(|r| (r.change(b"l", None), r.change(b"k", None)).0),
            after(|r| r.entry(1, &counters)),
            after(|r| r.entry(2, &counters)),
            after(|r| r.entry(1, &changed)),
        ];
        for (at, one) in all.iter().enumerate() {
            assert!(all[..at].iter().all(|other| other != one), "{at}");
        }
    }

    /// The hash must be stable because replicas of different releases compare it.
    #[test]
    fn hash_matches_golden_value() {
        let mut rolling = RollingHash::START;
        rolling.change(b"key", Some(b"value"));
        rolling.change(b"key", None);
        rolling.entry(7, &Counters::default());
        assert_eq!(rolling.known(), Some(9_346_613_165_048_768_514));
    }

    #[test]
    fn unknown_hash_stays_unknown() {
        let mut rolling = RollingHash::UNKNOWN;
        rolling.change(b"key", None);
        rolling.entry(7, &Counters::default());
        assert_eq!(rolling.known(), None);
    }
}
