//! Remembers the length that the kernel had before a raise, which a request on its way may still name
//! (docs/design/reading.md).

use std::ops::RangeInclusive;
use std::time::Duration;

use mooseng_types::InodeId;

use super::{IN_FLIGHT, Kernel};

/// The raises of a file's length since the last pause of `IN_FLIGHT`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Raise {
    /// The least length before any of them.
    pub(super) from: u64,
    last_at: Duration,
}

impl Raise {
    fn is_recent(&self, now: Duration) -> bool {
        now < self.last_at + IN_FLIGHT
    }
}

impl Kernel {
    /// Records that the mount has raised the kernel's length, at any point of a program's call.
    pub(super) fn record_raise(&self, inode: InodeId, length: u64, now: Duration) {
        self.shard(inode).lock().change(inode, |sent| {
            if sent.shortest < length {
                let earlier = sent.raise.filter(|it| it.is_recent(now)).map_or(u64::MAX, |it| it.from);
                sent.raise = Some(Raise { from: earlier.min(sent.shortest), last_at: now });
            }
            (sent.shortest, sent.longest) = (sent.shortest.max(length), sent.longest.max(length));
        });
    }

    /// Returns the lengths that the kernel may have had when it made a request, which it did after `since`.
    pub(in crate::fuse) fn possible_lengths(
        &self,
        inode: InodeId,
        since: Duration,
        now: Duration,
    ) -> RangeInclusive<u64> {
        self.shard(inode).lock().sent.get(&inode).map_or(0..=u64::MAX, |sent| {
            let raise = sent.raise.filter(|it| it.is_recent(now) && it.last_at > since);
            raise.map_or(sent.shortest, |it| it.from.min(sent.shortest))..=sent.longest
        })
    }

    /// Forgets the raises before the reply to a truncation. The kernel makes the next such request only after that reply.
    pub(in crate::fuse) fn forget_raises(&self, inode: InodeId) {
        self.shard(inode).lock().change(inode, |sent| sent.raise = None);
    }

    /// Exempts a file's record from the next eviction.
    pub(in crate::fuse) fn keep(&self, inode: InodeId) {
        self.shard(inode).lock().change(inode, |sent| sent.is_kept = true);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mooseng_types::{Attributes, FileKind};

    use super::super::{SHARDS, TRACKED_MAX};
    use super::*;
    use crate::fuse::Root;

    const FILE: InodeId = InodeId::from_raw(7);
    const STEP: Duration = Duration::from_millis(600);

    fn attr(inode: InodeId, size: u64) -> Attributes {
        Attributes::new(inode, FileKind::File).with(|it| it.size = size)
    }

    fn kernel_with(size: u64) -> Kernel {
        let kernel = Kernel::new(Root(InodeId::ROOT), STEP, Arc::new(mooseng_env::SystemClock::default()));
        kernel.record_attr(&attr(FILE, size), Duration::ZERO);
        kernel
    }

    #[test]
    fn length_before_a_raise_stays_possible_for_a_while() {
        let kernel = kernel_with(10);
        kernel.record_raise(FILE, 20, STEP);
        kernel.record_raise(FILE, 30, 2 * STEP);
        assert_eq!(kernel.possible_lengths(FILE, STEP, 3 * STEP), 10..=30);
        assert_eq!(kernel.possible_lengths(FILE, STEP, 4 * STEP), 30..=30, "after a pause");
        assert_eq!(kernel.possible_lengths(FILE, 2 * STEP, 3 * STEP), 30..=30, "for a later handle");
        kernel.record_length(FILE, 15);
        assert_eq!(kernel.possible_lengths(FILE, STEP, 3 * STEP), 15..=30, "after a write");
        kernel.forget_raises(FILE);
        assert_eq!(kernel.possible_lengths(FILE, STEP, 3 * STEP), 30..=30, "after a truncation");
    }

    #[test]
    fn both_lengths_are_possible_after_another_mounts_truncation() {
        let kernel = kernel_with(10);
        kernel.record_attr(&attr(FILE, 3), STEP);
        assert_eq!(kernel.possible_lengths(FILE, STEP, STEP), 3..=10);
    }

    #[test]
    fn kept_record_survives_one_eviction() {
        let kernel = kernel_with(10);
        let evict = |round: usize| {
            for number in round * TRACKED_MAX..(round + 1) * TRACKED_MAX {
                kernel.record_attr(&attr(InodeId::from_raw(FILE.raw() + (number * SHARDS) as u64), 0), STEP);
            }
            kernel.possible_lengths(FILE, STEP, STEP)
        };
        kernel.keep(FILE);
        assert_eq!([1, 2].map(evict), [10..=10, 0..=u64::MAX]);
    }
}
