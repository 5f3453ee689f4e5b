//! The pages that the kernel may hold without content, after a partial write or a refused read. The kernel reads such
//! pages synchronously, in folios of any size, and passes an error on to the program. The mount must therefore not
//! mistake their reads for read-ahead, which it may refuse.

use std::ops::Range;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Unfilled {
    /// One range around all partial writes.
    written: Range<u64>,
    /// The most bytes that one of them has touched, in whole pages. The kernel makes no larger folio for a write.
    written_folio_max: u64,
    /// One range around all refused reads.
    refused: Range<u64>,
    /// Counts the additions, so that the end of a drop can detect those made since its start.
    additions: u32,
}

impl Unfilled {
    pub(super) fn add_write(&mut self, range: Range<u64>, page_size: u64) {
        let pages = range.start - range.start % page_size..range.end.next_multiple_of(page_size);
        if pages == range {
            return;
        }
        self.written_folio_max = self.written_folio_max.max(pages.end - pages.start);
        widen(&mut self.written, pages);
        self.additions = self.additions.wrapping_add(1);
    }

    pub(super) fn add_refusal(&mut self, range: Range<u64>) {
        widen(&mut self.refused, range);
        self.additions = self.additions.wrapping_add(1);
    }

    pub(super) fn additions(&self) -> u32 {
        self.additions
    }

    /// Forgets the pages after a drop, unless the drop may have missed some.
    pub(super) fn clear_unless_added_since(&mut self, additions: u32) {
        if self.additions == additions {
            *self = Self { additions, ..Self::default() };
        }
    }

    pub(super) fn overlaps(&self, range: &Range<u64>) -> bool {
        overlap(&self.written, range) || overlap(&self.refused, range)
    }

    /// Whether a read is certainly read-ahead. The kernel may also read any single page synchronously.
    pub(super) fn is_read_ahead(&self, range: &Range<u64>, page_size: u64) -> bool {
        let length = range.end - range.start;
        let may_be_written = overlap(&self.written, range) && length <= self.written_folio_max;
        length > page_size && !may_be_written && !overlap(&self.refused, range)
    }

    /// Whether a read of other pages may be the read-ahead beside the synchronous read of a partly written page.
    pub(super) fn may_accompany_written(&self, range: &Range<u64>) -> bool {
        !self.written.is_empty() && !self.overlaps(range)
    }
}

fn widen(hull: &mut Range<u64>, range: Range<u64>) {
    *hull = if hull.is_empty() { range } else { hull.start.min(range.start)..hull.end.max(range.end) };
}

fn overlap(first: &Range<u64>, second: &Range<u64>) -> bool {
    first.start < second.end && second.start < first.end
}
