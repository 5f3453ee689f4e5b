//! Decides which short reads into the page cache fail (docs/design/reading.md). Pure.
//!
//! A cached read below the length that the kernel remembers does not revalidate attributes. Only a short reply corrects
//! that length after another client's truncation, and the kernel ignores one if anything has touched the attributes
//! since the request. It then keeps the zeros that pad the reply as file content.
//!
//! Read-ahead therefore fails unless its length is certain to count. Programs never see that error: the kernel repeats
//! the read synchronously, one page at a time.

use std::ops::Range;

/// A read into the page cache.
#[derive(Clone, Debug)]
pub(super) struct PageRead {
    pub(super) thread: u32,
    pub(super) range: Range<u64>,
    /// The bytes of the range that the file had.
    pub(super) returned: u64,
    pub(super) page_size: u64,
}

/// What the kernel would do with the length of a short read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Prospect {
    /// It is not known to have a greater one.
    Unneeded,
    /// It takes the length.
    Clear,
    /// It ignores the length if the read began before a recent event, such as a local write.
    Disturbed,
    /// It ignores the length if the read began before an invalidation that is still in progress.
    Overlapped,
}

/// The reply to a short read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Data,
    /// An error, after which the kernel repeats the read.
    Refusal,
}

impl PageRead {
    /// Returns where the returned bytes end.
    pub(super) fn end(&self) -> u64 {
        self.range.start + self.returned
    }

    /// Whether this is certainly read-ahead. A single page may also be a synchronous read.
    pub(super) fn has_several_pages(&self) -> bool {
        self.range.end - self.range.start > self.page_size
    }

    /// Whether this is a single page that starts behind the end of a file of this size. The kernel would take its start
    /// for the length.
    pub(super) fn is_one_page_behind(&self, size: u64) -> bool {
        !self.has_several_pages() && self.range.start > size
    }

    /// Whether this read behind the end must be answered after another thread's or its own thread's read of these pages.
    pub(super) fn must_follow(&self, thread: u32, pages: &Range<u64>, size: u64) -> bool {
        // Its own thread goes on to the end after a full page.
        pages.start < self.range.start && (size < pages.end || thread == self.thread)
    }

    /// Chooses the reply to a short read from a file of this size. `is_read_ahead` examines the reader of a single page.
    pub(super) fn answer(
        &self,
        size: u64,
        prospect: Prospect,
        is_read_ahead: impl FnOnce() -> bool,
    ) -> Answer {
        // With several requests in flight, one far behind the end could win, and the kernel would ignore the others.
        let has_empty_pages = self.has_several_pages() && self.end() + self.page_size <= self.range.end;
        let is_refused = match prospect {
            Prospect::Unneeded => has_empty_pages,
            Prospect::Clear => has_empty_pages && self.end() != size,
            Prospect::Disturbed | Prospect::Overlapped => self.has_several_pages() || is_read_ahead(),
        };
        if is_refused { Answer::Refusal } else { Answer::Data }
    }
}

#[cfg(test)]
mod tests {
    use super::Answer::{Data, Refusal};
    use super::*;

    const PROSPECTS: [Prospect; 4] =
        [Prospect::Unneeded, Prospect::Clear, Prospect::Disturbed, Prospect::Overlapped];

    #[test]
    fn page_behind_the_end_follows_earlier_short_reads_and_those_of_its_thread() {
        let read = PageRead { thread: 1, range: 400..500, returned: 0, page_size: 100 };
        let follows = |thread| {
            [1, 2, 3, 4, 5].map(|page| read.must_follow(thread, &(page * 100..page * 100 + 100), 250))
        };
        assert_eq!(follows(1), [true, true, true, false, false]);
        assert_eq!(follows(2), [false, true, true, false, false]);
    }

    #[test]
    fn only_read_ahead_whose_length_may_be_ignored_fails() {
        for page_size in [4096, 65_536] {
            let answers = |pages: u64, size: u64, is_read_ahead| {
                let read = PageRead {
                    thread: 0,
                    range: page_size..(1 + pages) * page_size,
                    returned: size.saturating_sub(page_size),
                    page_size,
                };
                PROSPECTS.map(|prospect| read.answer(size, prospect, || is_read_ahead))
            };
            assert_eq!(answers(32, 9, false), [Refusal; 4], "far behind the end");
            assert_eq!(answers(32, 32 * page_size, false), [Refusal, Data, Refusal, Refusal]);
            assert_eq!(answers(32, 32 * page_size + 1, false), [Data, Data, Refusal, Refusal]);
            assert_eq!(answers(1, page_size + 9, true), [Data, Data, Refusal, Refusal]);
            assert_eq!(answers(1, 9, false), [Data; 4], "a program would get the error");
        }
    }
}
