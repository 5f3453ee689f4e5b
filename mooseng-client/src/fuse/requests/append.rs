//! Places appends at the file's end, where the kernel may not expect it (docs/design/fuse.md).

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_env::disk::page_size;
use mooseng_env::waits;

use super::files::Write;
use crate::fuse::FuseFs;
use crate::runtime::meta_cache::kernel_leases::KernelCache as _;
use crate::{OpenFile, Result};

/// How long a reply waits for the removal of a page, which the kernel may keep locked until that reply.
const PAGE_WAIT: Duration = Duration::from_millis(50);
/// The kernel may split one `write(2)` into two requests. Other clients wait this long for the second, so that their
/// appends do not land in between. It is shorter than the life of an idle write lease.
const REST_WAIT: Duration = Duration::from_millis(500);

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

    /// Whether the kernel may continue the call in another request. It ends one after a partly written folio that it has not
    /// cached, and every folio ends with a page.
    fn may_have_rest(&self) -> bool {
        !self.range.start.is_multiple_of(self.page_size) && self.range.end.is_multiple_of(self.page_size)
    }

    /// Whether it lies within a page that the kernel may keep locked.
    fn is_within_page(&self) -> bool {
        let length = self.range.end - self.range.start;
        self.completed_pages().is_empty() || (self.may_have_rest() && length < self.page_size)
    }
}

impl FuseFs {
    /// Appends. If the end is not where the kernel expected, its cached length and pages are invalidated.
    pub(crate) fn append(&self, file: &OpenFile, write: &Write, data: &[u8]) -> Result<()> {
        let inode = file.inode();
        let is_direct = file.bypasses_pages.load(Ordering::Relaxed) || write.flags.0 & libc::O_DIRECT != 0;
        let is_cached = !is_direct && !self.client.config().exclusive;
        let part =
            CachedPart { range: write.offset..write.offset + data.len() as u64, page_size: page_size() };
        let is_split = is_cached && part.may_have_rest();
        let appended_at = self.client.append_part(file, data, is_split.then_some(REST_WAIT))?;
        if appended_at == write.offset {
            return Ok(());
        }
        if is_cached && !part.is_within_page() {
            // The kernel has cached the data at the wrong offset, where readers would find it as soon as the length
            // rises. The pages are dropped only after the append, because before it a reader could refill the old last
            // page with its padding.
            self.coherence().drop_during_write(inode, part.completed_pages());
        }
        self.kernel.invalidate_attributes(inode);
        self.client.stale_pages.note(inode);
        // The kernel may keep this page locked until the reply, so its removal runs in the background and is awaited
        // only briefly.
        if is_cached && part.is_within_page() && file.inode.was_read.load(Ordering::Relaxed) {
            waits::begin();
            self.client.stale_pages.await_dropped(&[inode], PAGE_WAIT);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_piece_that_completes_a_folio_may_have_a_rest() {
        for page in [4096, 65536] {
            let describe = |range| {
                let part = CachedPart { range, page_size: page };
                (part.may_have_rest(), part.is_within_page(), part.completed_pages())
            };
            assert_eq!(describe(100..page), (true, true, 0..page));
            assert_eq!(describe(100..4 * page), (true, false, 0..4 * page));
            assert_eq!(describe(100..page + 100), (false, false, 0..page));
            assert_eq!(describe(page..2 * page), (false, false, page..2 * page));
            assert_eq!(describe(page..page + 100), (false, true, page..page));
        }
    }
}
