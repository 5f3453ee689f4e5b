//! Whether a chunk with too few good replicas can be rebuilt from the intact blocks of its damaged ones.
//!
//! Chunkservers report only the bad blocks that reads have hit. A rebuild is therefore tried until its sources have found a block
//! that too few of them can supply, which ends the attempts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::{ChunkVersion, ServerId};

/// A damaged replica on a server that is up: the server, the index, the version and the known bad blocks.
pub(crate) type Damaged<'a> = (ServerId, u8, ChunkVersion, &'a [u32]);

/// The salvage options from a chunk's damaged replicas.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Salvage {
    /// Damaged replicas of one version that may complete the chunk. Empty if they cannot.
    pub(crate) sources: Vec<(ServerId, ChunkVersion)>,
    /// A block of the copies, or a row of the shards, that is known to be beyond repair.
    pub(crate) lost_block: Option<u32>,
    /// A server in the chunk's row that has lost its copy and has space for a new one.
    pub(crate) target: Option<ServerId>,
}

impl Salvage {
    /// For a chunk without a good copy. Copies of different versions are not mixed; the newest version that may be complete is used.
    pub(crate) fn of_copies(damaged: &[Damaged<'_>], committed: ChunkVersion) -> Self {
        let mut by_version: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for &copy in damaged {
            let (_, index, version, _) = copy;
            if index == 0 && version >= committed {
                by_version.entry(Reverse(version)).or_default().push(copy);
            }
        }
        let all = by_version.values().map(|copies| Self::of(copies, 1));
        // This takes the first version that has sources, or else the newest, which may name the lost block.
        all.min_by_key(|salvage| salvage.sources.is_empty()).unwrap_or_default()
    }

    /// For a chunk with `data` data shards, of which those with the indexes `good` are undamaged.
    pub(crate) fn of_shards(damaged: &[Damaged<'_>], committed: ChunkVersion, good: &[u8], data: u8) -> Self {
        // A damaged shard helps only if no other has its index. Index 0 is a full copy.
        let mut seen: BTreeSet<u8> = good.iter().copied().chain([0]).collect();
        let mut shards = Vec::new();
        for &shard in damaged {
            let (_, index, version, _) = shard;
            if version == committed && !seen.contains(&index) {
                seen.insert(index);
                shards.push(shard);
            }
        }
        Self::of(&shards, usize::from(data).saturating_sub(good.len()))
    }

    /// Each block has to be intact in `needed` of the `replicas`.
    fn of(replicas: &[Damaged<'_>], needed: usize) -> Self {
        if replicas.len() < needed {
            return Self::default();
        }
        let is_lost = |block: &u32| replicas.iter().filter(|(.., bad)| !bad.contains(block)).count() < needed;
        let lost_block = replicas.iter().flat_map(|(.., bad)| bad.iter().copied()).filter(is_lost).min();
        if lost_block.is_some() {
            return Self { sources: Vec::new(), lost_block, target: None };
        }
        let sources = replicas.iter().map(|(server, _, version, _)| (*server, *version)).collect();
        Self { sources, lost_block, target: None }
    }

    /// Whether a rebuild may succeed.
    pub(crate) fn is_possible(&self) -> bool {
        !self.sources.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMITTED: ChunkVersion = ChunkVersion::from_raw(3);

    fn damaged(server: u32, index: u8, version: u32, bad: &[u32]) -> Damaged<'_> {
        (ServerId::from_raw(server), index, ChunkVersion::from_raw(version), bad)
    }

    fn summary(salvage: &Salvage) -> (Vec<u32>, Option<u32>) {
        (salvage.sources.iter().map(|(server, _)| server.raw()).collect(), salvage.lost_block)
    }

    #[test]
    fn copies_are_salvaged_unless_a_block_is_lost() {
        let of = |copies: &[Damaged<'_>]| summary(&Salvage::of_copies(copies, COMMITTED));
        assert_eq!(of(&[damaged(1, 0, 3, &[1]), damaged(2, 0, 3, &[12])]), (vec![1, 2], None));
        assert_eq!(of(&[damaged(1, 0, 3, &[1, 7]), damaged(2, 0, 3, &[7])]), (vec![], Some(7)));
        assert_eq!(of(&[damaged(1, 0, 2, &[]), damaged(2, 0, 3, &[7])]), (vec![], Some(7)), "one is stale");
        assert_eq!(of(&[damaged(1, 0, 3, &[]), damaged(2, 0, 4, &[])]), (vec![2], None));
        assert_eq!(of(&[damaged(1, 0, 3, &[]), damaged(2, 0, 4, &[7])]), (vec![1], None));
        assert_eq!(of(&[damaged(1, 2, 3, &[])]), (vec![], None), "a shard is no copy");
    }

    #[test]
    fn shard_salvage_needs_enough_intact_rows() {
        let of = |shards: &[Damaged<'_>]| summary(&Salvage::of_shards(shards, COMMITTED, &[4, 5, 6], 4));
        let one = damaged(1, 1, 3, &[1, 5]);
        let two = damaged(2, 2, 3, &[5]);
        assert_eq!(of(&[one, two, damaged(3, 3, 3, &[1])]), (vec![1, 2, 3], None));
        assert_eq!(of(&[one, two, damaged(3, 3, 3, &[5])]), (vec![], Some(5)));
        assert_eq!(of(&[one, two, damaged(3, 3, 5, &[]), damaged(7, 4, 3, &[])]), (vec![], Some(5)));
        assert_eq!(of(&[]), (vec![], None));
    }
}
