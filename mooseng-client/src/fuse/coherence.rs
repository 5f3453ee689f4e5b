//! Keeps the kernel's pages and length of a file in step (docs/design/reading.md).
//!
//! The last page is padded with zeros, which a reader would take for data once the length rises. The page must go first.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fuser::{Errno, ReplyData};
use mooseng_env::disk::page_size;
use mooseng_types::{Attributes, FileKind, InodeId};

use super::FuseFs;
use super::calls::Call;
use super::invalidate::{GROWING, Reception, Sequel};
use super::settling::{self, WAIT_MAX};
use super::short_read::{Answer, PageRead};
use crate::file::Pages;
use crate::runtime::kernel_leases::KernelCache as _;
use crate::{ClientError, OpenFile, Result, interrupt};

/// How long an open waits for old pages to be dropped. That can take as long as another file's stalled write.
const PAGES_WAIT: Duration = Duration::from_secs(1);
/// How long a write-back waits to learn of a truncation, and for how long none does after a wait in vain.
const REVALIDATION_WAIT: Duration = Duration::from_secs(1);
const REVALIDATION_PAUSE: Duration = Duration::from_secs(4);
/// How many requests of its own thread a read behind the end lets go first.
const YIELDS_MAX: u32 = 64;
/// The time in which a thread outside the mount's pid namespace is expected to send its next request.
const UNSEEN_WAIT: Duration = Duration::from_millis(5);

impl FuseFs {
    /// Brings the kernel's length and pages of a file that is being opened up to date. Returns whether the new handle may
    /// rely on them.
    pub(super) fn prepare_cache(&self, file: &OpenFile, attr: &Attributes, pages: Pages) -> bool {
        let (inode, now) = (attr.inode, self.now());
        let has_grown = self.kernel.note_growth(attr, now)
            || (pages != Pages::Right && self.kernel.may_have_shorter(attr));
        // Check this before the kernel cache state: an invalidation that finishes in between is marked as doubted there.
        let is_noted = self.client.stale_pages.is_noted(inode);
        let is_trusted = self.kernel.opens(attr, pages, now) && !is_noted;
        if self.features.writes_back {
            return true;
        }
        let is_current = (is_trusted && !has_grown && pages != Pages::Old) || self.refresh(file, attr, pages);
        // The kernel takes a page before it reads the length, so no order of invalidations is safe while a file grows.
        is_current && !self.kernel.is_growing(inode, now) && !self.bypass.lock().is_growing(inode, now)
    }

    fn refresh(&self, file: &OpenFile, attr: &Attributes, pages: Pages) -> bool {
        let (inode, Some(kernel)) = (attr.inode, self.client.meta_cache.kernel_leases()) else {
            return false;
        };
        mooseng_env::waits::begin();
        if pages != Pages::Right {
            self.client.stale_pages.note(inode);
        }
        let are_dropped =
            self.client.stale_pages.await_dropped(&[inode], PAGES_WAIT) && !self.kernel.is_deferred(inode);
        if are_dropped {
            self.publish_writes(inode, attr.size);
            kernel.raise_length(inode, attr.size, || file.inode.lock().file.size());
        }
        are_dropped && self.features.raises_length && !self.kernel.may_have_longer(attr)
    }

    /// Raises the kernel's length before it gets these attributes. By itself it would raise the length first, and then drop
    /// all pages. If it discarded them, a program would get a length that it cannot map.
    pub(super) fn prepare_length(&self, attr: &Attributes, reception: Reception) {
        if attr.kind != FileKind::File || self.features.writes_back {
            return;
        }
        self.publish_writes(attr.inode, attr.size);
        // A new file is open before the kernel sees it.
        if attr.size > 0
            && !self.kernel.has_seen(attr.inode)
            && self.client.inodes.opens().is_open(attr.inode)
        {
            self.kernel.adopt(attr, self.now());
        }
        self.kernel.note_growth(attr, self.now());
        if reception != Reception::Applies {
            self.settling.wait(attr.inode, &*self.client.clock);
        }
        let Some(old_end) = self.kernel.end_to_raise(attr, reception) else { return };
        let follows = self.client.inodes.pages_follow(attr);
        if follows || self.client.inodes.opens().is_open(attr.inode) {
            self.kernel.invalidate_pages(attr.inode, if follows { old_end } else { 0 }..attr.size);
            self.kernel.extend(attr.inode, attr.size);
        }
    }

    /// Answers a thread's read of a range into the page cache.
    pub(super) fn reply_pages(
        &self,
        call: &Call<'_, ReplyData>,
        file: &OpenFile,
        thread: u32,
        range: Range<u64>,
        data: &[u8],
    ) {
        let (inode, size) = (file.inode(), || file.inode.lock().file.size());
        let read = PageRead { thread, range, returned: data.len() as u64, page_size: page_size() };
        if let Some(attr) = (!self.kernel.has_seen(inode)).then(|| file.inode.lock().visible()).flatten() {
            self.kernel.adopt(&attr, self.now());
        }
        // An invalidation that waits for the call must find the pages recorded.
        self.kernel.record_read_pages(inode, &read, size());
        if let Err(error) = self.yield_to_earlier_pages(call, inode, &read, size()) {
            return call.fail(error);
        }
        let Some(reply) = call.take() else { return };
        if read.end() == read.range.end {
            return reply.data(data);
        }
        let sequel = self.kernel.answer_short_read(inode, &read, size, |answer| match answer {
            Answer::Data => reply.data(data),
            Answer::Refusal => reply.error(Errno::EIO),
        });
        if sequel == Sequel::DropPages {
            self.client.stale_pages.note(inode);
        }
    }

    /// Delays a read behind the end of a truncated file until the short reads before it are answered, and its thread
    /// waits for no earlier page. The kernel takes the length from the first reply, and ignores the others in flight.
    fn yield_to_earlier_pages(
        &self,
        call: &Call<'_, ReplyData>,
        inode: InodeId,
        read: &PageRead,
        size: u64,
    ) -> Result<()> {
        if !self.kernel.may_mislead(inode, read, size) {
            return Ok(());
        }
        let (thread, clock) = (read.thread, &*self.client.clock);
        let await_sleep = || settling::await_sleep(thread, self.now() + WAIT_MAX, clock);
        if thread == 0 {
            clock.sleep(UNSEEN_WAIT);
        }
        for _ in 0..YIELDS_MAX {
            let cpu_time = await_sleep();
            self.dispatcher.await_queued(WAIT_MAX, clock);
            call.await_reads(inode, |reader, pages| read.must_follow(reader, pages, size))?;
            let has_woken = cpu_time.is_some() && await_sleep() != cpu_time;
            if !has_woken {
                break;
            }
        }
        Ok(())
    }

    /// Shows readers of the page cache the direct writes in flight, up to `length`.
    fn publish_writes(&self, inode: InodeId, length: u64) {
        let ranges = self.bypass.lock().overtaken(inode, length);
        for range in ranges {
            self.kernel.invalidate_pages(inode, range.clone());
            self.kernel.extend(inode, range.end);
        }
    }

    /// Runs a program's write of a range.
    pub(super) fn write_coherently(
        &self,
        file: &OpenFile,
        range: Range<u64>,
        write: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let (inode, is_direct) = (file.inode(), file.bypasses_pages.load(Ordering::Relaxed));
        if !is_direct && !self.features.writes_back {
            // A partial write leaves a page that the kernel reads synchronously.
            let size = file.inode.lock().file.size();
            self.kernel.note_size(inode, size);
        }
        let extends = self.kernel.record_length(inode, range.end);
        if is_direct {
            self.bypass.lock().begin_write(inode, range.clone(), extends.then(|| self.now() + GROWING));
        }
        let written = write().inspect_err(|_| self.client.stale_pages.note(inode));
        if is_direct {
            self.publish_writes(inode, if written.is_ok() { range.end } else { 0 });
            self.bypass.lock().end_write(inode, &range);
        }
        written
    }

    /// Writes back pages of a mapping, except for the bytes of a direct write in flight, which they may predate.
    pub(super) fn write_back_coherently(
        &self,
        file: &OpenFile,
        range: Range<u64>,
        data: &[u8],
    ) -> Result<()> {
        let range = if self.features.writes_back { range } else { self.clip_to_length(file, range)? };
        let newer: rangemap::RangeSet<u64> =
            self.bypass.lock().overtaken(file.inode(), range.end).into_iter().collect();
        newer.gaps(&range).try_for_each(|part| {
            self.write_back(
                file,
                part.start,
                &data[(part.start - range.start) as usize..(part.end - range.start) as usize],
            )
        })
    }

    /// A mapping never extends a file, but the kernel writes back up to a length that may predate a truncation.
    fn clip_to_length(&self, file: &OpenFile, range: Range<u64>) -> Result<Range<u64>> {
        let size = || file.inode.lock().file.size();
        if range.end <= size() {
            self.revalidate_briefly(file);
        }
        if range.end > size() {
            self.client.attrs.try_revalidate(&file.inode)?;
        }
        Ok(range.start..size().clamp(range.start, range.end))
    }

    /// Write-back that waited out an outage would fill the kernel's background queue, which other files' reads need.
    fn revalidate_briefly(&self, file: &OpenFile) {
        if self.now() < *self.skips_revalidation_until.lock() {
            return;
        }
        let result = interrupt::within(REVALIDATION_WAIT, || self.client.attrs.try_revalidate(&file.inode));
        if matches!(result, Err(ClientError::Interrupted)) {
            *self.skips_revalidation_until.lock() = self.now() + REVALIDATION_PAUSE;
        }
    }
}
