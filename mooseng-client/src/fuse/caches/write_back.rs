//! Writes back the dirty pages of mappings, which may predate a direct write or another client's truncation.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Attributes, FsError, InodeFlags};

use super::coherence::Coherence;
use crate::common::interrupt;
use crate::pure::file::Piece;
use crate::runtime::flusher::Rescue;
use crate::{ClientError, OpenFile, Result};

/// How long a write-back waits to learn of a truncation.
const REVALIDATION_WAIT: Duration = Duration::from_secs(1);
/// After such a wait has timed out, write-backs skip it for this long.
const REVALIDATION_PAUSE: Duration = Duration::from_secs(4);

impl Coherence<'_> {
    /// Writes back pages of a mapping, except for the bytes of a direct write in flight, which they may predate.
    pub(crate) fn write_back_coherently(
        &self,
        file: &OpenFile,
        range: Range<u64>,
        data: &[u8],
    ) -> Result<()> {
        let range = if self.writes_back { range } else { self.clip_to_length(file, range)? };
        let mut skipped: rangemap::RangeSet<u64> =
            self.bypass.lock().overtaken(file.inode(), range.end).into_iter().collect();
        // Bytes that only the kernel has zeroed may hold another client's append, so they are left out too.
        skipped.extend(self.kernel.state(file.inode()).take_zeroed(&range));
        skipped.gaps(&range).try_for_each(|part| {
            self.write_pages(
                file,
                part.start,
                &data[(part.start - range.start) as usize..(part.end - range.start) as usize],
            )
        })
    }

    /// Writes pages back. If the file is immutable or append-only, the pages must equal its existing bytes, and may at
    /// most append. Pages that do more may have been dirtied before the flag was set, so they go to `lost+found`.
    fn write_pages(&self, file: &OpenFile, offset: u64, data: &[u8]) -> Result<()> {
        let is_restricted = |attr: &Attributes| attr.flags().has(InodeFlags::RESTRICTIONS);
        let known = file.inode.lock().visible();
        // Another client may have cleared the flag, so a restriction is confirmed with current attributes.
        let current = match known {
            Some(attr) if is_restricted(&attr) => Some(self.client.attrs.file_attr(file)?),
            _ => None,
        };
        let Some(attr) = current.filter(is_restricted) else {
            return self.client.writer.write_accepted(file, offset, data);
        };
        let (existing, added) =
            data.split_at(attr.size.saturating_sub(offset).min(data.len() as u64) as usize);
        let may_add = added.is_empty() || attr.flags().check_mutable().is_ok();
        if may_add && self.client.read(file, offset, existing.len() as u64)?[..] == *existing {
            return self.client.writer.write_accepted(file, offset + existing.len() as u64, added);
        }
        let pieces = vec![Piece::loose(offset, Bytes::copy_from_slice(data))];
        self.client.queues.write_back.rescue(Rescue { attr, pieces });
        self.client.stale_pages.note(attr.inode);
        Err(FsError::NotPermitted.into())
    }

    /// Cuts a range off at the file's end. A mapping never extends a file, but the kernel writes back up to a length
    /// that may predate a truncation.
    fn clip_to_length(&self, file: &OpenFile, range: Range<u64>) -> Result<Range<u64>> {
        let size = || file.inode.lock().file.size();
        // A range within the known length gets only a brief check for a truncation.
        if range.end <= size() {
            self.revalidate_briefly(file);
        }
        // The known length may be out of date, so it is revalidated without that limit before bytes are cut off.
        if range.end > size() {
            self.client.attrs.try_revalidate(&file.inode)?;
        }
        Ok(range.start..size().clamp(range.start, range.end))
    }

    /// Tries to refresh the file's length, with a time limit. Write-back that waited out an outage would fill the
    /// kernel's background queue, which other files' reads need.
    fn revalidate_briefly(&self, file: &OpenFile) {
        if self.client.clock.monotonic() < *self.skips_revalidation_until.lock() {
            return;
        }
        let result = interrupt::within(REVALIDATION_WAIT, || self.client.attrs.try_revalidate(&file.inode));
        if matches!(result, Err(ClientError::Interrupted)) {
            *self.skips_revalidation_until.lock() = self.client.clock.monotonic() + REVALIDATION_PAUSE;
        }
    }
}
