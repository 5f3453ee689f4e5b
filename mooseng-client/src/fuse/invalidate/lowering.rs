//! Lets the kernel learn that another client has truncated an open file (docs/design/reading.md).
//!
//! Only attributes or a short read lower its length, and it ignores both if they overlap an invalidation or a write.

use mooseng_types::{Attributes, InodeId};

use super::turns::Stage;
use super::{Kernel, SentAttr, UNKNOWN_LENGTH};
use crate::fuse::settling::{self, Activity};
use crate::fuse::short_read::{Answer, PageRead, Prospect};

impl SentAttr {
    /// Returns the length that the kernel probably has.
    fn length(&self) -> u64 {
        self.shrunk_from.max(self.size).max(self.shortest)
    }

    /// Records the file's length, and returns whether the kernel may have a greater one.
    fn note_size(&mut self, size: u64) -> bool {
        self.shrunk_from = if size < self.length() { self.length() } else { 0 };
        self.turns.note_size(size);
        self.shrunk_from > 0
    }

    /// Records the reply to a short read that ends at `end`, and returns what remains to be done.
    fn note_short_read(&mut self, end: u64, size: u64, prospect: Prospect) -> Sequel {
        self.shortest = self.shortest.min(end);
        if end != size {
            self.turns.note_disturbance();
        }
        if matches!(prospect, Prospect::Disturbed | Prospect::Overlapped) && self.turns.note_doubt() {
            return Sequel::DropPages;
        }
        if end == size {
            (self.shrunk_from, self.size) = (0, self.size.min(size));
            self.longest = if self.longest == UNKNOWN_LENGTH { size } else { self.longest };
        }
        Sequel::Nothing
    }
}

/// What the reply to a short read leaves to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(in crate::fuse) enum Sequel {
    Nothing,
    /// The kernel may have ignored the length, and would serve the padding from its cache.
    DropPages,
}

impl Kernel {
    /// Records that these attributes may have to lower the kernel's length, if so, and returns whether they do.
    pub(in crate::fuse) fn note_shrinking(&self, attr: &Attributes) -> bool {
        self.note_size(attr.inode, attr.size)
    }

    /// Like [`Self::note_shrinking`], for a file's present length.
    pub(in crate::fuse) fn note_size(&self, inode: InodeId, size: u64) -> bool {
        self.shard(inode).lock().sent.get_mut(&inode).is_some_and(|sent| sent.note_size(size))
    }

    /// Whether the kernel may learn a lower length from a synchronous read that no refusal has announced.
    pub(super) fn may_lower_unannounced(&self, inode: InodeId) -> bool {
        let may_lower = |sent: &SentAttr| sent.shrunk_from > 0 && sent.has_unfilled_pages;
        self.shard(inode).lock().sent.get(&inode).is_some_and(may_lower)
    }

    /// Whether a short read may have to lower the kernel's length to this size.
    fn needs_lowering(&self, inode: InodeId, size: u64) -> bool {
        let needs = |sent: &mut SentAttr| sent.note_size(size) || sent.longest == UNKNOWN_LENGTH;
        self.shard(inode).lock().sent.get_mut(&inode).is_some_and(needs)
    }

    /// Whether the reply to a read could give the kernel a length above `size`, in place of the right one. The kernel may
    /// also be about to take that from another reply.
    pub(in crate::fuse) fn may_mislead(&self, inode: InodeId, read: &PageRead, size: u64) -> bool {
        let is_taken = || self.shard(inode).lock().sent.get(&inode).is_some_and(|sent| sent.turns.is_taken());
        read.is_one_page_behind(size) && (self.needs_lowering(inode, size) || is_taken())
    }

    /// Records that the kernel is writing pages of a file.
    pub(in crate::fuse) fn record_written_pages(&self, inode: InodeId) {
        self.shard(inode)
            .lock()
            .change(inode, |sent| (sent.has_pages, sent.has_unfilled_pages) = (true, true));
    }

    /// Records that the kernel is getting pages of a file of this size.
    pub(in crate::fuse) fn record_read_pages(&self, inode: InodeId, read: &PageRead, size: u64) {
        self.shard(inode).lock().change(inode, |sent| {
            sent.has_pages = true;
            sent.note_size(size);
            sent.turns.note_progress(read, &*self.clock);
        });
    }

    /// Answers a short read. `size` returns the file's present length.
    pub(in crate::fuse) fn answer_short_read(
        &self,
        inode: InodeId,
        read: &PageRead,
        size: impl Fn() -> u64,
        reply: impl FnOnce(Answer),
    ) -> Sequel {
        let needs_turn = self.needs_lowering(inode, size()) || self.may_mislead(inode, read, size());
        let turn = needs_turn.then(|| self.take_turn(inode, read)).flatten();
        // Another read may have lowered the length during the wait.
        let (thread, size) = (read.thread, size());
        let prospect = turn.filter(|_| self.needs_lowering(inode, size)).unwrap_or(Prospect::Unneeded);
        let is_read_ahead = || settling::await_activity(thread, &*self.clock) == Activity::AwaitsPage;
        let (answer, mut sequel) = (read.answer(size, prospect, is_read_ahead), Sequel::Nothing);
        self.shard(inode).lock().change(inode, |sent| match answer {
            Answer::Data => sequel = sent.note_short_read(read.end(), size, prospect),
            Answer::Refusal => {
                sent.has_unfilled_pages = true;
                if turn.is_some() {
                    sent.turns.note_refusal(read);
                }
            }
        });
        reply(answer);
        let next = match answer {
            _ if prospect == Prospect::Unneeded => None,
            // The kernel applies the reply to read-ahead while it takes it.
            Answer::Data => (!read.has_several_pages()).then_some(Stage::Applying { thread }),
            Answer::Refusal => {
                Some(Stage::Repeating { thread, first: read.range.start, last: size.max(read.range.start) })
            }
        };
        if turn.is_some() {
            self.pass_turn(inode, next);
        }
        sequel
    }

    /// Records that all pages of a file are about to be dropped. Returns `false` if there are none, and the
    /// invalidation would only make the kernel miss a lower length.
    pub(super) fn begin_drop(&self, inode: InodeId) -> bool {
        let is_needed = |sent: &mut SentAttr| {
            sent.has_unfilled_pages = false;
            std::mem::take(&mut sent.has_pages) || sent.shrunk_from == 0
        };
        self.shard(inode).lock().sent.get_mut(&inode).is_none_or(is_needed)
    }
}

#[cfg(test)]
mod tests;
