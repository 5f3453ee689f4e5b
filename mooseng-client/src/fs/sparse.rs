//! Sparse files: `fallocate(2)`, and `SEEK_DATA` and `SEEK_HOLE` of `lseek(2)`.

use std::ops::Range;
use std::sync::Arc;

use mooseng_types::{FILE_SIZE_MAX, FsError, SetAttr, SetTime};

use super::Client;
use super::inode::{Inode, OpenFile};
use crate::file::seek::Whence;
use crate::file::{DataMap, EventTime, PauseWrites, Punch, Syscall};
use crate::{ClientError, Result, interrupt};

fn end_of(offset: u64, length: u64) -> Result<u64> {
    Ok(offset.checked_add(length).filter(|end| *end <= FILE_SIZE_MAX).ok_or(FsError::FileTooLarge)?)
}

/// A master of an earlier release rejects the requests that it does not know.
fn unsupported(error: ClientError) -> ClientError {
    if matches!(error, ClientError::Rejected { .. }) { FsError::NotSupported.into() } else { error }
}

impl Client {
    /// Makes the file at least `offset + length` long, as `posix_fallocate(3)` promises. From format version 16 on it
    /// [checks the free space](Self::check_space) first. It reserves none.
    pub fn fallocate(self: &Arc<Self>, file: &OpenFile, offset: u64, length: u64) -> Result<()> {
        let _change = self.writable()?;
        let end = end_of(offset, length)?;
        let checked = if length == 0 {
            Err(FsError::NotSupported.into())
        } else {
            self.check_space(file, offset, length)
        };
        let grows = end > file.inode.enter(self).file.size();
        match checked {
            Ok(()) if grows => self.fallocate_at_masters(&file.inode, offset..end, false, false),
            Err(error) if error.is(FsError::NotSupported) => {
                if grows && end > self.getattr(file.inode())?.size {
                    self.setattr(file.inode(), SetAttr { size: Some(end), ..SetAttr::default() })?;
                }
                Ok(())
            }
            other => other.and_then(|()| self.touch(file)),
        }
    }

    /// Implements `fallocate(2)` with `FALLOC_FL_KEEP_SIZE`.
    pub(crate) fn fallocate_within(
        self: &Arc<Self>,
        file: &OpenFile,
        offset: u64,
        length: u64,
    ) -> Result<()> {
        self.check_space(file, offset, length).and_then(|()| self.touch(file))
    }

    /// Sets the modification time, as every `fallocate` does. A dirty file sends it with its commit.
    fn touch(self: &Arc<Self>, file: &OpenFile) -> Result<()> {
        let mut core = file.inode.enter(self);
        if !core.file.is_clean() {
            core.attrs.written();
            core.file.set_mtime(self.clock.wall());
            return Ok(());
        }
        drop(core);
        self.setattr(file.inode(), SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() }).map(drop)
    }

    /// Fails with `ENOSPC` if the holes in a range, which may reach beyond the end of the file, exceed the free space
    /// of its storage class. Needs format version 16.
    pub fn check_space(&self, file: &OpenFile, offset: u64, length: u64) -> Result<()> {
        let _change = self.writable()?;
        let end = end_of(offset, length)?;
        self.revalidate(&file.inode);
        let attr = file.inode.enter(self).visible();
        if attr.is_some_and(|attr| attr.allocated().is_none() && end <= attr.size) {
            return Ok(());
        }
        self.masters.check_space(file.inode(), offset, length).map_err(unsupported)
    }

    /// Makes a range read as zeros, durably, and frees its space. Unless `keep_size`, the file is extended to the end
    /// of the range. After an error each byte is old or zero. Needs format version 16.
    pub fn punch_hole(
        self: &Arc<Self>,
        file: &OpenFile,
        offset: u64,
        length: u64,
        keep_size: bool,
    ) -> Result<()> {
        let _change = self.writable()?;
        let end = if keep_size {
            offset.saturating_add(length).min(FILE_SIZE_MAX)
        } else {
            end_of(offset, length)?
        };
        if offset >= end {
            return Ok(());
        }
        let inode = &file.inode;
        self.fallocate_at_masters(inode, offset..end, keep_size, true)?;
        // Only the chunks at the two ends are left, unless another client is writing.
        let mut at = offset;
        while at < end {
            let map = self.fetch_data_map(inode, at)?;
            let ranges: Vec<_> = map.chunk_data_in(at..end).collect();
            if !ranges.is_empty() {
                file.writes();
                self.run(inode, Punch::new(ranges, self.clock.wall()))?;
            }
            at = map.section.end;
        }
        file.report_error(&mut inode.enter(self), Syscall::Write)
    }

    fn fallocate_at_masters(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        range: Range<u64>,
        keep_size: bool,
        punch: bool,
    ) -> Result<()> {
        self.flush_closed(Some(inode.id))?;
        // This also sends the deferred attributes of a new file.
        self.flush_and_commit(inode, false)?;
        let pause = PauseWrites::new(&inode.enter(self).file, self.clock.monotonic());
        self.run(inode, pause)?;
        let requested_at = self.next_stamp();
        let result = interrupt::masked(|| self.masters.fallocate(inode.id, &range, keep_size, punch))
            .map_err(unsupported);
        let at = EventTime::new(self.clock.monotonic(), requested_at, self.next_stamp());
        let outcome = inode.enter(self).file.fallocated(result, if punch { range } else { 0..0 }, at);
        self.meta_cache.invalidate([inode.id]);
        outcome
    }

    /// Returns the first offset from `offset` on that holds data, or `None` if there is none.
    pub fn seek_data(&self, file: &OpenFile, offset: u64) -> Result<Option<u64>> {
        self.seek(&file.inode, offset, Whence::Data)
    }

    /// Returns the first offset from `offset` on that is in a hole, which the end of the file is. Returns `None` if
    /// `offset` is at or beyond that end.
    pub fn seek_hole(&self, file: &OpenFile, offset: u64) -> Result<Option<u64>> {
        self.seek(&file.inode, offset, Whence::Hole)
    }

    fn seek(&self, inode: &Inode, offset: u64, whence: Whence) -> Result<Option<u64>> {
        self.revalidate(inode);
        let mut at = offset;
        loop {
            interrupt::check()?;
            // The dirty blocks are taken first, so that any that a commit cleans meanwhile are in the map.
            let (size, dirty, known) = {
                let core = inode.enter(self);
                (core.file.size(), core.file.dirty_blocks(at), core.file.data_map(at))
            };
            if at >= size {
                return Ok((whence == Whence::Hole && offset < size).then_some(size));
            }
            let map = known.map_or_else(|| self.fetch_data_map(inode, at), Ok)?;
            at = map.seek(&dirty, at, whence);
            if at < size.min(map.section.end) {
                return Ok(Some(at));
            }
            if at < map.section.end {
                return Ok((whence == Whence::Hole).then_some(size));
            }
        }
    }

    fn fetch_data_map(&self, inode: &Inode, offset: u64) -> Result<Arc<DataMap>> {
        let requested_at = self.next_stamp();
        let map = Arc::new(self.masters.map_data(inode.id, offset)?);
        self.visible(map.attr, requested_at);
        inode.enter(self).file.cache_data_map(Arc::clone(&map));
        Ok(map)
    }
}
