//! File names of copies: the chunk id in 16 hexadecimal digits and, for a shard, `.p` and its index in two decimal
//! digits. The rest depends on the directory. A full copy's name never continues with `p`, and only canonical names are
//! parsed, so no name is ambiguous.

use std::fmt;

use mooseng_types::{ChunkId, ReplicaId};

/// The extension of a data file.
pub(super) const DATA: &str = "data";
/// The extension of a sidecar.
pub(crate) const META: &str = "meta";
/// The extension of a sidecar in `incoming/` whose copy is being deleted.
pub(super) const DELETED: &str = "deleted";
/// Hexadecimal digits of a chunk's number.
const CHUNK_DIGITS: usize = 16;

/// The common prefix of a copy's file names.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stem(pub(super) ReplicaId);

impl fmt::Display for Stem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0.chunk().raw())?;
        if self.0.is_full_copy() { Ok(()) } else { write!(f, ".p{:02}", self.0.index()) }
    }
}

impl Stem {
    /// Splits `name` into its copy and the text after the stem's dot.
    pub(super) fn split(name: &str) -> Option<(ReplicaId, &str)> {
        let (digits, rest) = name.split_once('.')?;
        let canonical = digits.len() == CHUNK_DIGITS
            && digits.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        if !canonical {
            return None;
        }
        let chunk = ChunkId::from_raw(u64::from_str_radix(digits, 16).ok()?);
        let Some(after_p) = rest.strip_prefix('p') else { return Some((ReplicaId::full_copy(chunk), rest)) };
        let (digits, rest) = after_p.split_once('.')?;
        let canonical = digits.len() == 2 && digits.bytes().all(|digit| digit.is_ascii_digit());
        let index = digits.parse().ok().filter(|index| canonical && *index != 0)?;
        Some((ReplicaId::new(chunk, index)?, rest))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn replica(chunk: u64, index: u8) -> ReplicaId {
        ReplicaId::new(ChunkId::from_raw(chunk), index).unwrap()
    }

    #[test]
    fn file_names_are_stable() {
        assert_eq!(Stem(replica(0x123f, 0)).to_string(), "000000000000123f");
        assert_eq!(Stem(replica(0x123f, 7)).to_string(), "000000000000123f.p07");
        assert_eq!(Stem(replica(u64::MAX, 48)).to_string(), "ffffffffffffffff.p48");
        assert_eq!(Stem::split("000000000000123f.data"), Some((replica(0x123f, 0), "data")));
        assert_eq!(Stem::split("000000000000123f.p07.data"), Some((replica(0x123f, 7), "data")));
        assert_eq!(Stem::split("000000000000123f.p48.3.meta.old"), Some((replica(0x123f, 48), "3.meta.old")));
    }

    #[test]
    fn non_canonical_name_is_rejected() {
        let indexes = ["p00", "p49", "p99", "p7", "p007", "p+7", "p", "p 7", "p0x", "P07", "07"];
        for index in indexes {
            let name = format!("000000000000123f.{index}.data");
            let taken = Stem::split(&name).filter(|(_, rest)| *rest == "data");
            assert_eq!(taken, None, "{name}");
        }
        for name in
            ["123f.data", "000000000000123F.data", "+00000000000123f.data", "000000000000123f", ".data"]
        {
            assert_eq!(Stem::split(name), None, "{name}");
        }
        assert_eq!(Stem::split("000000000000123f.p07"), None);
    }

    proptest! {
        #[test]
        fn only_canonical_names_round_trip(
            chunk: u64, index in 0..=ReplicaId::INDEX_MAX,
            other in "[0-9a-fA-F+]{15,17}\\.(p[0-9+]{0,3}\\.)?(data|0\\.meta)",
        ) {
            let name = format!("{}.0.data", Stem(replica(chunk, index)));
            prop_assert_eq!(Stem::split(&name), Some((replica(chunk, index), "0.data")));
            if let Some((replica, rest)) = Stem::split(&other) {
                prop_assert_eq!(format!("{}.{rest}", Stem(replica)), other);
            }
        }
    }
}
