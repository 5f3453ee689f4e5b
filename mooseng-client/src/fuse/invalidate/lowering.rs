//! Lets the kernel learn that another client has truncated an open file (docs/design/reading.md).
//!
//! Only attributes or a short read lower its length, and it ignores both if they overlap an invalidation.

use mooseng_types::{Attributes, InodeId};

use super::{Kernel, SentAttr};

impl SentAttr {
    /// Returns the length that the kernel probably has.
    fn length(&self) -> u64 {
        self.shrunk_from.max(self.size).max(self.shortest)
    }
}

impl Kernel {
    /// Records that these attributes may have to lower the kernel's length, if so, and returns whether they do.
    pub(in crate::fuse) fn note_shrinking(&self, attr: &Attributes) -> bool {
        self.shard(attr.inode).lock().sent.get_mut(&attr.inode).is_some_and(|sent| {
            sent.shrunk_from = if attr.size < sent.length() { sent.length() } else { 0 };
            sent.shrunk_from > 0
        })
    }

    /// Records that the kernel is getting or writing pages of a file.
    pub(in crate::fuse) fn record_pages(&self, inode: InodeId) {
        self.shard(inode).lock().sent.entry(inode).and_modify(|sent| sent.has_pages = true);
    }

    /// Runs `answer`, which gives a thread the pages up to the end of a file. The kernel lowers its length to that
    /// only if no invalidation comes between.
    pub(in crate::fuse) fn answer_short_read(
        &self,
        inode: InodeId,
        end: u64,
        thread: u32,
        answer: impl FnOnce(),
    ) {
        let lowers = self.shard(inode).lock().sent.get(&inode).is_some_and(|sent| end < sent.length());
        self.record_end(inode, end);
        let answer = || {
            self.shard(inode)
                .lock()
                .sent
                .entry(inode)
                .and_modify(|it| (it.has_pages, it.shrunk_from) = (true, 0));
            answer();
        };
        if lowers { self.lowering.answer(inode, thread, &*self.clock, answer) } else { answer() }
    }

    /// Records that all pages of a file are about to be dropped. Returns `false` if there are none, and the
    /// invalidation would only make the kernel miss a lower length.
    fn begin_drop(&self, inode: InodeId) -> bool {
        let is_needed = |sent: &mut SentAttr| std::mem::take(&mut sent.has_pages) || sent.shrunk_from == 0;
        self.shard(inode).lock().sent.get_mut(&inode).is_none_or(is_needed)
    }

    /// Drops all pages after another client's change, without disturbing a reply that lowers the length.
    pub(super) fn drop_stale_pages(&self, inode: InodeId) {
        if self.begin_drop(inode) {
            self.lowering.wait(inode, &*self.clock);
            self.invalidate_content(inode);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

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
        kernel.answer_short_read(inode, 10, 0, || {});
        assert_eq!((kernel.note_shrinking(&attr(10)), drops()), (false, [true; 2]));
    }
}
