//! A leader's decisions about a shared directory (`docs/design/shared-directories.md`). The data type is in
//! [`mooseng_meta::crdt`], because apply uses it.
//!
//! A *tombstone* is the entry that a removed path leaves behind. It may be collected only once every member has merged
//! the removal. A member's *known vector* states which changes of each member it has merged.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_meta::crdt::{Entry, PathKey, VersionVector};
use mooseng_meta::members::Members;
use mooseng_types::{CellId, TimeNs};

use super::hybrid_clock::far_ahead;

/// What a leader knows about another member.
#[derive(Clone, Debug, Default)]
pub struct Peer {
    /// The member's known vector in its last round that was merged here completely.
    ///
    /// A vector from a report would not do: it could overtake a round with a child of a removed directory.
    pub acknowledged: Option<VersionVector>,
    /// The peers in its latest report.
    pub peers: Option<BTreeSet<CellId>>,
}

/// Why no tombstone may be collected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Blocker {
    /// This member has sent no report or no complete round.
    Silent(CellId),
    /// Another member has admitted this one, and this cell has neither admitted nor evicted it.
    Unknown(CellId),
}

/// Returns the *stable vector*: the changes that every member has merged. Evicted members do not count.
pub fn stable_vector(
    own: CellId,
    known: &VersionVector,
    members: &Members,
    peer: impl Fn(CellId) -> Peer,
) -> Result<VersionVector, Blocker> {
    let is_unknown =
        |cell: &CellId| *cell != own && !members.peers.contains(cell) && !members.evicted.contains(cell);
    members.peers.iter().try_fold(known.clone(), |stable, &cell| {
        let Peer { acknowledged: Some(acknowledged), peers: Some(peers) } = peer(cell) else {
            return Err(Blocker::Silent(cell));
        };
        let merged_by_both = stable.meet(&acknowledged);
        match peers.into_iter().find(is_unknown) {
            Some(new) => Err(Blocker::Unknown(new)),
            None => Ok(merged_by_both),
        }
    })
}

/// A tombstone, as a scan of the map finds it.
#[derive(Clone, Debug)]
pub struct Tombstone {
    /// Its path.
    pub key: PathKey,
    /// Its entry.
    pub entry: Entry,
    /// Whether there is an entry below its path.
    pub has_entries_below: bool,
}

/// Paces a leader's scans for collectable tombstones. A new leader starts with the default.
///
/// A pass starts only if the stable vector has changed, or if the last pass found something, which may have been the
/// last child of a directory. While a member is unreachable, the growing set of tombstones is therefore not scanned.
#[derive(Clone, Debug, Default)]
pub struct Collector {
    /// The stable vector at the start of the current or last pass.
    stable: VersionVector,
    /// The last path that the current pass has examined; `None` between passes.
    cursor: Option<PathKey>,
    /// Whether the current or last pass has found something.
    has_found: bool,
}

impl Collector {
    /// Maximum number of tombstones that one step examines, and so of the paths in one log entry.
    pub const STEP_MAX: usize = 256;

    /// Returns the next paths to collect; often none. `scan` lists up to so many tombstones after a path, in key order.
    pub fn step(
        &mut self,
        stable: &VersionVector,
        scan: impl FnOnce(Option<&PathKey>, usize) -> Vec<Tombstone>,
    ) -> Vec<PathKey> {
        if self.cursor.is_none() {
            if !self.has_found && self.stable == *stable {
                return Vec::new();
            }
            self.stable = stable.clone();
            self.has_found = false;
        }
        let page = scan(self.cursor.as_ref(), Self::STEP_MAX);
        let may_have_more = page.len() >= Self::STEP_MAX;
        self.cursor = if may_have_more { page.last().map(|last| last.key.clone()) } else { None };
        let may_go = |found: &Tombstone| !found.has_entries_below && found.entry.is_collectable(stable);
        let paths: Vec<_> = page.into_iter().filter(may_go).map(|found| found.key).collect();
        self.has_found |= !paths.is_empty();
        paths
    }
}

/// A member whose stamps are far ahead of this leader's clock. Its versions keep the name in conflicts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Skew {
    /// The member.
    pub cell: CellId,
    /// A lower bound of the difference.
    pub ahead: Duration,
}

/// Returns the member that is furthest ahead, given the stamp of each member's latest round.
#[must_use]
pub fn largest_skew(stamps: impl IntoIterator<Item = (CellId, TimeNs)>, wall: TimeNs) -> Option<Skew> {
    let skews =
        stamps.into_iter().filter_map(|(cell, stamp)| Some(Skew { cell, ahead: far_ahead(stamp, wall)? }));
    skews.max_by_key(|skew| skew.ahead)
}

#[cfg(test)]
mod tests {
    use mooseng_meta::crdt::{Actor, Dot, PathHash};
    use mooseng_types::FileName;

    use super::*;

    fn cell(id: u16) -> CellId {
        CellId::from_raw(id)
    }

    fn dot(counter: u64) -> Dot {
        Dot { actor: Actor { cell: cell(1), epoch: 1 }, counter }
    }

    fn upto(counter: u64) -> VersionVector {
        [dot(counter)].into_iter().collect()
    }

    fn tombstone(counter: u64) -> Tombstone {
        let name = FileName::parse(format!("{counter:05}").as_bytes()).unwrap();
        let mut entry = Entry::default();
        entry.remove_directory(dot(counter));
        Tombstone { key: PathKey { parent: PathHash::ROOT, name }, entry, has_entries_below: false }
    }

    #[test]
    fn stable_vector_waits_for_every_member_until_it_is_evicted() {
        let peer = |id: CellId| Peer {
            acknowledged: (id == cell(2)).then(|| upto(5)),
            peers: Some([1, 2, 3].map(cell).into()),
        };
        let stable = |peers: &[u16], evicted: &[u16]| {
            let set = |ids: &[u16]| ids.iter().copied().map(cell).collect();
            stable_vector(cell(1), &upto(9), &Members { peers: set(peers), evicted: set(evicted) }, peer)
        };
        assert_eq!(stable(&[2, 3], &[]), Err(Blocker::Silent(cell(3))));
        assert_eq!(stable(&[2], &[]), Err(Blocker::Unknown(cell(3))));
        assert_eq!(stable(&[2], &[3]), Ok(upto(5)));
        assert_eq!(stable(&[], &[2, 3]), Ok(upto(9)));
    }

    #[test]
    fn collector_takes_stable_tombstones_and_then_stops_scanning() {
        let mut rows: Vec<_> = (1..=700).map(tombstone).collect();
        let mut collector = Collector::default();
        let mut scans = 0;
        for _ in 0..50 {
            // The first tombstone is the parent of the 600th.
            rows[0].has_entries_below = rows.iter().any(|row| row.key == tombstone(600).key);
            let paths = collector.step(&upto(600), |after, limit| {
                scans += 1;
                rows.iter().filter(|row| Some(&row.key) > after).take(limit).cloned().collect()
            });
            assert!(!(rows[0].has_entries_below && paths.contains(&rows[0].key)));
            rows.retain(|row| !paths.contains(&row.key));
        }
        assert_eq!((rows.len(), &rows[0].key, scans), (100, &tombstone(601).key, 5));
        assert_eq!(collector.step(&upto(601), |_, _| rows), [tombstone(601).key]);
    }

    #[test]
    fn only_stamps_far_ahead_are_reported() {
        let at = |seconds| TimeNs::from_timespec(seconds, 0);
        assert_eq!(largest_skew([(cell(1), at(0)), (cell(2), at(1060))], at(1000)), None);
        let skew = largest_skew([(cell(1), at(1061)), (cell(2), at(4600))], at(1000));
        assert_eq!(skew, Some(Skew { cell: cell(2), ahead: Duration::from_secs(3600) }));
    }
}
