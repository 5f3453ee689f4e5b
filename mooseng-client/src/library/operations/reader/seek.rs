//! `SEEK_DATA` and `SEEK_HOLE` of `lseek(2)`.

use std::ops::Range;
use std::sync::Arc;

use super::Reader;
use crate::Result;
use crate::library::operations::inode::{Inode, OpenFile};
use crate::pure::file::DataMap;
use crate::pure::file::seek::{self, Whence};

impl Reader {
    /// Implements [`Client::seek_data`](crate::Client::seek_data).
    pub(crate) fn seek_data(&self, file: &OpenFile, offset: u64) -> Result<Option<u64>> {
        self.seek(&file.inode, offset, Whence::Data)
    }

    /// Implements [`Client::seek_hole`](crate::Client::seek_hole).
    pub(crate) fn seek_hole(&self, file: &OpenFile, offset: u64) -> Result<Option<u64>> {
        self.seek(&file.inode, offset, Whence::Hole)
    }

    fn seek(&self, inode: &Inode, offset: u64, whence: Whence) -> Result<Option<u64>> {
        self.attrs.past_own_change(inode.id, || Ok(self.attrs.revalidate(inode)))?;
        self.seek_as_known(inode, offset, whence)
    }

    /// Returns the bytes of a range that are not holes, including those that are not written back yet.
    pub(crate) fn data_bytes(&self, inode: &Inode, range: Range<u64>) -> Result<u64> {
        let mut at = range.start;
        let mut bytes = 0;
        while at < range.end
            && let Some(data) = self.seek_as_known(inode, at, Whence::Data)?.filter(|data| *data < range.end)
            && let Some(hole) = self.seek_as_known(inode, data, Whence::Hole)?
        {
            // The data may have become a hole between the two searches, and the loop must still advance.
            at = hole.clamp(data + 1, range.end);
            bytes += at - data;
        }
        Ok(bytes)
    }

    /// Seeks without a revalidation.
    fn seek_as_known(&self, inode: &Inode, offset: u64, whence: Whence) -> Result<Option<u64>> {
        let mut at = offset;
        loop {
            self.masters.check_wait()?;
            // The masters' map shows the committed data of one section of the file. The dirty blocks are taken before
            // it is fetched, so a block that a commit cleans meanwhile is in one of the two.
            let (size, dirty, known) = {
                let core = inode.lock();
                (core.file.size(), seek::dirty_blocks(&core.file, at), seek::data_map(&core.file, at))
            };
            if at >= size {
                return Ok((whence == Whence::Hole && offset < size).then_some(size));
            }
            let map = known.map_or_else(|| self.fetch_data_map(inode, at), Ok)?;
            at = map.seek(&dirty, at, whence);
            if at < size.min(map.section.end) {
                return Ok(Some(at));
            }
            // The search has reached the end of the file, which counts as a hole. Beyond the section, the loop instead
            // goes on with the next map.
            if at < map.section.end {
                return Ok((whence == Whence::Hole).then_some(size));
            }
        }
    }

    pub(crate) fn fetch_data_map(&self, inode: &Inode, offset: u64) -> Result<Arc<DataMap>> {
        let requested_at = self.meta_cache.next_stamp();
        let map = Arc::new(self.masters.files().map_data(inode.id, offset)?);
        // The result is not needed, but the call passes the attributes to the file's local state.
        self.inodes.visible(map.attr, requested_at);
        seek::cache_data_map(&mut inode.lock().file, Arc::clone(&map));
        Ok(map)
    }
}
