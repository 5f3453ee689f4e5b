//! Lets the kernel learn that another client has truncated an open file (docs/design/reading.md).
//!
//! Only attributes or a short read lower its length, and it ignores both if they overlap an invalidation or a write.

use mooseng_types::{Attributes, InodeId};

use super::turns::Stage;
use super::{Kernel, SentAttr};
use crate::fuse::settling;
use crate::fuse::short_read::{Answer, PageRead, Prospect};

impl SentAttr {
    /// Returns the length that the kernel probably has.
    fn length(&self) -> u64 {
        self.shrunk_from.max(self.size).max(self.shortest)
    }

    /// Records the file's length, and returns whether the kernel may have a greater one.
    fn note_size(&mut self, size: u64) -> bool {
        self.shrunk_from = if size < self.length() { self.length() } else { 0 };
        self.shrunk_from > 0
    }
}

impl Kernel {
    /// Records that these attributes may have to lower the kernel's length, if so, and returns whether they do.
    pub(in crate::fuse) fn note_shrinking(&self, attr: &Attributes) -> bool {
        self.note_size(attr.inode, attr.size)
    }

    fn note_size(&self, inode: InodeId, size: u64) -> bool {
        self.shard(inode).lock().sent.get_mut(&inode).is_some_and(|sent| sent.note_size(size))
    }

    /// Records that the kernel is writing pages of a file.
    pub(in crate::fuse) fn record_written_pages(&self, inode: InodeId) {
        self.shard(inode).lock().change(inode, |sent| sent.has_pages = true);
    }

    /// Records that the kernel is getting pages of a file of this size.
    pub(in crate::fuse) fn record_read_pages(&self, inode: InodeId, size: u64) {
        self.shard(inode).lock().change(inode, |sent| {
            sent.has_pages = true;
            sent.note_size(size);
            sent.turns.note_progress(&*self.clock);
        });
    }

    /// Answers a short read. `size` returns the file's present length.
    pub(in crate::fuse) fn answer_short_read(
        &self,
        inode: InodeId,
        read: &PageRead,
        size: impl Fn() -> u64,
        reply: impl FnOnce(Answer),
    ) {
        let turn = self.note_size(inode, size()).then(|| self.take_turn(inode, read));
        // Another read may have lowered the length during the wait.
        let (thread, end, size) = (read.thread, read.end(), size());
        let prospect = turn.filter(|_| self.note_size(inode, size)).unwrap_or(Prospect::Unneeded);
        let answer = read.answer(size, prospect, || settling::waits_for_page(thread, &*self.clock));
        if answer == Answer::Data {
            self.shard(inode).lock().change(inode, |sent| {
                sent.shortest = sent.shortest.min(end);
                if end != size {
                    sent.turns.note_disturbance();
                } else if prospect != Prospect::Overlapped {
                    (sent.shrunk_from, sent.size) = (0, sent.size.min(size));
                }
            });
        }
        reply(answer);
        let next = match answer {
            _ if prospect == Prospect::Unneeded => None,
            // The kernel applies the reply to read-ahead while it takes it.
            Answer::Data => (!read.has_several_pages()).then_some(Stage::Applying { thread }),
            Answer::Refusal => Some(Stage::Repeating { thread, last: size.max(read.range.start) }),
        };
        if turn.is_some() {
            self.pass_turn(inode, next);
        }
    }

    /// Records that all pages of a file are about to be dropped. Returns `false` if there are none, and the
    /// invalidation would only make the kernel miss a lower length.
    pub(super) fn begin_drop(&self, inode: InodeId) -> bool {
        let is_needed = |sent: &mut SentAttr| std::mem::take(&mut sent.has_pages) || sent.shrunk_from == 0;
        self.shard(inode).lock().sent.get_mut(&inode).is_none_or(is_needed)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use mooseng_env::SystemClock;
    use mooseng_env::stoppable_clock::StoppableClock;
    use mooseng_types::FileKind;

    use super::*;
    use crate::fuse::Root;
    use crate::fuse::invalidate::notify::InvalidationScope;
    use crate::fuse::invalidate::turns::Disturbance;

    const INODE: InodeId = InodeId::from_raw(7);

    fn attr(size: u64) -> Attributes {
        Attributes::new(INODE, FileKind::File).with(|it| it.size = size)
    }

    fn kernel_with_900_bytes(clock: Arc<dyn mooseng_env::Clock>) -> Kernel {
        let kernel = Kernel::new(Root(InodeId::ROOT), Duration::ZERO, clock);
        kernel.record_attr(&attr(900), Duration::ZERO);
        kernel
    }

    /// Reads pages of 100 bytes from a file that has shrunk to 10.
    fn read(kernel: &Kernel, pages: u64) -> Answer {
        let (read, mut answer) =
            (PageRead { thread: 0, range: 0..100 * pages, returned: 10, page_size: 100 }, None);
        kernel.answer_short_read(INODE, &read, || 10, |it| answer = Some(it));
        answer.unwrap()
    }

    #[test]
    fn shrinking_file_is_invalidated_only_if_it_has_pages() {
        let kernel = kernel_with_900_bytes(Arc::<SystemClock>::default());
        let drops = || [(); 2].map(|()| kernel.begin_drop(INODE));
        assert_eq!((kernel.note_shrinking(&attr(900)), drops()), (false, [true; 2]));
        assert!(kernel.note_shrinking(&attr(10)));
        kernel.record_attr(&attr(10), Duration::ZERO);
        assert_eq!((kernel.note_shrinking(&attr(10)), drops()), (true, [false; 2]));
        kernel.record_read_pages(INODE, 10);
        assert_eq!(drops(), [true, false]);
        assert_eq!(read(&kernel, 9), Answer::Data);
        assert_eq!((kernel.note_shrinking(&attr(10)), drops()), (false, [true; 2]));
    }

    #[test]
    fn only_dropping_all_pages_clears_the_way_for_read_ahead() {
        let answer_after = |scopes: &[InvalidationScope]| {
            let kernel = kernel_with_900_bytes(Arc::<SystemClock>::default());
            scopes.iter().for_each(|scope| kernel.disturb(INODE, Disturbance::Invalidation(*scope), || ()));
            read(&kernel, 9)
        };
        let (attributes, everything) = (InvalidationScope::Attributes, InvalidationScope::Everything);
        assert_eq!(answer_after(&[attributes, everything]), Answer::Data);
        assert_eq!(answer_after(&[everything, attributes]), Answer::Refusal);
        assert_eq!(answer_after(&[InvalidationScope::Pages { from: 0, to: 1 }]), Answer::Refusal);
    }

    #[test]
    fn read_ahead_beside_an_invalidation_is_repeated_before_the_next() {
        let clock = Arc::<StoppableClock>::default();
        let kernel = &kernel_with_900_bytes(Arc::clone(&clock) as _);
        let ((began, beginnings), (unlock, unlocked)) = (sync_channel(0), sync_channel(0));
        let invalidate_twice = move || {
            for _ in 0..2 {
                kernel.disturb(INODE, Disturbance::Invalidation(InvalidationScope::Everything), || {
                    began.send(kernel.note_shrinking(&attr(10))).unwrap();
                    unlocked.recv().unwrap()
                });
            }
        };
        clock.while_stopped(|| {
            std::thread::scope(|scope| {
                scope.spawn(invalidate_twice);
                assert!(beginnings.recv().unwrap());
                assert_eq!(read(kernel, 9), Answer::Refusal);
                unlock.send(()).unwrap();
                while !kernel.shard(INODE).lock().disturbers.is_empty() {
                    std::thread::yield_now();
                }
                assert_eq!(read(kernel, 1), Answer::Data);
                assert!(!beginnings.recv().unwrap(), "the length is lowered first");
                unlock.send(()).unwrap();
            });
        });
    }
}
