//! Stamps of recent local changes and invalidations, to detect replies that may predate them. Pure.

use std::time::Duration;

use ahash::HashMap;
use mooseng_types::InodeId;

/// Maximum number of tracked changes. On overflow, all earlier requests count as stale.
const CHANGES_MAX: usize = 1 << 15;

/// The time of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestStamp {
    /// The client's stamp, which counts requests and changes.
    pub stamp: u64,
    /// The client's clock.
    pub at: Duration,
}

/// The recent changes.
#[derive(Debug)]
pub(crate) struct Changes {
    retention: Duration,
    /// The stamp of each object's last change, in the current period of `retention` and in the previous one.
    stamps: [HashMap<InodeId, u64>; 2],
    period_start: Duration,
    /// The stamp that applies to all objects after an overflow.
    all: u64,
}

impl Changes {
    /// Creates a tracker that keeps changes for at least this long.
    pub(crate) fn new(retention: Duration) -> Self {
        Self { retention, stamps: Default::default(), period_start: Duration::ZERO, all: 0 }
    }

    pub(crate) fn note(&mut self, inode: InodeId, stamp: u64, now: Duration) {
        if now.saturating_sub(self.period_start) >= self.retention {
            self.period_start = now;
            self.stamps.swap(0, 1);
            self.stamps[0].clear();
        }
        if self.stamps[0].len() >= CHANGES_MAX {
            self.stamps[0].clear();
            self.all = stamp;
        }
        self.stamps[0].insert(inode, stamp);
    }

    /// Whether this object has changed lately.
    pub(crate) fn has(&self, inode: InodeId) -> bool {
        self.stamps.iter().any(|stamps| stamps.contains_key(&inode))
    }

    /// Whether the reply to a request made at `requested_at` may lack a change of this object.
    pub(crate) fn is_since(&self, inode: InodeId, requested_at: RequestStamp, now: Duration) -> bool {
        let is_too_old = now.saturating_sub(requested_at.at) >= self.retention;
        let changed_at =
            self.stamps.iter().filter_map(|stamps| stamps.get(&inode)).copied().fold(self.all, u64::max);
        is_too_old || changed_at >= requested_at.stamp
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn inode(raw: u64) -> InodeId {
        InodeId::from_raw(raw)
    }

    #[test]
    fn change_makes_earlier_and_expired_requests_stale() {
        let mut changes = Changes::new(SECOND);
        let requested_at = |stamp, at| RequestStamp { stamp, at };
        changes.note(inode(1), 5, SECOND);
        let is_since =
            |changes: &Changes, raw, stamp| changes.is_since(inode(raw), requested_at(stamp, SECOND), SECOND);
        assert_eq!([4, 5, 6].map(|stamp| is_since(&changes, 1, stamp)), [true, true, false]);
        assert!(!is_since(&changes, 2, 4));
        assert!(changes.is_since(inode(2), requested_at(4, SECOND), 2 * SECOND), "too long ago to know");
        for raw in 0..=CHANGES_MAX as u64 {
            changes.note(inode(100 + raw), 10 + raw, SECOND);
        }
        assert!(is_since(&changes, 2, 7));
        assert!(changes.stamps.iter().map(HashMap::len).sum::<usize>() <= 2 * CHANGES_MAX);
    }
}
