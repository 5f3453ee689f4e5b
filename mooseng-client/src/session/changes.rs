//! Stamps of recent local changes and invalidations, to detect replies that may predate them. Pure.

use std::time::Duration;

use ahash::HashMap;
use mooseng_types::InodeId;

/// Maximum number of tracked changes. On overflow, all earlier requests count as stale.
const CHANGES_MAX: usize = 1 << 15;

/// The time of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Asked {
    /// The client's stamp, which counts requests and changes.
    pub stamp: u64,
    /// The client's clock.
    pub at: Duration,
}

/// The recent changes.
#[derive(Debug)]
pub(super) struct Changes {
    while_: Duration,
    /// The current and the previous period.
    stamps: [HashMap<InodeId, u64>; 2],
    turn: Duration,
    /// The stamp that applies to all objects after an overflow.
    all: u64,
}

impl Changes {
    /// Creates a tracker that keeps changes for at least this long.
    pub(super) fn new(while_: Duration) -> Self {
        Self { while_, stamps: Default::default(), turn: Duration::ZERO, all: 0 }
    }

    pub(super) fn note(&mut self, inode: InodeId, stamp: u64, now: Duration) {
        if now.saturating_sub(self.turn) >= self.while_ {
            self.turn = now;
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
    pub(super) fn has(&self, inode: InodeId) -> bool {
        self.stamps.iter().any(|stamps| stamps.contains_key(&inode))
    }

    /// Whether the reply to a request made at `asked` may lack a change of this object.
    pub(super) fn is_since(&self, inode: InodeId, asked: Asked, now: Duration) -> bool {
        let is_forgotten = now.saturating_sub(asked.at) >= self.while_;
        let at = self.stamps.iter().filter_map(|stamps| stamps.get(&inode)).copied().fold(self.all, u64::max);
        is_forgotten || at >= asked.stamp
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
    fn a_change_counts_for_what_was_asked_for_before_and_what_is_not_remembered_counts_as_changed() {
        let mut changes = Changes::new(SECOND);
        let asked = |stamp, at| Asked { stamp, at };
        changes.note(inode(1), 5, SECOND);
        let is_since =
            |changes: &Changes, raw, stamp| changes.is_since(inode(raw), asked(stamp, SECOND), SECOND);
        assert_eq!([4, 5, 6].map(|stamp| is_since(&changes, 1, stamp)), [true, true, false]);
        assert!(!is_since(&changes, 2, 4));
        assert!(changes.is_since(inode(2), asked(4, SECOND), 2 * SECOND), "too long ago to know");
        (0..=CHANGES_MAX as u64).for_each(|raw| changes.note(inode(100 + raw), 10 + raw, SECOND));
        assert!(is_since(&changes, 2, 7));
        assert!(changes.stamps.iter().map(HashMap::len).sum::<usize>() <= 2 * CHANGES_MAX);
    }
}
