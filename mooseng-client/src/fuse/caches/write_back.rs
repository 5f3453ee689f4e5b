//! Writes back the dirty pages of mappings, which may predate a direct write or another client's truncation.

use std::ops::Range;
use std::time::Duration;

use crate::common::interrupt;
use crate::fuse::FuseFs;
use crate::{ClientError, OpenFile, Result};

/// How long a write-back waits to learn of a truncation, and for how long none does after a wait in vain.
const REVALIDATION_WAIT: Duration = Duration::from_secs(1);
const REVALIDATION_PAUSE: Duration = Duration::from_secs(4);

impl FuseFs {
    /// Writes back pages of a mapping, except for the bytes of a direct write in flight, which they may predate.
    pub(crate) fn write_back_coherently(
        &self,
        file: &OpenFile,
        range: Range<u64>,
        data: &[u8],
    ) -> Result<()> {
        let range = if self.features.writes_back { range } else { self.clip_to_length(file, range)? };
        let mut newer: rangemap::RangeSet<u64> =
            self.bypass.lock().overtaken(file.inode(), range.end).into_iter().collect();
        newer.extend(self.kernel.state(file.inode()).take_zeroed(&range));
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
