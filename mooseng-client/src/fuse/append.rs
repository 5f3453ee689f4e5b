//! Places appends at the file's end, where the kernel may not expect it (docs/design/fuse.md).

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::FuseFs;
use super::files::Write;
use crate::runtime::kernel_leases::KernelCache as _;
use crate::runtime::write_call::WriteCall;
use crate::{OpenFile, Result};

/// How long a reply waits for the removal of a page, which the kernel may keep locked until that reply.
const PAGE_WAIT: Duration = Duration::from_millis(50);

/// The part of a file that the kernel has copied an append to.
#[derive(Debug)]
struct CachedPart {
    range: Range<u64>,
    page_size: u64,
}

impl CachedPart {
    /// Returns the range of the pages that it fills to their end.
    fn completed_pages(&self) -> Range<u64> {
        let floor = |offset: u64| offset - offset % self.page_size;
        floor(self.range.start)..floor(self.range.end)
    }

    /// Whether it only completes a page. The kernel ends a request there if that page is not cached.
    fn may_have_rest(&self) -> bool {
        let pages = self.completed_pages();
        pages.start < self.range.start
            && pages.end == self.range.end
            && pages.end - pages.start == self.page_size
    }

    /// Whether it lies within a page that the kernel may keep locked.
    fn is_within_page(&self) -> bool {
        self.may_have_rest() || self.completed_pages().is_empty()
    }
}

impl FuseFs {
    /// Appends. If the end is not where the kernel expected, its cached length and pages are invalidated.
    pub(super) fn append(&self, file: &OpenFile, write: &Write, data: &[u8]) -> Result<()> {
        let inode = file.inode();
        let is_direct = file.bypasses_pages.load(Ordering::Relaxed) || write.flags.0 & libc::O_DIRECT != 0;
        let cached = (!is_direct && !self.client.config().exclusive).then(|| CachedPart {
            range: write.offset..write.offset + data.len() as u64,
            page_size: mooseng_env::disk::page_size(),
        });
        if let Some(part) = cached.as_ref().filter(|part| !part.is_within_page()) {
            // Readers would find the data there as soon as the length rises, although it may belong elsewhere.
            self.kernel.invalidate_pages(inode, part.completed_pages());
        }
        let split_call =
            cached.as_ref().filter(|part| part.may_have_rest()).map(|_| WriteCall::of(write.ids.thread));
        if self.client.append_part(file, data, split_call)? == write.offset {
            return Ok(());
        }
        self.kernel.invalidate_attributes(inode);
        self.client.stale_pages.note(inode);
        if cached.is_some_and(|part| part.is_within_page()) && file.inode.was_read.load(Ordering::Relaxed) {
            mooseng_env::waits::begin();
            self.client.stale_pages.await_dropped(&[inode], PAGE_WAIT);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_a_page_may_have_a_rest() {
        let kind = |range| {
            let part = CachedPart { range, page_size: 100 };
            (part.may_have_rest(), part.is_within_page())
        };
        assert_eq!(kind(150..200), (true, true));
        assert_eq!((kind(150..199), kind(100..150)), ((false, true), (false, true)));
        for range in [100..200, 150..201, 150..300] {
            assert_eq!(kind(range), (false, false));
        }
    }
}
