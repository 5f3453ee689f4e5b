//! Remembers for a while that a chunkserver has failed a write, so that writers keep away from it. Pure.
//!
//! Each user states how long a failure counts, and what ends it sooner:
//!
//! | user | consequence | ends sooner |
//! |---|---|---|
//! | [`Liveness`](super::liveness::Liveness), for a silent server | it must answer a probe before it gets requests | when it responds |
//! | `Liveness`, for a broken path | it goes to the end of new chains | never |
//! | a write lease, across regions | its new chunk is placed elsewhere | when the chain succeeds or a grant fails |
//! | the reservations for small files | new reservations exclude it | when newer failures displace it |
//!
//! Readers use [`HedgePolicy`](crate::pure::file::HedgePolicy) instead. It avoids a server until that responds, not
//! for a fixed time.

use std::time::Duration;

use mooseng_types::ServerId;

/// One failure of a server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ServerFailure {
    at: Duration,
    forgiven_at: Duration,
}

impl ServerFailure {
    /// Records a failure at `now` that counts for the time `remembered_for`.
    pub(crate) fn new(now: Duration, remembered_for: Duration) -> Self {
        Self { at: now, forgiven_at: now + remembered_for }
    }

    /// Whether it still counts.
    pub(crate) fn is_remembered(self, now: Duration) -> bool {
        now < self.forgiven_at
    }

    /// Whether it has happened at `time` or later.
    pub(crate) fn happened_since(self, time: Duration) -> bool {
        self.at >= time
    }
}

/// How long, and of how many servers, [`FailedServers`] keeps failures.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Retention {
    pub(crate) time: Duration,
    pub(crate) servers_max: usize,
}

/// The servers that have failed recently, each with its last failure.
#[derive(Debug, Default)]
pub(crate) struct FailedServers {
    /// Oldest first.
    failures: Vec<(ServerId, ServerFailure)>,
}

impl FailedServers {
    /// Records a failure, which replaces the server's earlier one. A full list drops its oldest.
    pub(crate) fn record(&mut self, server: ServerId, now: Duration, retention: Retention) {
        self.failures.retain(|(other, _)| *other != server);
        if self.failures.len() >= retention.servers_max {
            self.failures.remove(0);
        }
        self.failures.push((server, ServerFailure::new(now, retention.time)));
    }

    /// Drops the failures that no longer count.
    pub(crate) fn expire(&mut self, now: Duration) {
        self.failures.retain(|(_, failure)| failure.is_remembered(now));
    }

    /// Drops all failures.
    pub(crate) fn clear(&mut self) {
        self.failures.clear();
    }

    /// Returns the servers as of the last [`expire`](Self::expire), the one with the oldest failure first.
    pub(crate) fn servers(&self) -> impl Iterator<Item = ServerId> {
        self.failures.iter().map(|(server, _)| *server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETENTION: Retention = Retention { time: Duration::from_secs(10), servers_max: 3 };

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    /// Records a failure of each server, a second apart from time 0 on.
    fn failed(servers: &[u32]) -> FailedServers {
        let mut failed = FailedServers::default();
        for (second, server) in (0..).zip(servers) {
            failed.record(ServerId::from_raw(*server), seconds(second), RETENTION);
        }
        failed
    }

    fn listed(failed: &FailedServers) -> Vec<u32> {
        failed.servers().map(ServerId::raw).collect()
    }

    #[test]
    fn failure_counts_until_its_time_is_over() {
        let failure = ServerFailure::new(seconds(5), seconds(3));
        assert!(failure.is_remembered(Duration::from_millis(7999)));
        assert!(!failure.is_remembered(seconds(8)));
    }

    #[test]
    fn failure_concerns_only_requests_from_before_it() {
        let failure = ServerFailure::new(seconds(5), seconds(3));
        assert!(failure.happened_since(seconds(5)));
        assert!(!failure.happened_since(seconds(6)));
    }

    #[test]
    fn each_server_is_forgiven_at_its_own_time() {
        let mut failed = failed(&[7, 3, 5]);
        failed.expire(seconds(9));
        assert_eq!(listed(&failed), [7, 3, 5]);
        failed.expire(seconds(11));
        assert_eq!(listed(&failed), [5]);
    }

    #[test]
    fn repeated_failure_restarts_the_time_and_displaces_no_other() {
        let mut failed = failed(&[7, 3, 5, 3]);
        assert_eq!(listed(&failed), [7, 5, 3]);
        failed.expire(seconds(12));
        assert_eq!(listed(&failed), [3]);
    }

    #[test]
    fn full_list_drops_the_oldest_failure() {
        assert_eq!(listed(&failed(&[7, 3, 5, 9])), [3, 5, 9]);
    }

    #[test]
    fn clearing_forgives_all() {
        let mut failed = failed(&[7, 3]);
        failed.clear();
        assert_eq!(failed.servers().count(), 0);
    }
}
