//! Appends the data of write requests (docs/design/fuse.md).
//!
//! Through its page cache, the kernel ends a request after a partly written page that it has not cached. Another mount's
//! record could come between that *head* and the rest, so the head waits. The kernel holds the file's lock meanwhile.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fuser::FileHandle;
use mooseng_env::Condvar;
use mooseng_env::disk::page_size;
use parking_lot::Mutex;

use super::features::REQUEST_MAX;
use super::files::Write;
use super::{FuseFs, Scope, caller};
use crate::ledger::{Risks, Slot};
use crate::runtime::kernel_leases::KernelCache as _;
use crate::{OpenFile, Result, interrupt};

/// How long a head waits. Its program may have been killed, or have passed a bad address.
const REST_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Head {
    /// Where the kernel has put it.
    offset: u64,
    data: Vec<u8>,
    /// The kernel's id of its request.
    request: u64,
    /// Makes a successor report its loss.
    _risk: Option<Slot>,
}

/// The heads that wait, at most one for each handle.
#[derive(Debug, Default)]
pub(super) struct SplitAppends {
    heads: Mutex<HashMap<FileHandle, Head>>,
    taken: Condvar,
}

impl SplitAppends {
    fn take(&self, handle: FileHandle) -> Option<Head> {
        self.heads.lock().remove(&handle).inspect(|_| self.taken.notify_all())
    }

    /// Waits until a request's head has been taken. Returns the head if that has not happened in time.
    fn take_late(&self, handle: FileHandle, request: u64) -> Option<Head> {
        let waits = |heads: &mut HashMap<FileHandle, Head>| {
            heads.get(&handle).is_some_and(|head| head.request == request)
        };
        let mut heads = self.heads.lock();
        self.taken.wait_while_for(&mut heads, waits, REST_WAIT);
        waits(&mut heads).then(|| heads.remove(&handle)).flatten()
    }
}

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
    pub(super) fn append(&self, file: &OpenFile, id: u64, write: Write, data: &[u8]) -> Result<()> {
        if file.bypasses_pages.load(Ordering::Relaxed) {
            return self.append_at_end(file, write.offset, data).map(drop);
        }
        let request = write.offset..write.offset.saturating_add(data.len() as u64);
        let placement = match self.split_appends.take(write.handle) {
            Some(head) => self.append_after(file, write, &head, data)?,
            None if self.is_head(write.ids.thread, &request) => {
                let _risk = (Risks::DIRTY | Risks::SYNC)
                    .of(file.inode())
                    .map(|it| self.client.masters.ledger().keep(it));
                let head = Head { offset: write.offset, data: data.into(), request: id, _risk };
                self.split_appends.heads.lock().insert(write.handle, head);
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

    /// Keeps an answered request in progress while its data waits as a head, so that an upgrade waits too.
    pub(super) fn await_rest(&self, handle: FileHandle, request: u64) {
        if let Some(head) = self.split_appends.take_late(handle, request)
            && let Ok(file) = self.files.get_unchecked(handle)
        {
            self.append_head(&file, handle, &head);
        }
    }

    /// Appends a head whose rest has not come before a sync or a close.
    pub(super) fn finish_split_append(&self, file: &OpenFile, handle: FileHandle) {
        if let Some(head) = self.split_appends.take(handle) {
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
