//! A file system trait, so that crash behaviour can be tested.
//!
//! The contract, which [`contract`] checks for every implementation:
//!
//! - A write is visible to all readers at once, in this process or after it is killed.
//! - A power cut preserves only a file's bytes and length as of its last completed [`DiskFile::sync_data`], and a
//!   directory's entries as of its last completed [`Disk::sync_dir`]. Any 512-byte sector written since may survive or
//!   not, in any order.
//! - After a failed `sync_data` the disk's content is unknown, and the next call may falsely succeed. Stop instead of
//!   retrying.
//! - Without a power cut, data is lost only if its write-back fails. [`Disk::kept_since`] and [`Disk::sync_all`]
//!   together detect whether either has happened since another process wrote.

mod cache_bypass;
mod contract;
mod file;
mod file_cached;
mod file_writeback;
mod memory;
mod mounted;
mod pages;

use std::fmt::Debug;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use cache_bypass::{CacheBypass, READ_MAX};
#[doc(hidden)]
pub use contract::check_contract;
pub use file::FsDisk;
pub use file_cached::page_size;
pub use memory::MemoryDisk;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::PastCache;

/// How a file is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// For reading; it must exist.
    Read,
    /// For reading and writing; it must exist.
    Write,
    /// For reading and writing; it must not exist.
    CreateNew,
}

/// A directory tree on one disk.
pub trait Disk: Send + Sync + Debug + 'static {
    /// Opens a file.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates a directory and its parents.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Makes a directory's entries durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Renames a file, replacing any existing target.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// The entries of a directory, sorted.
    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    /// Returns the total bytes, and those free for this process, on the disk of `path`.
    fn space(&self, path: &Path) -> io::Result<(u64, u64)>;
    /// Returns the total inodes, and those free for this process, on the disk of `path`. `None` if the file system does
    /// not count them, as Btrfs does not.
    fn inode_counts(&self, _path: &Path) -> Option<(u64, u64)> {
        None
    }
    /// Returns the id of the device that `path` is on; it differs where something else is mounted.
    fn device(&self, path: &Path) -> io::Result<u64>;
    /// Identifies the file system of `path` among those of all machines, until the next boot. Directories with the same
    /// id share their space. `None` if it cannot be determined.
    fn volume(&self, _path: &Path) -> Option<u64> {
        None
    }
    /// Returns the inode number of `path`, which tells it from a copy; `None` if it cannot be determined.
    fn inode(&self, _path: &Path) -> Option<u64> {
        None
    }
    /// Identifies the period in which all writes to the file system of `path` have been kept, except for failed
    /// write-backs. Each boot and each mount starts a new one. `None` if it cannot be determined.
    fn kept_since(&self, path: &Path) -> Option<String>;
    /// Makes all writes to the file system of `path` durable, by any process (`syncfs(2)`). Fails if a write-back
    /// failed that no earlier call reported; each failure is reported once.
    fn sync_all(&self, path: &Path) -> io::Result<()>;

    /// Replaces the content of `path` with `bytes`, durably and atomically: writes a temporary file, syncs and renames
    /// it.
    fn write_whole(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let temporary = path.with_extension("tmp");
        match self.remove(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = self.open(&temporary, OpenMode::CreateNew)?;
        file.write_all_at(bytes, 0)?;
        file.sync_data()?;
        self.rename(&temporary, path)?;
        self.sync_dir(path.parent().unwrap_or(Path::new(".")))
    }

    /// The whole content of a file.
    fn read_whole(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path, OpenMode::Read)?;
        let length = usize::try_from(file.len()?).map_err(io::Error::other)?;
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }
}

/// An open file. All calls may be made by several threads at once.
pub trait DiskFile: Send + Sync + Debug {
    /// Reads at most `into.len()` bytes; 0 at the end of the file.
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes all of `bytes`, extending the file where needed.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Writes all of `parts`, one after the other (`pwritev(2)`). A failure may leave any prefix written.
    fn write_vectored_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        self.write_all_at(&parts.concat(), offset)
    }
    /// Writes data that is unlikely to be read soon. Uses direct I/O as far as address, length and offset are multiples
    /// of 4 KiB and the file system supports it, which saves a copy and page cache memory.
    fn write_bulk_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }
    /// Reads data that is unlikely to be read again soon. Uses direct I/O as far as address, length and offset are
    /// multiples of 4 KiB and the file system supports it. Otherwise like [`Self::read_exact_at`].
    fn read_bulk_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(into, offset)
    }
    /// Whether most of a range is in the page cache; `true` if unknown.
    fn is_cached(&self, _offset: u64, _length: u64) -> bool {
        true
    }
    /// Makes content and length durable (`fdatasync(2)`).
    fn sync_data(&self) -> io::Result<()>;
    /// Truncates the file or extends it with zeros.
    fn set_len(&self, length: u64) -> io::Result<()>;
    /// The file's length.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Allocates space for `length` bytes at `offset` and extends the file to hold them (`posix_fallocate(3)`).
    fn allocate(&self, offset: u64, length: u64) -> io::Result<()>;
    /// Makes `length` bytes at `offset` zeros, extending the file where needed, and frees their space if the file
    /// system can.
    fn punch_hole(&self, offset: u64, length: usize) -> io::Result<()> {
        self.write_all_at(&vec![0; length], offset)
    }
    /// Starts write-back of a range, to shorten a later `sync_data`. Guarantees nothing.
    fn start_writeback(&self, offset: u64, length: u64);
    /// Returns the descriptor, for `sendfile(2)` and similar calls; `None` for a simulated file.
    fn fd(&self) -> Option<BorrowedFd<'_>>;

    /// Fills `into`; fails with `UnexpectedEof` where the file is too short.
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        let mut done = 0;
        while done < into.len() {
            match self.read_at(&mut into[done..], offset + done as u64)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => done += read,
            }
        }
        Ok(())
    }
}
