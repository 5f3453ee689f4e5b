//! Chooses the disk for a copy, and decides when to move copies from fuller to emptier disks. Does no I/O.

use std::cmp::Reverse;

use mooseng_types::{CHUNK_SIZE, ReplicaId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of full chunks moving between disks at once.
const MOVES_MAX: u64 = 64;

/// A disk that accepts new copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Space {
    /// Its index among the server's disks.
    pub(crate) disk: usize,
    /// Its device; directories on one device share their free space.
    pub(crate) device: u64,
    /// Its size.
    pub(crate) total_bytes: u64,
    /// Excludes the quarantine, which expires by itself.
    pub(crate) used_bytes: u64,
    /// Bytes that may still be written.
    pub(crate) free_space: u64,
}

/// Copies that should be on another disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Surplus {
    /// The source disk.
    pub(crate) disk: usize,
    /// The number of copies to move, if they are full chunks.
    pub(crate) copies: u64,
}

impl Space {
    /// Returns the usage in hundredths of a percent.
    fn share(&self) -> u64 {
        self.share_with(0)
    }

    /// Returns the usage after adding `bytes`.
    fn share_with(&self, bytes: u64) -> u64 {
        let share = u128::from(self.used_bytes + bytes) * 10_000 / u128::from(self.total_bytes.max(1));
        u64::try_from(share).unwrap_or(u64::MAX)
    }

    pub(crate) fn fits_a_chunk(&self) -> bool {
        self.free_space >= CHUNK_SIZE
    }
}

/// Chooses the disk for a new copy; the choice is stable while free space is unchanged. Disks receive copies in
/// proportion to their free space, so all are written concurrently (weighted rendezvous hashing). A disk without space
/// for a full chunk is chosen only if no disk has that space.
pub(crate) fn choose(replica: ReplicaId, spaces: &[Space]) -> Option<usize> {
    let key = [&replica.chunk().raw().to_le_bytes()[..], &[replica.index()]].concat();
    let score = |space: &Space| {
        // The hash's top 53 bits give a uniform number in [0, 1). With the score `weight / -ln(chance)`, each disk has
        // the highest one with a probability that is proportional to its weight.
        let chance = (xxh3_64_with_seed(&key, space.disk as u64) >> 11) as f64 / (1_u64 << 53) as f64;
        space.free_space as f64 / -chance.max(f64::MIN_POSITIVE).ln()
    };
    let candidates = spaces.iter().filter(|space| space.fits_a_chunk());
    let drawn = candidates.max_by(|one, other| score(one).total_cmp(&score(other)));
    drawn.or_else(|| spaces.iter().max_by_key(|space| space.free_space)).map(|space| space.disk)
}

/// Chooses the target for a copy leaving disk `from`: the other disk with the lowest usage after the move.
pub(crate) fn choose_target(from: usize, spaces: &[Space]) -> Option<usize> {
    let others = spaces.iter().filter(|space| space.disk != from && space.fits_a_chunk());
    others.min_by_key(|space| (space.share_with(CHUNK_SIZE), space.disk)).map(|space| space.disk)
}

/// Returns the copies to move off the fullest disk that has a surplus.
pub(crate) fn surplus(spaces: &[Space], percent: u64) -> Option<Surplus> {
    let mut fullest_first: Vec<_> = spaces.iter().collect();
    fullest_first.sort_unstable_by_key(|space| (Reverse(space.share()), space.disk));
    fullest_first.into_iter().find_map(|from| surplus_of(from, spaces, percent))
}

/// Returns the copies to move from one disk to another that is emptier by more than `percent` points. The source never
/// ends up the emptier one, whatever the copy sizes, so copies do not oscillate.
fn surplus_of(from: &Space, spaces: &[Space], percent: u64) -> Option<Surplus> {
    let to = spaces.iter().find(|space| Some(space.disk) == choose_target(from.disk, spaces))?;
    if from.device == to.device || from.share() <= to.share() + percent * 100 {
        return None;
    }
    // The two shares, `used / total`, are compared by cross-multiplication, which avoids rounding.
    let stays_fuller = |copies: &u64| {
        let moved = copies * CHUNK_SIZE;
        let remaining = u128::from(from.used_bytes.saturating_sub(moved)) * u128::from(to.total_bytes);
        remaining >= u128::from(to.used_bytes + moved) * u128::from(from.total_bytes)
            && to.free_space >= moved
    };
    let copies = (1..=MOVES_MAX).take_while(stays_fuller).last()?;
    Some(Surplus { disk: from.disk, copies })
}

#[cfg(test)]
mod tests {
    use mooseng_types::ChunkId;
    use proptest::prelude::*;

    use super::*;

    fn space(disk: usize, used_bytes: u64, total_bytes: u64) -> Space {
        let free_space = total_bytes - used_bytes;
        Space { disk, device: disk as u64, total_bytes, used_bytes, free_space }
    }

    fn replica(chunk: u64) -> ReplicaId {
        ReplicaId::full_copy(ChunkId::from_raw(chunk))
    }

    #[test]
    fn placement_is_proportional_to_free_space() {
        let disks = [
            space(0, 0, 1 << 40),
            space(1, 1 << 40, 3 << 40),
            space(2, 1 << 40, 2 << 40),
            space(3, 0, CHUNK_SIZE - 1),
        ];
        let mut got = [0; 4];
        for chunk in 0..100_000 {
            got[choose(replica(chunk), &disks).unwrap()] += 1;
        }
        for (copies, expected) in got.into_iter().zip([25_000_i32, 50_000, 25_000, 0]) {
            assert!((copies - expected).abs() <= expected / 50, "{got:?}");
        }
        assert_eq!(choose(replica(1), &disks[3..]), Some(3), "a short copy may fit");
        assert_eq!(choose(replica(1), &[]), None);
    }

    #[test]
    fn balancing_skips_same_device_and_full_disks() {
        let full = space(0, 90 << 30, 100 << 30);
        let empty = space(1, 0, 100 << 30);
        assert_eq!(surplus(&[full, empty], 5), Some(Surplus { disk: 0, copies: MOVES_MAX }));
        assert_eq!(surplus(&[full, Space { device: 0, ..empty }], 5), None);
        assert_eq!(surplus(&[full, Space { free_space: CHUNK_SIZE - 1, ..empty }], 5), None);
        assert_eq!(surplus(&[full, empty], 90), None);
        assert_eq!(surplus(&[full], 5), None);
    }

    #[test]
    fn tiny_disk_does_not_block_balancing() {
        let chunks = |disk, used: u64, total: u64| space(disk, used * CHUNK_SIZE, total * CHUNK_SIZE);
        let disks = [chunks(0, 50, 100), chunks(1, 30, 100), chunks(2, 0, 2)];
        assert_eq!(choose_target(0, &disks), Some(1));
        assert_eq!(surplus(&disks, 5), Some(Surplus { disk: 0, copies: 10 }));
        let disks = [chunks(0, 50, 100), chunks(1, 30, 100), chunks(2, 1, 1)];
        assert_eq!(
            surplus(&disks, 5),
            Some(Surplus { disk: 0, copies: 10 }),
            "the fullest disk has no surplus"
        );
    }

    proptest! {
        #[test]
        fn balancing_converges_without_oscillation(
            disks in prop::collection::vec((10..2000u64, 0..100u64), 2..6), percent in 2..20u64, bytes in 1..=CHUNK_SIZE,
        ) {
            let mut disks: Vec<_> = disks.into_iter().enumerate()
                .map(|(disk, (chunks, share))| space(disk, chunks * CHUNK_SIZE / 100 * share, chunks * CHUNK_SIZE)).collect();
            let bytes = bytes.max(CHUNK_SIZE / 8);
            let imbalance = |disks: &[Space]| -> f64 { disks.iter().map(|disk| (disk.used_bytes as f64).powi(2) / disk.total_bytes as f64).sum() };
            let mut rounds = 0;
            while let Some(Surplus { disk, copies }) = surplus(&disks, percent) {
                let to = choose_target(disk, &disks).unwrap();
                let before = imbalance(&disks);
                let moved = bytes * copies;
                (disks[disk].used_bytes, disks[disk].free_space) = (disks[disk].used_bytes - moved, disks[disk].free_space + moved);
                (disks[to].used_bytes, disks[to].free_space) = (disks[to].used_bytes + moved, disks[to].free_space - moved);
                prop_assert!(imbalance(&disks) < before);
                rounds += 1;
                prop_assert!(rounds < 10_000, "it does not end");
            }
            let shares = disks.iter().filter(|disk| disk.total_bytes >= 200 * CHUNK_SIZE).map(Space::share);
            let least = shares.clone().min().unwrap_or(0);
            let most = shares.max().unwrap_or(0);
            prop_assert!(most <= least + percent * 100 + 200, "{disks:?}");
        }
    }
}
