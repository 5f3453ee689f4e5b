//! Lets the kernel learn that another client has truncated an open file (docs/design/reading.md).
//!
//! Only attributes or a short read lower its length, and it ignores both if they overlap an invalidation.

use std::time::Duration;

use mooseng_types::{Attributes, InodeId};

use super::{Kernel, SentAttr};

/// The time for a request to get from the kernel to the table of calls.
const NEXT_REQUEST: Duration = Duration::from_millis(2);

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
        self.shard(attr.inode).lock().sent.get_mut(&attr.inode).is_some_and(|sent| sent.note_size(attr.size))
    }

    /// Records that the kernel is getting or writing pages of a file.
    pub(in crate::fuse) fn record_pages(&self, inode: InodeId) {
        self.shard(inode).lock().sent.entry(inode).and_modify(|sent| sent.has_pages = true);
    }

    /// Runs `answer`, which replies to a thread's read of pages from a file of this size.
    pub(in crate::fuse) fn answer_read(&self, inode: InodeId, size: u64, thread: u32, answer: impl FnOnce()) {
        let is_shrinking = self.shard(inode).lock().sent.get_mut(&inode).is_some_and(|sent| {
            sent.has_reader = sent.note_size(size);
            sent.has_reader
        });
        if is_shrinking { self.lowering.answer(inode, thread, &*self.clock, answer) } else { answer() }
    }

    /// Records a short read that gives the kernel the exact length.
    pub(in crate::fuse) fn record_lowered(&self, inode: InodeId, size: u64) {
        if let Some(sent) = self.shard(inode).lock().sent.get_mut(&inode) {
            (sent.shrunk_from, sent.size) = (0, sent.size.min(size));
        }
    }

    /// Lets the last reader of a shrinking file apply its reply and send its next request. Returns `false` if no reply
    /// was sent since the last call.
    pub(super) fn await_reader(&self, inode: InodeId) -> bool {
        let take = |sent: &mut SentAttr| std::mem::take(&mut sent.has_reader);
        let has_reader = self.shard(inode).lock().sent.get_mut(&inode).is_some_and(take);
        if has_reader {
            self.lowering.wait(inode, &*self.clock);
            self.clock.sleep(NEXT_REQUEST);
        }
        has_reader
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

    use mooseng_types::FileKind;

    use super::*;
    use crate::fuse::Root;

    #[test]
    fn shrinking_file_is_invalidated_only_if_it_has_pages() {
        let kernel =
            Kernel::new(Root(InodeId::ROOT), Duration::ZERO, Arc::new(mooseng_env::SystemClock::default()));
        let inode = InodeId::from_raw(7);
        let attr = |size| Attributes::new(inode, FileKind::File).with(|it| it.size = size);
        let drops = || [(); 2].map(|()| kernel.begin_drop(inode));
        kernel.record_attr(&attr(900), Duration::ZERO);
        assert_eq!((kernel.note_shrinking(&attr(900)), drops()), (false, [true; 2]));
        assert!(kernel.note_shrinking(&attr(10)));
        kernel.record_attr(&attr(10), Duration::ZERO);
        assert_eq!((kernel.note_shrinking(&attr(10)), drops()), (true, [false; 2]));
        kernel.record_pages(inode);
        assert_eq!(drops(), [true, false]);
        kernel.answer_read(inode, 10, 0, || kernel.record_lowered(inode, 10));
        assert_eq!([(); 2].map(|()| kernel.await_reader(inode)), [true, false]);
        assert_eq!((kernel.note_shrinking(&attr(10)), drops()), (false, [true; 2]));
    }
}
