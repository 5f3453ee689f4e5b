//! The write path: write, append, flush and sync.

mod buffer_space;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::Clock;
use mooseng_types::{FILE_SIZE_MAX, FsError};

use super::admission::Admission;
use super::base::Base;
use super::closed_files::ClosedFiles;
use super::data_sync::DataSync;
use super::executor::{Durability, Executor};
use super::inode::OpenFile;
use super::inode_table::InodeTable;
use super::quotas::Quotas;
use super::reader::Reader;
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::file::{Append, Syscall};
use crate::runtime::flusher::WriteBackQueue;
use crate::runtime::master::MasterClient;
use crate::runtime::transfers::Transfers;
use crate::{ClientError, Result};

/// Writes, flushes and syncs through open files.
#[derive(Debug)]
pub(crate) struct Writer {
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    flushers: Arc<Transfers>,
    write_back: Arc<WriteBackQueue>,
    admission: Arc<Admission>,
    inodes: Arc<InodeTable>,
    executor: Arc<Executor>,
    closed_files: Arc<ClosedFiles>,
    pub(super) quotas: Arc<Quotas>,
    reader: Arc<Reader>,
    data_sync: Arc<DataSync>,
}

impl Writer {
    pub(super) fn new(
        base: &Base<'_>,
        executor: &Arc<Executor>,
        closed_files: &Arc<ClosedFiles>,
        reader: &Arc<Reader>,
        data_sync: &Arc<DataSync>,
        quotas: &Arc<Quotas>,
    ) -> Arc<Self> {
        Arc::new(Self {
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            flushers: Arc::clone(&base.services.queues.flushers),
            write_back: Arc::clone(&base.services.queues.write_back),
            admission: Arc::clone(&base.admission),
            inodes: Arc::clone(&base.inodes),
            executor: Arc::clone(executor),
            closed_files: Arc::clone(closed_files),
            quotas: Arc::clone(quotas),
            reader: Arc::clone(reader),
            data_sync: Arc::clone(data_sync),
        })
    }

    /// Implements [`Client::write`](crate::Client::write).
    pub(crate) fn write(self: &Arc<Self>, file: &OpenFile, offset: u64, data: &[u8]) -> Result<()> {
        self.check_growth(file, Some(offset), data.len() as u64)?;
        let _change = self.admission.writable()?;
        let _spent = self.quotas.for_write(&file.inode, Some(offset), data.len() as u64)?;
        self.write_accepted(file, offset, data)
    }

    /// While the masters are full, refuses a write that extends the file or fills a hole. `None` is the file's end.
    pub(super) fn check_growth(&self, file: &OpenFile, offset: Option<u64>, length: u64) -> Result<()> {
        if file.is_in_snapshot() {
            return Err(FsError::ReadOnly.into());
        }
        if length == 0 || !self.masters.refuses_growth.load(Ordering::Relaxed) {
            return Ok(());
        }
        match offset {
            // The write only overwrites data if the next hole, or the file's end, is not before the write's end.
            Some(offset) if self.reader.seek_hole(file, offset)? >= Some(offset.saturating_add(length)) => {
                Ok(())
            }
            _ => Err(FsError::NoSpace.into()),
        }
    }

    /// Like [`Client::write`](crate::Client::write), also while the masters or a quota are full: for data that a refusal would lose.
    pub(crate) fn write_accepted(self: &Arc<Self>, file: &OpenFile, offset: u64, data: &[u8]) -> Result<()> {
        let _change = self.admission.writable()?;
        if offset.checked_add(data.len() as u64).is_none_or(|end| end > FILE_SIZE_MAX) {
            return Err(FsError::FileTooLarge.into());
        }

        let mut position = offset;
        for slice in data.chunks(PIECE_SIZE as usize) {
            self.write_piece(file, position, slice)?;
            position += slice.len() as u64;
        }
        Ok(())
    }

    /// Copies at most one piece into the write buffer.
    fn write_piece(self: &Arc<Self>, file: &OpenFile, offset: u64, slice: &[u8]) -> Result<()> {
        let inode = &file.inode;
        // This may wait for write-back, which needs the file's lock, so it comes first.
        let permit = self.reserve_buffer(inode, slice.len())?;

        let mut core = inode.lock();
        // A program learns that earlier data was lost before it writes more.
        file.report_error(&mut core, Syscall::Write)?;
        file.mark_written();
        core.add_permit(permit);
        core.attrs.written();
        let has_full_piece = core.file.write(offset, slice, self.clock.wall());
        let now = self.clock.monotonic();
        core.file.mark_dirty(offset, slice.len() as u64, now);
        core.last_used = now;
        drop(core);

        if has_full_piece {
            self.executor.flush_in_background(inode);
        }
        Ok(())
    }

    /// Implements [`Client::append`](crate::Client::append). With `rest_wait`, the rest of the record may follow within that time.
    pub(crate) fn append(
        self: &Arc<Self>,
        file: &OpenFile,
        data: &[u8],
        rest_wait: Option<Duration>,
    ) -> Result<u64> {
        let _change = self.admission.writable()?;
        self.check_growth(file, None, data.len() as u64)?;
        let _spent = self.quotas.for_write(&file.inode, None, data.len() as u64)?;
        let inode = &file.inode;
        // The size is refreshed only under a write lease. Without one, a grant must follow anyway, and other clients
        // are likely to append too.
        let has_lease = inode.lock().file.has_servers();
        let is_current = has_lease && self.reader.attrs.make_current(inode.id);
        let mut begins = None;
        for slice in data.chunks(PIECE_SIZE as usize) {
            let permit = self.reserve_buffer(inode, slice.len())?;
            let append = {
                let mut core = inode.lock();
                file.report_error(&mut core, Syscall::Write)?;
                file.mark_written();
                core.last_used = self.clock.monotonic();
                core.attrs.written();
                let data = Bytes::copy_from_slice(slice);
                Append::new(&core.file, data, self.clock.wall(), self.clock.monotonic())
            };
            let append = if is_current { append.with_current_size() } else { append };
            let append = match rest_wait {
                Some(wait) => append.with_rest_within(wait),
                None => append,
            };
            let appended = self.executor.run(inode, append)?;
            inode.lock().add_permit(permit);
            begins.get_or_insert(appended.offset);
            if appended.full {
                self.executor.flush_in_background(inode);
            }
        }
        Ok(begins.unwrap_or(0))
    }

    /// Implements [`Client::flush`](crate::Client::flush).
    pub(crate) fn flush(&self, file: &OpenFile) -> Result<()> {
        let wrote = file.take_wrote();
        // While the background write-back is behind, a writer's close syncs the file itself.
        let must_sync = wrote && self.write_back.is_behind();
        if !must_sync && self.closed_files.defer_write_back(&file.inode) {
            return self.flush_result(file, wrote, Ok(()), Syscall::Close);
        }
        if self.data_sync.may_close_before_commit(&file.inode) {
            return self.flush_result(file, wrote, Ok(()), Syscall::Close);
        }
        let owes = {
            let mut core = file.inode.lock();
            core.attrs.publish();
            core.file.owes_flush(wrote) || !core.attrs.is_sent()
        };
        let durability = if must_sync { Durability::Synced } else { Durability::Visible };
        let outcome = if owes { self.executor.flush_and_commit(&file.inode, durability) } else { Ok(()) };
        self.flush_result(file, wrote, outcome, Syscall::Close)
    }

    /// Implements [`Client::fsync`](crate::Client::fsync).
    pub(crate) fn fsync(&self, file: &OpenFile) -> Result<()> {
        self.sync_with(file, || self.executor.flush_and_commit(&file.inode, Durability::Synced))
    }

    /// Implements [`Client::fdatasync`](crate::Client::fdatasync).
    pub(crate) fn fdatasync(&self, file: &OpenFile) -> Result<()> {
        self.sync_with(file, || self.data_sync.sync_data(&file.inode))
    }

    /// Makes a file durable: first its name, and then its content with `sync`.
    fn sync_with(&self, file: &OpenFile, sync: impl FnOnce() -> Result<()>) -> Result<()> {
        let wrote = file.take_wrote();
        let sync_name_and_content = || {
            // The create of the file or of an ancestor may still be queued, and a crash would lose it with the data.
            self.masters.flush_ops()?;
            sync()?;
            // The masters may have rejected that create after it returned to the program.
            self.masters.op_queue().check_rejections(Some(file.inode()))
        };
        self.flush_result(file, wrote, sync_name_and_content(), Syscall::Sync)
    }

    /// Returns the result of a flush or sync. After a failure, the next one covers the same writes.
    fn flush_result(
        &self,
        file: &OpenFile,
        wrote: bool,
        outcome: Result<()>,
        syscall: Syscall,
    ) -> Result<()> {
        if wrote && outcome.is_err() {
            file.mark_written();
        }
        if matches!(outcome, Err(ClientError::Interrupted)) {
            // The program may never see this result, so an error has to wait for the next call.
            return outcome;
        }

        // A flush succeeds once nothing is dirty, even if data was dropped on the way. The loss is reported here.
        self.masters.failure().call(|| {
            file.report_error(&mut file.inode.lock(), syscall)?;
            outcome
        })
    }
}
