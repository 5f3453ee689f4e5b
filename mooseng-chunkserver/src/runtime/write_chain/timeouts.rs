//! The timeouts of forwarded requests.

use std::time::Duration;

use crate::service::request::Request;

/// How long a request to a live server may make no progress.
pub(super) struct Timeouts {
    base: Duration,
    /// Added per server after the next one.
    per_downstream: Duration,
    max: Duration,
}

const WRITE_TIMEOUTS: Timeouts = Timeouts {
    base: Duration::from_secs(7),
    per_downstream: Duration::from_millis(500),
    max: Duration::from_secs(9),
};
const SYNC_TIMEOUTS: Timeouts = Timeouts {
    base: Duration::from_secs(45),
    per_downstream: Duration::from_secs(1),
    max: Duration::from_secs(55),
};

impl Timeouts {
    pub(super) fn of(request: &Request) -> Duration {
        let limits = match request {
            Request::Write(write) if !write.sync => WRITE_TIMEOUTS,
            Request::Extents(extents) if !extents.sync => WRITE_TIMEOUTS,
            Request::Read(_) => WRITE_TIMEOUTS,
            // A truncation is synced before it is acknowledged.
            Request::Write(_)
            | Request::Sync(_)
            | Request::Truncate(_)
            | Request::Deliver(_)
            | Request::Extents(_)
            | Request::Packed(_) => SYNC_TIMEOUTS,
        };
        let downstream = u32::try_from(request.downstream_count()).unwrap_or(u32::MAX);
        (limits.base + limits.per_downstream * downstream).min(limits.max)
    }
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::pb;

    use super::super::{PROBE_AFTER, PROBE_TIMEOUT};
    use super::*;

    #[test]
    fn timeouts_grow_upstream_and_stay_below_client_timeouts() {
        let limit = |sync, downstream| {
            let chain = vec![pb::ServerAddress::default(); downstream];
            Timeouts::of(&Request::Write(pb::WriteChunkRequest { sync, chain, ..Default::default() }))
        };
        for downstream in 0..4 {
            assert!(limit(false, downstream) < limit(false, downstream + 1));
            assert!(limit(true, downstream) < limit(true, downstream + 1));
        }
        assert!(limit(false, 15) < Duration::from_secs(10));
        assert!(limit(true, 15) < Duration::from_secs(60));
        assert!(PROBE_AFTER + PROBE_TIMEOUT < WRITE_TIMEOUTS.base);
    }

    #[test]
    fn truncate_and_synced_write_use_sync_timeout() {
        let write = |sync| Request::Write(pb::WriteChunkRequest { sync, ..Default::default() });
        let cut = Request::Truncate(pb::TruncateChunkRequest::default());
        assert!(
            Timeouts::of(&write(false)) < Timeouts::of(&cut),
            "a slow disk must not count as a silent server"
        );
        assert_eq!(Timeouts::of(&cut), Timeouts::of(&write(true)));
        assert_eq!(Timeouts::of(&cut), Timeouts::of(&Request::Sync(pb::SyncChunkRequest::default())));
    }
}
