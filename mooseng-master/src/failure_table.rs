//! The table of failed transfers between chunkservers, by source and target. Pure.
//!
//! A failure does not show which end is at fault, so it counts against both. The table expires nothing: each user
//! decides how long a failure matters. Repair, balancing and write chains each have their own tables, so a failure that
//! one of them has seen does not affect the others.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::ServerId;

/// The failures of one server in one role: as a source, or as a target.
#[derive(Debug, Default)]
struct Failures {
    last_at: Duration,
    /// The number of failures with each server at the other end.
    by_peer: BTreeMap<ServerId, u32>,
}

impl Failures {
    fn add(&mut self, peer: Option<ServerId>, now: Duration) {
        self.last_at = now;
        if let Some(peer) = peer {
            let count = self.by_peer.entry(peer).or_default();
            *count = count.saturating_add(1);
        }
    }
}

/// Failed transfers, with one record for each source and one for each target.
#[derive(Debug, Default)]
pub(crate) struct FailureTable {
    sources: BTreeMap<ServerId, Failures>,
    targets: BTreeMap<ServerId, Failures>,
}

impl FailureTable {
    /// Records a failed transfer. It has no `source` if that is unknown, or cannot be the cause.
    pub(crate) fn record(&mut self, source: Option<ServerId>, target: ServerId, now: Duration) {
        if let Some(source) = source {
            self.sources.entry(source).or_default().add(Some(target), now);
        }
        self.targets.entry(target).or_default().add(source, now);
    }

    /// Returns how often a source has failed with a target.
    pub(crate) fn count(&self, source: ServerId, target: ServerId) -> u32 {
        self.sources.get(&source).and_then(|failures| failures.by_peer.get(&target)).copied().unwrap_or(0)
    }

    /// Returns the number of targets with which a source has failed.
    pub(crate) fn count_targets_of(&self, source: ServerId) -> usize {
        self.sources.get(&source).map_or(0, |failures| failures.by_peer.len())
    }

    /// Returns the number of sources with which a target has failed.
    pub(crate) fn count_sources_of(&self, target: ServerId) -> usize {
        self.targets.get(&target).map_or(0, |failures| failures.by_peer.len())
    }

    /// Returns when a server last failed as a source.
    pub(crate) fn last_as_source(&self, server: ServerId) -> Option<Duration> {
        self.sources.get(&server).map(|failures| failures.last_at)
    }

    /// Returns when a server last failed as a target.
    pub(crate) fn last_as_target(&self, server: ServerId) -> Option<Duration> {
        self.targets.get(&server).map(|failures| failures.last_at)
    }

    /// Iterates over the servers that have failed as targets, in the order of their ids.
    pub(crate) fn targets(&self) -> impl Iterator<Item = ServerId> {
        self.targets.keys().copied()
    }

    /// Drops the records of all targets. Their failures still count against the sources.
    pub(crate) fn forget_targets(&mut self) {
        self.targets.clear();
    }

    /// Drops both records of a server. Its failures still count against the servers at the other end.
    pub(crate) fn forget_server(&mut self, server: ServerId) {
        self.sources.remove(&server);
        self.targets.remove(&server);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ServerId = ServerId::from_raw(1);
    const B: ServerId = ServerId::from_raw(2);
    const C: ServerId = ServerId::from_raw(3);

    fn second(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    /// Returns a table in which these transfers have failed, one per second from second 1.
    fn table(failures: &[(Option<ServerId>, ServerId)]) -> FailureTable {
        let mut table = FailureTable::default();
        for (number, (source, target)) in (1..).zip(failures) {
            table.record(*source, *target, second(number));
        }
        table
    }

    #[test]
    fn failures_count_in_one_direction() {
        let table = table(&[(Some(A), B), (Some(A), B), (Some(A), C)]);
        assert_eq!([table.count(A, B), table.count(A, C), table.count(B, A)], [2, 1, 0]);
        assert_eq!([table.count_targets_of(A), table.count_targets_of(B)], [2, 0]);
        assert_eq!([table.count_sources_of(B), table.count_sources_of(A)], [1, 0]);
    }

    #[test]
    fn each_role_keeps_its_latest_failure() {
        let table = table(&[(Some(A), B), (Some(C), A), (Some(A), C)]);
        assert_eq!(table.last_as_source(A), Some(second(3)));
        assert_eq!(table.last_as_target(A), Some(second(2)));
        assert_eq!(table.last_as_source(B), None);
    }

    #[test]
    fn failure_without_a_source_counts_only_against_the_target() {
        let table = table(&[(None, C), (None, B)]);
        assert_eq!(Vec::from_iter(table.targets()), [B, C]);
        assert_eq!(table.last_as_target(B), Some(second(2)));
        assert_eq!(table.count_sources_of(B), 0);
    }

    #[test]
    fn forgotten_targets_still_count_against_their_sources() {
        let mut table = table(&[(Some(A), B), (Some(A), C)]);
        table.forget_targets();
        assert_eq!(table.targets().count(), 0);
        assert_eq!((table.count(A, B), table.count_targets_of(A)), (1, 2));
    }

    #[test]
    fn forgotten_server_leaves_the_records_of_its_peers() {
        let mut table = table(&[(Some(A), B), (Some(B), C)]);
        table.forget_server(B);
        assert_eq!((table.last_as_source(B), table.last_as_target(B)), (None, None));
        assert_eq!((table.last_as_source(A), table.last_as_target(C)), (Some(second(1)), Some(second(2))));
    }
}
