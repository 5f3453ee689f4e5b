//! Sparse files: `fallocate(2)`.

mod copy;

use std::ops::Range;
use std::sync::Arc;

use mooseng_env::Clock;
use mooseng_types::{Attributes, FILE_SIZE_MAX, FsError, SetAttr, SetTime};

use super::admission::Admission;
use super::attr_reader::AttrReader;
use super::attr_writer::AttrWriter;
use super::base::Base;
use super::closed_files::ClosedFiles;
use super::executor::{Durability, Executor};
use super::inode::{Inode, OpenFile};
use super::reader::Reader;
use super::writer::Writer;
use crate::common::interrupt;
use crate::pure::file::write::punch;
use crate::pure::file::{EventTime, File, PauseWrites, Punch, Syscall};
use crate::runtime::chunkserver::ChunkClient;
use crate::runtime::flusher::WriteBackQueue;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::{ClientError, Result};

fn end_of(offset: u64, length: u64) -> Result<u64> {
    Ok(offset.checked_add(length).filter(|end| *end <= FILE_SIZE_MAX).ok_or(FsError::FileTooLarge)?)
}

/// A master of an earlier release rejects the requests that it does not know.
fn unsupported(error: ClientError) -> ClientError {
    if matches!(error, ClientError::Rejected { .. }) { FsError::NotSupported.into() } else { error }
}

/// Allocates, punches and copies ranges of files.
#[derive(Debug)]
pub(crate) struct Ranges {
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    chunks: Arc<ChunkClient>,
    meta_cache: Arc<SharedCache>,
    write_back: Arc<WriteBackQueue>,
    admission: Arc<Admission>,
    attrs: Arc<AttrReader>,
    executor: Arc<Executor>,
    closed_files: Arc<ClosedFiles>,
    reader: Arc<Reader>,
    writer: Arc<Writer>,
    attr_writer: Arc<AttrWriter>,
}

impl Ranges {
    pub(super) fn new(
        base: &Base<'_>,
        attrs: &Arc<AttrReader>,
        executor: &Arc<Executor>,
        closed_files: &Arc<ClosedFiles>,
        reader: &Arc<Reader>,
        writer: &Arc<Writer>,
        attr_writer: &Arc<AttrWriter>,
    ) -> Arc<Self> {
        Arc::new(Self {
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            chunks: Arc::clone(&base.services.chunks),
            meta_cache: Arc::clone(&base.services.meta_cache),
            write_back: Arc::clone(&base.services.queues.write_back),
            admission: Arc::clone(&base.admission),
            attrs: Arc::clone(attrs),
            executor: Arc::clone(executor),
            closed_files: Arc::clone(closed_files),
            reader: Arc::clone(reader),
            writer: Arc::clone(writer),
            attr_writer: Arc::clone(attr_writer),
        })
    }

    /// Implements [`Client::fallocate`](crate::Client::fallocate).
    pub(crate) fn fallocate(&self, file: &OpenFile, offset: u64, length: u64) -> Result<()> {
        let _change = self.admission.writable()?;
        let end = end_of(offset, length)?;
        // An empty range takes the same path as a request that the masters do not support.
        let checked = if length == 0 {
            Err(FsError::NotSupported.into())
        } else {
            self.check_space(file, offset, length)
        };
        let grows = end > file.inode.lock().file.size();
        match checked {
            Ok(()) if grows => self.fallocate_at_masters(&file.inode, offset..end, false, false),
            Err(error) if error.is(FsError::NotSupported) => {
                if grows {
                    self.extend_by_truncation(file, end)
                } else {
                    Ok(())
                }
            }
            other => other.and_then(|()| self.touch(file)),
        }
    }

    /// Sets the modification time, and lengthens a shorter file. Unlike a truncation, this removes no concurrent append.
    pub(crate) fn extend(&self, file: &OpenFile, length: u64) -> Result<()> {
        let _change = self.admission.writable()?;
        if length <= file.inode.lock().file.size() {
            return self.touch(file);
        }
        match self.fallocate_at_masters(&file.inode, length - 1..length, false, false) {
            Err(error) if error.is(FsError::NotSupported) => self.extend_by_truncation(file, length),
            result => result,
        }
    }

    /// Lengthens a shorter file by setting its size, for masters of an earlier release that cannot allocate.
    fn extend_by_truncation(&self, file: &OpenFile, length: u64) -> Result<()> {
        if length > self.attrs.fetch_attr(file.inode())?.size {
            self.attr_writer.setattr(file.inode(), SetAttr { size: Some(length), ..SetAttr::default() })?;
        }
        Ok(())
    }

    /// Implements `fallocate(2)` with `FALLOC_FL_KEEP_SIZE`.
    pub(crate) fn fallocate_within(&self, file: &OpenFile, offset: u64, length: u64) -> Result<()> {
        self.check_space(file, offset, length).and_then(|()| self.touch(file))
    }

    /// Sets the modification time, as every `fallocate` does. A dirty file sends it with its commit.
    fn touch(&self, file: &OpenFile) -> Result<()> {
        let mut core = file.inode.lock();
        if !core.file.is_clean() {
            core.attrs.written();
            core.file.set_mtime(self.clock.wall());
            return Ok(());
        }
        drop(core);
        self.attr_writer
            .setattr(file.inode(), SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() })
            .map(drop)
    }

    /// Implements [`Client::check_space`](crate::Client::check_space).
    pub(crate) fn check_space(&self, file: &OpenFile, offset: u64, length: u64) -> Result<()> {
        let _change = self.admission.writable()?;
        let end = end_of(offset, length)?;
        self.attrs.revalidate(&file.inode);
        let attr = file.inode.lock().visible();
        // A range within a fully allocated file needs no further space.
        if attr.is_some_and(|attr| attr.allocated().is_none() && end <= attr.size) {
            return Ok(());
        }
        self.masters.files().check_space(file.inode(), offset, length).map_err(unsupported)
    }

    /// Implements [`Client::punch_hole`](crate::Client::punch_hole).
    pub(crate) fn punch_hole(
        &self,
        file: &OpenFile,
        offset: u64,
        length: u64,
        keep_size: bool,
    ) -> Result<()> {
        let _change = self.admission.writable()?;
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
        // The masters have removed the chunks that the hole covers. Data is left only in the chunks at its two ends,
        // unless another client is writing, and is punched here.
        let mut at = offset;
        while at < end {
            let map = self.reader.fetch_data_map(inode, at)?;
            let ranges: Vec<_> = map.chunk_data_in(at..end).collect();
            if !ranges.is_empty() {
                file.mark_written();
                self.executor.run(inode, Punch::new(ranges, self.clock.wall()))?;
            }
            at = map.section.end;
        }
        file.report_error(&mut inode.lock(), Syscall::Write)
    }

    fn fallocate_at_masters(
        &self,
        inode: &Arc<Inode>,
        range: Range<u64>,
        keep_size: bool,
        punch: bool,
    ) -> Result<()> {
        // The size 0 extends nothing, and the empty range punches nothing.
        let size = if keep_size { 0 } else { range.end };
        let hole = if punch { range.clone() } else { 0..0 };
        let request = || self.masters.files().fallocate(inode.id, &range, keep_size, punch);
        let _spent = self.writer.quotas.for_extension(inode, size)?;
        self.change_at_masters(inode, request, |file, result, at| {
            punch::apply_fallocate(file, result, hole, at)
        })
    }

    /// Pauses the writes for a request that changes the file. The caller has spent the quota credit for it.
    fn change_at_masters(
        &self,
        inode: &Arc<Inode>,
        request: impl FnOnce() -> Result<Attributes>,
        apply: impl FnOnce(&mut File, Result<Attributes>, EventTime) -> Result<()>,
    ) -> Result<()> {
        self.closed_files.flush_closed(Some(inode.id))?;
        // This also sends the deferred attributes of a new file.
        self.executor.flush_and_commit(inode, Durability::Visible)?;
        let pause = PauseWrites::new(&inode.lock().file, self.clock.monotonic());
        self.executor.run(inode, pause)?;
        let requested_at = self.meta_cache.next_stamp();
        let result = interrupt::masked(request).map_err(unsupported);
        let at = EventTime::new(self.clock.monotonic(), requested_at, self.meta_cache.next_stamp());
        let outcome = apply(&mut inode.lock().file, result, at);
        self.meta_cache.invalidate([inode.id]);
        outcome
    }
}
