//! Appends the data of write requests (docs/design/fuse.md).
//!
//! Through its page cache, the kernel ends a request after a partly written page that it has not cached. Another mount's
//! record could come between that *head* and the rest, so the head waits. The kernel holds the file's lock meanwhile.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use fuser::FileHandle;
use mooseng_env::disk::page_size;
use parking_lot::Mutex;

use super::features::REQUEST_MAX;
use super::files::Write;
use super::{FuseFs, Scope, caller};
use crate::runtime::kernel_leases::KernelCache as _;
use crate::{OpenFile, Result, interrupt};

#[derive(Debug)]
struct Head {
    /// Where the kernel has put it.
    offset: u64,
    data: Vec<u8>,
}

/// The heads that wait, at most one for each handle.
#[derive(Debug, Default)]
pub(super) struct SplitAppends(Mutex<HashMap<FileHandle, Head>>);

/// Where an append has gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Placement {
    AsExpected,
    /// Another client has moved the end of the file.
    Elsewhere,
}

/// Whether a request fills the end of one page.
fn may_be_head(request: &Range<u64>, page_size: u64) -> bool {
    request.end - request.start < page_size && request.end % page_size == 0
}

/// Returns the part of a request whose pages the kernel has unlocked. It may hold the last one, unless that is whole.
fn unlocked_part(request: &Range<u64>, page_size: u64) -> Range<u64> {
    let end =
        if may_be_head(request, page_size) { request.start } else { request.end - request.end % page_size };
    request.start..end
}

impl FuseFs {
    /// Appends the data of a request, or keeps it if its call is certain to go on in another.
    pub(super) fn append(&self, file: &OpenFile, write: Write, data: &[u8]) -> Result<()> {
        if file.bypasses_pages.load(Ordering::Relaxed) {
            return self.append_at_end(file, write.offset, data).map(drop);
        }
        let request = write.offset..write.offset.saturating_add(data.len() as u64);
        let head = self.split_appends.0.lock().remove(&write.handle);
        let placement = match head {
            Some(head) => self.append_after(file, write, &head, data)?,
            None if self.is_head(write.ids.thread, &request) => {
                self.split_appends
                    .0
                    .lock()
                    .insert(write.handle, Head { offset: write.offset, data: data.into() });
                return Ok(());
            }
            None => self.append_at_end(file, write.offset, data)?,
        };
        let cached = unlocked_part(&request, page_size());
        if placement == Placement::Elsewhere && !cached.is_empty() {
            // The program may read these pages as soon as it has the reply.
            self.kernel.invalidate_pages(file.inode(), cached);
        }
        Ok(())
    }

    fn is_head(&self, thread: u32, request: &Range<u64>) -> bool {
        let has_rest = |whole: u64| request.end - request.start < whole && whole <= REQUEST_MAX.into();
        may_be_head(request, page_size())
            && caller::write_length(thread, &*self.client.clock).is_some_and(has_rest)
    }

    fn append_after(&self, file: &OpenFile, write: Write, head: &Head, rest: &[u8]) -> Result<Placement> {
        if head.data.len() + rest.len() > REQUEST_MAX as usize {
            self.append_head(file, write.handle, head);
            return self.append_at_end(file, write.offset, rest);
        }
        self.append_at_end(file, head.offset, &[&head.data, rest].concat())
            .inspect_err(|_| self.append_head(file, write.handle, head))
    }

    /// Appends a head whose rest has not come, because its program was killed or passed a bad address.
    pub(super) fn finish_split_append(&self, file: &OpenFile, handle: FileHandle) {
        let head = self.split_appends.0.lock().remove(&handle);
        if let Some(head) = head {
            self.append_head(file, handle, &head);
        }
    }

    /// The kernel counts a head as written, so only a sync or a close can report its error.
    fn append_head(&self, file: &OpenFile, handle: FileHandle, head: &Head) {
        if let Err(error) = interrupt::masked(|| self.append_at_end(file, head.offset, &head.data)) {
            self.unreported.keep(Scope::Handle(handle.0), error);
        }
    }

    /// Appends. If the end is not where the kernel expected, its cached length and pages are invalidated.
    fn append_at_end(&self, file: &OpenFile, expected_offset: u64, data: &[u8]) -> Result<Placement> {
        if self.client.append(file, data)? == expected_offset {
            return Ok(Placement::AsExpected);
        }
        self.kernel.invalidate_attributes(file.inode());
        self.client.stale_pages.note(file.inode());
        Ok(Placement::Elsewhere)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_one_page_may_be_a_head() {
        let found = [190..200, 190..199, 190..300, 200..300].map(|request| may_be_head(&request, 100));
        assert_eq!(found, [true, false, false, false]);
    }

    #[test]
    fn partly_written_last_page_is_not_invalidated() {
        let found =
            [190..200, 190..199, 190..350, 200..300].map(|request| unlocked_part(&request, 100).count());
        assert_eq!(found, [0, 0, 110, 100]);
    }
}
