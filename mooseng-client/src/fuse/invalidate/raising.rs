//! Remembers the length that the kernel had before a raise, which a request on its way may still name
//! (docs/design/reading.md).

use std::ops::RangeInclusive;
use std::time::Duration;

use mooseng_types::{Attributes, InodeId};

use super::{IN_FLIGHT, Kernel};

/// The raises of a file's length in one period of `IN_FLIGHT`.
#[derive(Debug, Clone, Copy)]
struct Period {
    /// The least length before any of them.
    from: u64,
    first_at: Duration,
    last_at: Duration,
}

/// The last two periods, which hold all raises that are more recent than `IN_FLIGHT`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Raises([Option<Period>; 2]);

impl Raises {
    fn add(&mut self, from: u64, now: Duration) {
        match &mut self.0[1] {
            Some(last) if now < last.first_at + IN_FLIGHT => {
                (last.from, last.last_at) = (last.from.min(from), now)
            }
            _ => self.0 = [self.0[1], Some(Period { from, first_at: now, last_at: now })],
        }
    }

    /// Records that the kernel has had at least this length since a call that no truncation can have overlapped.
    pub(super) fn settle(&mut self, length: u64) {
        self.0.iter_mut().flatten().for_each(|period| period.from = period.from.max(length));
    }
}

impl Kernel {
    /// Records that the mount has raised the kernel's length, at any point of a program's call.
    pub(super) fn record_raise(&self, inode: InodeId, length: u64, now: Duration) {
        self.shard(inode).lock().change(inode, |sent| {
            if sent.shortest < length {
                sent.raises.add(sent.shortest, now);
            }
            (sent.shortest, sent.longest) = (sent.shortest.max(length), sent.longest.max(length));
        });
    }

    /// Reduces the bounds of the kernel's length to what this process knows for certain.
    pub(in crate::fuse) fn drop_assumed_length(&self, attr: &Attributes, now: Duration) {
        if !self.has_seen(attr.inode) {
            // An open that is not suspect would confirm the upper bound.
            self.mark_suspect(attr.inode, now);
            self.adopt(attr, now);
        }
        self.shard(attr.inode).lock().change(attr.inode, |sent| {
            if std::mem::take(&mut sent.is_shortest_assumed) {
                sent.shortest = 0;
            }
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
            let recent = sent
                .raises
                .0
                .iter()
                .flatten()
                .filter(|it| since < it.last_at && now < it.last_at + IN_FLIGHT);
            recent.map(|it| it.from).fold(sent.shortest, u64::min)..=sent.longest
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mooseng_types::FileKind;

    use super::*;
    use crate::file::Pages;
    use crate::fuse::Root;

    const FILE: InodeId = InodeId::from_raw(7);
    const STEP: Duration = Duration::from_millis(600);

    fn attr(size: u64) -> Attributes {
        Attributes::new(FILE, FileKind::File).with(|it| it.size = size)
    }

    fn kernel_with(size: u64) -> Kernel {
        let kernel = Kernel::new(Root(InodeId::ROOT), STEP, Arc::new(mooseng_env::SystemClock::default()));
        kernel.record_attr(&attr(size), Duration::ZERO);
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
    }

    #[test]
    fn old_length_expires_while_the_file_keeps_growing() {
        let kernel = kernel_with(0);
        (1..=4).for_each(|step| kernel.record_raise(FILE, step.into(), step * STEP));
        assert_eq!(kernel.possible_lengths(FILE, Duration::ZERO, 4 * STEP), 2..=4);
    }

    #[test]
    fn first_attributes_of_a_successor_prove_no_length() {
        let kernel = kernel_with(10);
        kernel.drop_assumed_length(&attr(10), STEP);
        assert_eq!(kernel.possible_lengths(FILE, STEP, STEP), 10..=10, "for the first worker");
        let kernel = Kernel::new(Root(InodeId::ROOT), STEP, Arc::new(mooseng_env::SystemClock::default()));
        kernel.inherit(STEP);
        kernel.record_attr(&attr(10), STEP);
        kernel.drop_assumed_length(&attr(10), STEP);
        assert_eq!(kernel.possible_lengths(FILE, STEP, STEP), 0..=10);
        kernel.record_raise(FILE, 10, STEP);
        kernel.drop_assumed_length(&attr(10), STEP);
        assert_eq!(kernel.possible_lengths(FILE, STEP, STEP), 10..=10, "after a raise");
    }

    #[test]
    fn late_open_does_not_trust_the_length_of_an_earlier_process() {
        let kernel = Kernel::new(Root(InodeId::ROOT), STEP, Arc::new(mooseng_env::SystemClock::default()));
        kernel.inherit(STEP);
        assert!(!kernel.opens(&attr(10), Pages::Unknown, 9 * STEP));
        kernel.drop_assumed_length(&attr(10), 20 * STEP);
        assert!(!kernel.opens(&attr(10), Pages::Right, 20 * STEP));
        assert_eq!(kernel.possible_lengths(FILE, STEP, 20 * STEP), 0..=u64::MAX);
    }

    #[test]
    fn both_lengths_are_possible_after_another_mounts_truncation() {
        let kernel = kernel_with(10);
        kernel.record_attr(&attr(3), STEP);
        assert_eq!(kernel.possible_lengths(FILE, STEP, STEP), 3..=10);
    }
}
