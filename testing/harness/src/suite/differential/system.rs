//! The interface through which a test process reaches its file system: the kernel's, or the client library's.

use rustix::fs::{FileType, IFlags, OFlags};
use rustix::io::Errno;
use serde::Deserialize;

use super::program::{Bits, FileCall, PathCall, RecordLock};
use super::syscall::Handle;
use crate::suite::sparse_file::Whence;

/// An object's attributes. Times are in nanoseconds.
#[derive(Clone, Copy, Debug, Deserialize)]
pub(in crate::suite) struct Stat {
    pub(super) inode: u64,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) links: u32,
    pub(super) size: u64,
    pub(super) blocks: u64,
    pub(super) device: u64,
    /// The immutable and append-only bits of `stx_attributes`, which equal those of [`IFlags`].
    pub(super) protection: u64,
    pub(super) atime: i64,
    pub(super) mtime: i64,
    pub(super) ctime: i64,
    pub(super) btime: Option<i64>,
}

impl Stat {
    pub(super) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }
}

/// A path, whose last symbolic link is not followed, or an open file.
pub(in crate::suite) enum At<'a, F> {
    Path(&'a str),
    Open(&'a F),
}

/// The calls of one process. Each behaves as the system call of that name.
pub(in crate::suite) trait System {
    type File;

    /// Makes a call that returns nothing.
    fn on_path(&self, path: &str, call: PathCall) -> Result<(), Errno>;
    /// Makes a call that returns nothing.
    fn on_file(&self, file: &Self::File, call: FileCall) -> Result<(), Errno>;
    fn umask(&self, bits: Bits) -> Bits;
    fn open(&self, path: &str, flags: OFlags, bits: Bits) -> Result<Self::File, Errno>;
    fn close(&self, file: Self::File) -> Result<(), Errno>;
    fn stat(&self, at: &At<'_, Self::File>) -> Result<Stat, Errno>;
    /// Returns the inode number, after following a symbolic link.
    fn inode(&self, path: &str) -> Result<u64, Errno>;
    /// Returns the inode number, the size and the type.
    fn fstat(&self, file: &Self::File) -> Result<(u64, u64, FileType), Errno> {
        self.stat(&At::Open(file)).map(|it| (it.inode, it.size, it.kind()))
    }
    fn name_to_handle(&self, _at: &At<'_, Self::File>) -> Result<Handle, Errno> {
        Err(Errno::NOSYS)
    }
    fn open_by_handle(&self, _handle: Handle) -> Result<Self::File, Errno> {
        Err(Errno::NOSYS)
    }
    fn readlink(&self, path: &str) -> Result<String, Errno>;
    fn getxattr(&self, path: &str, name: &str) -> Result<Vec<u8>, Errno>;
    fn listxattr(&self, path: &str) -> Result<Vec<String>, Errno>;
    fn getdents(&self, directory: &Self::File) -> Result<Vec<(String, FileType)>, Errno>;
    fn get_flags(&self, file: &Self::File) -> Result<IFlags, Errno>;
    fn set_flags(&self, file: &Self::File, flags: IFlags) -> Result<(), Errno>;
    fn pread(&self, file: &Self::File, buffer: &mut [u8], offset: u64) -> Result<usize, Errno>;
    fn pwrite(&self, file: &Self::File, bytes: &[u8], offset: u64) -> Result<usize, Errno>;
    /// See [`crate::suite::sparse_file::seek`].
    fn seek(&self, file: &Self::File, whence: Whence, offset: u64, size: u64) -> Result<u64, Errno>;
    /// See [`crate::suite::sparse_file::copy`].
    fn copy(
        &self,
        source: &Self::File,
        from: u64,
        target: &Self::File,
        to: u64,
        length: u64,
    ) -> Result<u64, Errno>;
    fn get_lock(&self, file: &Self::File, lock: RecordLock) -> Result<Option<libc::flock>, Errno>;

    /// Reads until the range or the file ends.
    fn read(&self, file: &Self::File, offset: u64, length: u64) -> Result<Vec<u8>, Errno> {
        let (mut bytes, mut filled) = (vec![0; length as usize], 0);
        loop {
            let count = self.pread(file, &mut bytes[filled..], offset + filled as u64)?;
            filled += count;
            if count == 0 || filled == bytes.len() {
                bytes.truncate(filled);
                return Ok(bytes);
            }
        }
    }
}
