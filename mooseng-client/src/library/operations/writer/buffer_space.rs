//! Reserves space in the write buffer, and frees some while it is full.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Writer;
use crate::library::operations::inode::Inode;
use crate::pure::file::Flush;
use crate::pure::rpc::window::SPAN_MIN;
use crate::runtime::budget::Permit;
use crate::{ClientError, Result};

/// How long a writer waits for buffer space before it flushes data itself.
const BUFFER_WAIT: Duration = Duration::from_millis(100);
/// How long it waits for the data that is being sent in the background, before extents that may still grow are sent too.
const STREAM_WAIT: Duration = Duration::from_secs(5);
/// A file with more extents is not a stream. More memory would only make its flush search longer.
const STREAM_EXTENTS_MAX: usize = 4096;

impl Writer {
    /// Reserves space for a write. After waiting in vain, it flushes this file's dirty data, and has that of the others
    /// flushed. It never waits for another file's servers.
    pub(super) fn reserve_buffer(self: &Arc<Self>, inode: &Arc<Inode>, bytes: usize) -> Result<Permit> {
        let start = self.clock.monotonic();
        let mut is_first = true;
        loop {
            if let Some(permit) = self.acquire(inode, bytes, BUFFER_WAIT) {
                return Ok(permit);
            }
            self.masters.check_wait()?;
            let waited = self.clock.monotonic().saturating_sub(start);
            // A file that is being sent in the background frees space by itself. A flush would end only when nothing is
            // in flight, and so leave the link idle.
            if waited < STREAM_WAIT && inode.lock().file.is_streaming() {
                self.executor.flush_in_background(inode);
                continue;
            }
            if !is_first && waited > 2 * self.masters.time_limit() {
                let after_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
                let last = "the write buffer stays full".to_owned();
                return Err(ClientError::GaveUp { what: "write", after_ms, last });
            }
            // Extents that may still grow stay buffered in the first pass, and while some file's stream is freeing
            // space. After that they are sent too, because those of many files can fill the buffer.
            let is_streaming = |other: &Arc<Inode>| other.lock().file.is_streaming();
            let keeps_growing =
                is_first || waited < STREAM_WAIT && self.inodes.all().iter().any(is_streaming);
            is_first = false;
            // The next sync reports any failure to send.
            self.send_all(inode, keeps_growing);
            if let Some(permit) = self.acquire(inode, bytes, Duration::ZERO) {
                return Ok(permit);
            }
            if !inode.lock().file.is_stalled() {
                self.drain_healthy_files(keeps_growing);
            }
        }
    }

    /// Waits up to `time_limit` for space. The span limits the buffered bytes: that of the transfer window for a
    /// stream, and `SPAN_MIN` for a file with scattered writes.
    fn acquire(&self, inode: &Inode, bytes: usize, time_limit: Duration) -> Option<Permit> {
        let core = inode.lock();
        let group = (self.masters.cell().id, core.file.class());
        let is_stream = core.file.buffered_extents() <= STREAM_EXTENTS_MAX;
        drop(core);
        let span_bytes = if is_stream { self.flushers.span_bytes() } else { SPAN_MIN };
        inode.account.acquire(group, bytes, span_bytes, time_limit)
    }

    /// Has workers send the dirty data of all files that are not stalled, with one job per file at a time.
    fn drain_healthy_files(self: &Arc<Self>, keeps_growing: bool) {
        for inode in self.inodes.all() {
            let can_drain = {
                let core = inode.lock();
                core.file.buffered() > 0 && !core.file.is_stalled()
            };
            if can_drain && !inode.is_draining.swap(true, Ordering::AcqRel) {
                let this = Arc::clone(self);
                let drained = Arc::clone(&inode);
                let drain = move || {
                    this.send_all(&drained, keeps_growing);
                    drained.is_draining.store(false, Ordering::Release);
                };
                if !self.flushers.workers.try_submit(drain) {
                    return inode.is_draining.store(false, Ordering::Release);
                }
            }
        }
    }

    /// Sends dirty data; with `keeps_growing`, keeps extents that may still grow.
    fn send_all(&self, inode: &Arc<Inode>, keeps_growing: bool) {
        let now = self.clock.monotonic();
        let send = match keeps_growing {
            true => Flush::only_send(&inode.lock().file, now),
            false => Flush::new(&inode.lock().file, false, now),
        };
        if let Err(error) = self.executor.flush_for_space(inode, send) {
            tracing::debug!(inode = %inode.id, %error, "failed to flush dirty data to free buffer space");
        }
    }
}
