//! *A copy is removed only while enough verified copies meet the goal, and stays restorable for a while; a row lists no
//! unverified copy* (see docs/design/repair.md). This is observed on the chunkservers, independently of their reports.

use std::collections::BTreeMap;

use mooseng_types::{ChunkVersion, ReplicaId, ServerId};

/// A chunkserver's action on copies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CopyEvent {
    /// It verified every block of these copies.
    Verified(ServerId, Vec<(ReplicaId, ChunkVersion)>),
    /// It quarantined copies.
    Quarantined(Quarantined),
    /// A copy in doubt became the chunk's authoritative content.
    ReconciledInDoubt,
}

/// Copies quarantined by a command that specifies their retention.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Quarantined {
    pub(crate) server: ServerId,
    pub(crate) copies: Vec<(ReplicaId, ChunkVersion)>,
    pub(crate) keep_s: u64,
    /// The copies that the server retains for that long.
    pub(crate) kept: Vec<(ReplicaId, ChunkVersion)>,
    /// The copies that were packed. Retaining them needs free space.
    pub(crate) packed: Vec<ReplicaId>,
}

/// The newest verified version per copy or shard and server. It only grows, so a delayed command is judged with at
/// least the knowledge that the leader had.
#[derive(Debug, Default)]
pub(crate) struct Verified(BTreeMap<ReplicaId, BTreeMap<ServerId, ChunkVersion>>);

impl Verified {
    /// A server has verified copies.
    pub(crate) fn note(&mut self, server: ServerId, copies: &[(ReplicaId, ChunkVersion)]) {
        for &(part, version) in copies {
            let newest = self.0.entry(part).or_default().entry(server).or_insert(version);
            *newest = version.max(*newest);
        }
    }

    fn has(&self, part: ReplicaId, version: ChunkVersion) -> impl Iterator<Item = ServerId> {
        let of_part = self.0.get(&part).into_iter().flatten();
        of_part.filter(move |(_, verified)| **verified >= version).map(|(server, _)| *server)
    }

    /// Checks that a copy added to a row was verified.
    pub(crate) fn counted(&self, server: ServerId, part: ReplicaId, version: ChunkVersion) -> Option<String> {
        let is_verified = self.has(part, version).any(|verified| verified == server);
        (!is_verified).then(|| {
            format!(
                "deletion: the row of {part} lists the copy of {server}, which has not verified {version}"
            )
        })
    }

    /// Checks quarantined copies. `wanted` copies must exist elsewhere; it is `None` if no count applies. A full disk
    /// need not retain a packed copy (docs/formats/chunk-file.md).
    pub(crate) fn check_quarantined(
        &self,
        event: &Quarantined,
        wanted: Option<usize>,
        is_disk_full: bool,
    ) -> Vec<String> {
        let Quarantined { server, copies, keep_s, kept, packed } = event;
        let mut problems = Vec::new();
        for &(part, version) in copies {
            let is_kept = kept.iter().any(|(of, newer)| *of == part && *newer >= version);
            let lacks_space = is_disk_full && packed.contains(&part);
            if !is_kept && !lacks_space {
                problems.push(format!("deletion: {server} does not keep its copy of {part} for {keep_s} s"));
            }
            let others = self.has(part, version).filter(|other| other != server).count();
            if wanted.is_some_and(|wanted| others < wanted) {
                problems.push(format!(
                    "deletion: {server} quarantined {part} in {version} with only {others} other copies verified"
                ));
            }
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::ChunkId;

    use super::*;

    #[test]
    fn quarantine_needs_verified_copies_and_retention() {
        let [one, two, three] = [1, 2, 3].map(ServerId::from_raw);
        let (part, version) = (ReplicaId::full_copy(ChunkId::from_raw(7)), ChunkVersion::from_raw);
        let mut verified = Verified::default();
        verified.note(one, &[(part, version(4))]);
        verified.note(two, &[(part, version(3)), (part, version(2))]);
        assert!(verified.counted(one, part, version(4)).is_none());
        assert!(
            verified.counted(two, part, version(4)).is_some()
                && verified.counted(three, part, version(1)).is_some()
        );
        let copies = vec![(part, version(3))];
        let event =
            Quarantined { server: three, copies: copies.clone(), keep_s: 2, kept: copies, packed: vec![] };
        let problems = |event: &Quarantined, wanted, is_disk_full| {
            verified.check_quarantined(event, wanted, is_disk_full).len()
        };
        assert_eq!(problems(&event, Some(2), false), 0);
        assert_eq!(problems(&Quarantined { server: two, ..event.clone() }, Some(2), false), 1);
        assert_eq!(problems(&Quarantined { server: two, ..event.clone() }, None, false), 0);
        let deleted = Quarantined { kept: vec![], ..event };
        assert_eq!([false, true].map(|is_full| problems(&deleted, Some(2), is_full)), [1, 1]);
        let packed = Quarantined { packed: vec![part], ..deleted };
        assert_eq!([false, true].map(|is_full| problems(&packed, Some(2), is_full)), [1, 0]);
        assert_eq!(problems(&packed, Some(3), true), 1);
    }
}
