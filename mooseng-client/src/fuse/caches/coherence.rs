//! Applies the rules of the kernel's cache to opens, attributes, reads and writes (docs/design/kernel-cache.md).
//!
//! To *drop* pages is to evict them from the kernel's cache. To *raise* the length is to make the kernel's length of a
//! file greater by a notification. The kernel pads a file's last page with zeros, so that page must be dropped before a
//! raise, or programs would read the padding as data.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use fuser::{Errno, ReplyData};
use mooseng_env::disk::page_size;
use mooseng_types::{Attributes, FileKind, InodeId};
use parking_lot::Mutex;

use super::Kernel;
use super::state::bypass::Bypass;
use super::state::{AttrOutcome, JUST_CHANGED, PageRead, ReadReply};
use crate::fuse::FuseFs;
use crate::fuse::serving::calls::Call;
use crate::pure::file::Pages;
use crate::{Client, OpenFile, Result};

/// Keeps the kernel's pages and length of a file right while requests read and change it.
pub(crate) struct Coherence<'a> {
    pub(super) client: &'a Arc<Client>,
    pub(super) kernel: &'a Arc<Kernel>,
    pub(super) bypass: &'a Mutex<Bypass>,
    pub(super) skips_revalidation_until: &'a Mutex<Duration>,
    /// Whether the kernel caches writes.
    pub(super) writes_back: bool,
    /// Whether the kernel's length of a file can be raised.
    raises_length: bool,
}

impl FuseFs {
    pub(crate) fn coherence(&self) -> Coherence<'_> {
        Coherence {
            client: &self.client,
            kernel: &self.kernel,
            bypass: &self.bypass,
            skips_revalidation_until: &self.skips_revalidation_until,
            writes_back: self.features.writes_back,
            raises_length: self.features.raises_length,
        }
    }
}

impl Coherence<'_> {
    /// Brings the kernel's length and pages of a file that is being opened up to date. Returns whether the new handle may
    /// rely on them.
    pub(crate) fn prepare_cache(&self, file: &OpenFile, attr: &Attributes, pages: Pages) -> bool {
        let inode = attr.inode;
        let now = self.client.clock.monotonic();
        // Pending drops are checked before the state is read. A drop that ends in between is recorded in the state, so
        // none is missed.
        let is_dropping = self.client.stale_pages.is_noted(inode) || self.kernel.pending.is_deferred(inode);
        let opening = self.kernel.state(inode).open(attr, pages, is_dropping, now);
        if opening.invalidates_attributes {
            self.kernel.invalidate_own_change(inode);
        }
        if self.writes_back {
            return true;
        }
        if opening.needs_refresh && !self.refresh(file, attr, pages) {
            return false;
        }
        let is_growing = self.kernel.state(inode).is_growing(now);
        !is_growing && !self.bypass.lock().is_growing(inode, now)
    }

    /// Drops the old pages and raises the length. Returns whether both are right afterwards.
    fn refresh(&self, file: &OpenFile, attr: &Attributes, pages: Pages) -> bool {
        let inode = attr.inode;
        let Some(leases) = self.client.meta_cache.kernel_leases() else { return false };
        mooseng_env::waits::begin();
        if pages != Pages::Right {
            self.client.stale_pages.note(inode);
        }
        // The drop can take as long as another file's stalled write, so the wait is limited.
        if !self.client.stale_pages.await_dropped(&[inode], JUST_CHANGED)
            || self.kernel.pending.is_deferred(inode)
        {
            return false;
        }
        self.publish_writes(inode, attr.size);
        if self.kernel.state(inode).needs_raise_at_open(attr.size) {
            leases.raise_length(inode, attr.size, || file.inode.lock().file.size());
        }
        self.raises_length && !self.kernel.state(inode).length.may_exceed(attr.size)
    }

    /// Raises the kernel's length before a reply with these attributes is sent. Left to the reply, the kernel would
    /// raise the length before it drops the old last page, and show that page's padding. It may also discard the reply,
    /// and a program would then get a length that it cannot map.
    pub(crate) fn prepare_length(&self, attr: &Attributes, reception: AttrOutcome) {
        if attr.kind != FileKind::File || self.writes_back {
            return;
        }
        let inode = attr.inode;
        self.publish_writes(inode, attr.size);
        let Some(old_end) =
            self.kernel.state(inode).plan_reply(attr, reception, self.client.clock.monotonic())
        else {
            return;
        };
        // If the kernel's pages have the content of these attributes, or will have it, only those from the old end on
        // are stale. Otherwise all are.
        let pages_follow = self.client.inodes.pages_follow(attr);
        if !pages_follow && !self.client.inodes.opens().is_open(inode) {
            return;
        }
        if reception != AttrOutcome::Applies {
            self.kernel.await_applied(inode, |state| state.raise_waits_until(attr.size));
        }
        // The call that was awaited may have truncated the file.
        let size = || self.client.inodes.loaded_attr(inode).map_or(attr.size, |latest| latest.size);
        let length = attr.size.min(size());
        let Some(floor) = self.kernel.state(inode).length.old_end(length) else { return };
        let first_stale = if pages_follow { old_end.min(floor) } else { 0 };
        self.kernel.invalidate_pages(inode, first_stale..length);
        self.kernel.raise(inode, length, &size);
    }

    /// Answers a thread's read of a range into the page cache.
    pub(crate) fn reply_pages(
        &self,
        call: &Call<'_, ReplyData>,
        file: &OpenFile,
        thread: u32,
        range: Range<u64>,
        data: &[u8],
    ) {
        let inode = file.inode();
        let size = file.inode.lock().file.size();
        let read = PageRead { thread, range, returned: data.len() as u64, page_size: page_size() };
        if read.is_behind(size) {
            if let Err(error) = call.await_reads_before(inode, read.range.start) {
                return call.fail(error);
            }
            self.kernel.await_applied(inode, |state| state.read_waits_until(read.range.start));
        }
        // The read is recorded before the reply, because a drop that waits for this call must know of its pages.
        let answer = self.kernel.state(inode).read(&read, size, self.client.clock.monotonic());
        let Some(reply) = call.take() else { return };
        match answer {
            ReadReply::Data => reply.data(data),
            ReadReply::Refusal => reply.error(Errno::EIO),
            ReadReply::DataThenDropEnd => {
                self.client.stale_pages.note_end_later(inode, size);
                reply.data(data);
            }
        }
    }

    /// Runs a program's write of a range.
    pub(crate) fn write_coherently(
        &self,
        file: &OpenFile,
        range: Range<u64>,
        write: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let inode = file.inode();
        let is_direct = file.bypasses_pages.load(Ordering::Relaxed);
        let size = file.inode.lock().file.size();
        let in_gap = self.kernel.state(inode).take_bytes_in_gap(range.start);
        let extends = self.kernel.update(inode, |state| {
            if !self.writes_back {
                state.length.note_size(size);
            }
            state.begin_write(range.end)
        });
        if is_direct {
            let growing_until = extends.then(|| self.client.clock.monotonic() + JUST_CHANGED);
            self.bypass.lock().begin_write(inode, range.clone(), growing_until);
        }
        let written = write();
        // The gap's page is dropped after the write, so that a reader that fetches it again gets the written bytes too.
        self.drop_gap(inode, in_gap);
        match written {
            Ok(()) => self.kernel.state(inode).length.end_write(range.end),
            Err(_) => self.client.stale_pages.note(inode),
        }
        if is_direct {
            if written.is_ok() {
                self.publish_writes(inode, range.end);
            }
            self.bypass.lock().end_write(inode, &range);
        }
        written
    }

    /// Drops the bytes that [`ObjectState::take_bytes_in_gap`](super::state::ObjectState::take_bytes_in_gap) has returned.
    pub(crate) fn drop_gap(&self, inode: InodeId, bytes: Option<Range<u64>>) {
        let Some(bytes) = bytes else { return };
        self.drop_during_write(inode, bytes.clone());
        // A reader may fetch the page again before the kernel zeroes it.
        self.client.stale_pages.note_end_later(inode, bytes.start);
    }

    /// Drops pages on another thread, and waits for that for a limited time. A page may stay locked until this
    /// request's reply, so a drop on this thread could wait forever. Such a page has no content yet.
    pub(crate) fn drop_during_write(&self, inode: InodeId, pages: Range<u64>) {
        let kernel = Arc::clone(self.kernel);
        // Nothing is sent on this channel. The wait below ends when the thread drops `working`.
        let (working, ended) = sync_channel::<()>(0);
        let started = self.client.masters.failure().threads().spawn("invalidate", move || {
            kernel.invalidate_pages(inode, pages);
            drop(working);
        });
        if started.is_ok() {
            mooseng_env::waits::begin();
            ended.recv_timeout(JUST_CHANGED).ok();
        }
    }

    /// Shows readers of the page cache the direct writes in flight, up to `length`.
    fn publish_writes(&self, inode: InodeId, length: u64) {
        let ranges = self.bypass.lock().overtaken(inode, length);
        for range in ranges {
            self.kernel.invalidate_pages(inode, range.clone());
            // No truncation can run during the write, so the file is at least this long.
            self.kernel.raise(inode, range.end, &|| range.end);
        }
    }
}
