//! [`File`]: reads and writes an open file.

use std::io::{self, Read as _};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use mooseng_protocol::rate_limit::Resource;
use mooseng_types::FsError;

use super::error::ensure;
use super::handle::Handle;
use super::{FileSystem, Metadata};
use crate::Result;
use crate::library::operations::inode::OpenFile;
use crate::library::posix::{Allocation, Cause, CellFs, Scope, check_same_cell, require};
use crate::pure::chunk::PIECE_SIZE;

/// The most that one read or write transfers. It is one piece, so a write that fails is never a partial one.
pub(super) const TRANSFER_MAX: usize = PIECE_SIZE as usize;
/// The most that one copy transfers, as in Linux.
const COPY_MAX: u64 = 1 << 31;

/// An open regular file. [`FileExt`] provides positional I/O, which threads can use concurrently.
///
/// Writes are buffered, so [`File::close`] or a sync may be the first call to report their failure. Dropping the file
/// closes it too, and leaves an error to [`FileSystem::sync_all`] or [`FileSystem::close`].
#[derive(Debug)]
pub struct File {
    /// `None` only while the file is being closed.
    handle: Option<Arc<Handle>>,
    pub(super) fs: FileSystem,
}

impl File {
    pub(super) fn new(fs: &FileSystem, handle: Arc<Handle>) -> Self {
        handle.files.fetch_add(1, Ordering::AcqRel);
        Self { handle: Some(handle), fs: fs.clone() }
    }

    /// Returns another `File` with the same position and locks, like `dup(2)`. The locks end when both are closed.
    pub fn try_clone(&self) -> io::Result<Self> {
        self.fs.connection.process.check()?;
        self.fs.connection.check_open()?;
        Ok(Self::new(&self.fs, Arc::clone(self.handle())))
    }

    pub(super) fn handle(&self) -> &Arc<Handle> {
        self.handle.as_ref().unwrap_or_else(|| unreachable!("closing consumes the file"))
    }

    /// Makes later calls use the credentials and the limits of a view. The file stays open as it is.
    pub fn set_view(&mut self, view: &FileSystem) {
        self.fs.credentials = view.credentials.clone();
        self.fs.limits = view.limits.clone();
        self.fs.payer = view.payer;
    }

    /// Returns the attributes. The other calls on attributes are methods of [`FileSystem`] that accept a `&File`.
    pub fn metadata(&self) -> io::Result<Metadata> {
        self.fs.metadata(self)
    }

    /// Shortens or extends the file.
    pub fn set_len(&self, length: u64) -> io::Result<()> {
        ensure(self.handle().mode.writes(), libc::EINVAL)?;
        self.change("set_len", move |fs, cell, file| cell.resize(fs.ids(), file.inode(), length, true))
    }

    /// Allocates, zeroes or frees a range, like `fallocate(2)`.
    pub fn allocate(&self, offset: u64, length: u64, allocation: Allocation) -> io::Result<()> {
        ensure(length > 0, libc::EINVAL)?;
        ensure(self.handle().mode.writes(), libc::EBADF)?;
        self.change("allocate", move |fs, cell, file| {
            cell.allocate(fs.ids(), file, offset, length, allocation)
        })
    }

    /// Returns where the next data begins, from `offset` on; `None` if only a hole follows.
    pub fn next_data(&self, offset: u64) -> io::Result<Option<u64>> {
        self.query("next_data", move |cell, file| cell.client.seek_data(file, offset))
    }

    /// Returns where the next hole or the end of the file is; `None` if `offset` is not within the file.
    pub fn next_hole(&self, offset: u64) -> io::Result<Option<u64>> {
        self.query("next_hole", move |cell, file| cell.client.seek_hole(file, offset))
    }

    /// Has the servers copy a range of `source`, a file of the same cell, into this file, like `copy_file_range(2)`.
    /// Returns the number of bytes, which may be lower than `length`.
    pub fn copy_range(&self, source: &Self, from: u64, to: u64, length: u64) -> io::Result<u64> {
        let source = Arc::clone(source.handle());
        let target = self.handle();
        ensure(source.mode.reads() && target.mode.writes() && !target.mode.has(libc::O_APPEND), libc::EBADF)?;
        ensure(Arc::ptr_eq(&source.connection, &target.connection), libc::EXDEV)?;
        check_same_cell(source.file.inode().cell(), target.file.inode().cell())?;
        let copy = move |fs: &FileSystem, cell: &CellFs, file: &OpenFile| {
            let length = length.min(COPY_MAX).min(source.attributes()?.size.saturating_sub(from));
            let overlaps = source.file.inode() == file.inode() && from.abs_diff(to) < length;
            require(!overlaps, FsError::Invalid)?;
            if length == 0 {
                return Ok(0);
            }
            cell.admit_write(fs.ids(), file, Some(to), Some(Cause::UncheckedWrite))?;
            cell.client.access_times.record_read(source.file.inode());
            cell.client.copy_range((&source.file, from), (file, to), length)
        };
        let target = Arc::clone(target);
        self.fs.run("copy_range", move |fs| {
            fs.pace(Resource::Write, 0)?;
            Ok(target.change(fs, copy)?)
        })
    }

    /// Makes [`File::copy_range`] share this file's data even below 1 MiB, where a copy would be faster.
    pub fn prefer_sharing(&self) {
        self.handle().file.prefers_sharing.store(true, Ordering::Relaxed);
    }

    /// Makes the file's content, attributes and name durable, like `fsync(2)`.
    pub fn sync_all(&self) -> io::Result<()> {
        self.sync("sync_all", |cell, file| cell.client.fsync(file))
    }

    /// Like [`File::sync_all`], with fewer requests for a small new file that will not change again.
    #[doc(hidden)]
    pub fn sync_complete(&self) -> io::Result<()> {
        self.sync("sync_complete", |cell, file| {
            cell.client.closed_files.save_complete(file);
            cell.client.fsync(file)
        })
    }

    /// Like [`File::sync_all`], except that the modification time may become durable later.
    pub fn sync_data(&self) -> io::Result<()> {
        self.sync("sync_data", |cell, file| cell.client.fdatasync(file))
    }

    /// Makes the written data visible to all clients, releases the locks and closes the file. Only a sync makes the
    /// data durable. After a timeout the close goes on, as if the file had been dropped.
    pub fn close(mut self) -> io::Result<()> {
        let scope = Scope::Closed(self.handle().number);
        let closed = self.end()?;
        self.fs.connection.deliver(scope, closed)
    }

    /// Closes the handle, unless that was done before. The outer error is that of the wait, such as a timeout; the
    /// inner result is that of the close.
    fn end(&mut self) -> io::Result<Result<()>> {
        self.handle.take().map_or(Ok(Ok(())), |handle| self.fs.finish("close", move |_| Ok(handle.close())))
    }

    fn query<T: Send + 'static>(
        &self,
        name: &'static str,
        query: impl FnOnce(&CellFs, &OpenFile) -> Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let handle = Arc::clone(self.handle());
        self.fs.run(name, move |_| Ok(query(&*handle.enter()?, &handle.file)?))
    }

    fn change<T: Send + 'static>(
        &self,
        name: &'static str,
        change: impl FnOnce(&FileSystem, &CellFs, &OpenFile) -> Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let handle = Arc::clone(self.handle());
        self.fs.run(name, move |fs| Ok(handle.change(fs, change)?))
    }

    pub(super) fn sync(
        &self,
        name: &'static str,
        sync: fn(&CellFs, &OpenFile) -> Result<()>,
    ) -> io::Result<()> {
        let handle = Arc::clone(self.handle());
        let synced = self.fs.run(name, move |fs| {
            let cell = handle.enter()?;
            let _running = fs.connection.changes.begin_sync(handle.file.inode())?;
            Ok(sync(&cell, &handle.file).inspect_err(|error| handle.keep(error)))
        })?;
        self.fs.connection.deliver(self.handle().scope(), synced)
    }

    /// Reads up to 1 MiB, without a copy.
    #[doc(hidden)]
    pub fn fetch(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        ensure(self.handle().mode.reads(), libc::EBADF)?;
        let handle = Arc::clone(self.handle());
        let length = length.min(TRANSFER_MAX) as u64;
        self.fs.run_unpaced("read", move |fs| {
            fs.pace(Resource::Read, length)?;
            let cell = handle.enter()?;
            let data = cell.client.read(&handle.file, offset, length)?;
            fs.connection.throttle().refund(Resource::Read, length.saturating_sub(data.len() as u64));
            cell.client.access_times.record_read(handle.file.inode());
            Ok(data)
        })
    }

    /// Writes up to `TRANSFER_MAX` bytes of `data`. Returns the offset at which they were written, and their number.
    pub(super) fn store(&self, offset: u64, data: &[u8]) -> io::Result<(u64, usize)> {
        let handle = self.handle();
        let data = &data[..data.len().min(TRANSFER_MAX)];
        self.fs.connection.process.check()?;
        ensure(handle.mode.writes(), libc::EBADF)?;
        // `None` stands for the end of the file.
        let at = (!handle.mode.has(libc::O_APPEND)).then_some(offset);
        let write = move |fs: &FileSystem, cell: &CellFs, file: &OpenFile, data: &[u8]| {
            cell.admit_write(fs.ids(), file, at, Some(Cause::UncheckedWrite))?;
            crate::common::interrupt::check()?;
            match at {
                Some(at) => cell.client.write(file, at, data).map(|()| at),
                None => cell.client.append(file, data),
            }
        };
        let paced_write = move |fs: &FileSystem, handle: &Handle, data: &[u8]| {
            if at.is_none() {
                fs.pace(Resource::Requests, 0)?;
            }
            fs.pace(Resource::Write, data.len() as u64)?;
            io::Result::Ok(handle.change(fs, |fs, cell, file| write(fs, cell, file, data))?)
        };
        let start = match data {
            [] => offset,
            _ if self.fs.limits.is_unlimited() => {
                self.fs.payer.run(|| paced_write(&self.fs, handle, data))?
            }
            _ => {
                let handle = Arc::clone(handle);
                // A call with a limit may go on after its caller has stopped waiting, so it needs its own data.
                let copy = data.to_vec();
                self.fs.run_unpaced("write", move |fs| paced_write(fs, &handle, &copy))?
            }
        };
        Ok((start, data.len()))
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if let Ok(Err(error)) = self.end() {
            tracing::debug!(%error, "failed to close a dropped file");
        }
    }
}

impl FileExt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        (&self.fetch(offset, buffer.len())?[..]).read(buffer)
    }

    /// As in Linux, a file that was opened for appending ignores the offset.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<usize> {
        Ok(self.store(offset, data)?.1)
    }
}
