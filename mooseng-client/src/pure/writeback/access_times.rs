//! Access times under the `relatime` rule that await write-back.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::{Attributes, InodeFlags, InodeId, TimeNs};

/// How long reads are collected before they are sent together.
const DELAY: Duration = Duration::from_secs(5);
/// Maximum number of objects. A read beyond it is not recorded; the object's next read is.
const PENDING_MAX: usize = 1 << 17;
/// An access time of this age is updated even if the object has not changed since.
const DAY_MS: u64 = 24 * 3600 * 1000;

/// A read that the masters do not know yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Access {
    /// The stored access time that it replaces. Any other means that a later change has superseded the read.
    pub(crate) previous: TimeNs,
    pub(crate) atime: TimeNs,
}

/// The reads that the masters do not know yet.
#[derive(Debug, Default)]
pub(crate) struct AccessTimes {
    pending: BTreeMap<InodeId, Access>,
    /// When the next write-back is due.
    due: Option<Duration>,
}

impl AccessTimes {
    /// Returns the access time that local programs see.
    pub(crate) fn visible(&self, stored: &Attributes) -> TimeNs {
        let pending = self.pending.get(&stored.inode).filter(|access| access.previous == stored.atime);
        pending.map_or(stored.atime, |access| access.atime)
    }

    /// Handles a read at the wall-clock time `wall`. Returns whether the access time changed.
    pub(crate) fn read(&mut self, stored: &Attributes, wall: TimeNs, now: Duration) -> bool {
        let atime = self.visible(stored);
        // The `relatime` rule: the access time is updated if it is no later than the last change, or is a day old.
        let is_outdated = atime <= stored.mtime.max(stored.ctime) || atime.plus_ms(DAY_MS) <= wall;
        let has_room = self.pending.len() < PENDING_MAX || self.pending.contains_key(&stored.inode);
        if !is_outdated || !has_room || stored.flags().has(InodeFlags::IMMUTABLE) || stored.is_in_snapshot() {
            return false;
        }
        self.pending.insert(stored.inode, Access { previous: stored.atime, atime: wall });
        self.due.get_or_insert(now + DELAY);
        true
    }

    /// Drops an object's read, because a program sets its access time.
    pub(crate) fn cancel(&mut self, inode: InodeId) {
        self.pending.remove(&inode);
    }

    /// Whether a write-back should begin. The next one is due a full delay later at the earliest.
    pub(crate) fn take_due(&mut self, now: Duration) -> bool {
        let is_due = self.due.is_some_and(|due| due <= now);
        if is_due {
            self.due = (!self.pending.is_empty()).then_some(now + DELAY);
        }
        is_due && !self.pending.is_empty()
    }

    /// Returns up to `limit` reads from this inode on. They stay visible until [`AccessTimes::stored`].
    pub(crate) fn batch(&self, from: InodeId, limit: usize) -> Vec<(InodeId, Access)> {
        self.pending.range(from..).take(limit).map(|(inode, access)| (*inode, *access)).collect()
    }

    /// Records that the masters have a read.
    pub(crate) fn stored(&mut self, inode: InodeId, sent: Access) {
        match self.pending.get_mut(&inode) {
            Some(access) if *access == sent => drop(self.pending.remove(&inode)),
            // A read since the batch was built must replace the access time that the masters have just stored.
            Some(later) if later.previous == sent.previous => later.previous = sent.atime,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::{FileKind, NewObject};

    use super::*;

    const FILE: InodeId = InodeId::from_raw(7);
    const NOW: Duration = Duration::from_secs(100);

    fn time(ms: u64) -> TimeNs {
        TimeNs::default().plus_ms(ms)
    }

    fn file() -> Attributes {
        let new = NewObject { kind: FileKind::File, mode: 0o644, uid: 0, gid: 0, rdev: 0, target_bytes: 0 };
        new.attributes(FILE, 0, 0, time(1))
    }

    #[test]
    fn only_first_read_after_change_or_day_counts() {
        let mut times = AccessTimes::default();
        assert!(!times.read(&file().with_flags(InodeFlags::IMMUTABLE), time(2), NOW));
        assert_eq!([2, 3].map(|ms| times.read(&file(), time(ms), NOW)), [true, false]);
        assert_eq!(times.visible(&file()), time(2));
        assert!(times.read(&file().with(|attr| attr.ctime = time(4)), time(5), NOW));
        assert_eq!([4, 5].map(|ms| times.read(&file(), time(DAY_MS + ms), NOW)), [false, true]);
        assert_eq!(
            times.visible(&file().with(|attr| attr.atime = time(9))),
            time(9),
            "another client has set it"
        );
    }

    #[test]
    fn read_during_write_back_is_sent_next() {
        let mut times = AccessTimes::default();
        times.read(&file(), time(2), NOW);
        assert_eq!([NOW, NOW + DELAY, NOW + DELAY].map(|now| times.take_due(now)), [false, true, false]);
        let sent = times.batch(FILE, 9)[0].1;
        times.read(&file().with(|attr| attr.mtime = time(3)), time(4), NOW + DELAY);
        times.stored(FILE, sent);
        assert!(times.take_due(NOW + 2 * DELAY));
        let later = Access { previous: time(2), atime: time(4) };
        assert_eq!(times.batch(FILE, 9), [(FILE, later)]);
        times.stored(FILE, later);
        assert!(!times.take_due(NOW + 3 * DELAY));
    }
}
