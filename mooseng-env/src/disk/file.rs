//! The machine's file system.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt as _, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use rustix::fs::FallocateFlags;

use super::{Disk, DiskFile, OpenMode};

/// The machine's file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct FsDisk;

impl FsDisk {
    /// Wraps a file that was opened elsewhere, for reading.
    #[must_use]
    pub fn opened(file: File) -> Arc<dyn DiskFile> {
        Arc::new(FsFile::new(file, OpenMode::Read))
    }
}

impl Disk for FsDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(mode != OpenMode::Read).create_new(mode == OpenMode::CreateNew).mode(0o600);
        Ok(Arc::new(FsFile::new(options.open(path)?, mode)))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let mut entries =
            fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        // Sort by bytes: comparing paths by component takes ten times as long.
        entries.sort_unstable_by(|one, other| one.as_os_str().cmp(other.as_os_str()));
        Ok(entries)
    }

    fn space(&self, path: &Path) -> io::Result<(u64, u64)> {
        let stat = rustix::fs::statvfs(path)?;
        Ok((stat.f_blocks * stat.f_frsize, stat.f_bavail * stat.f_frsize))
    }

    fn inode_counts(&self, path: &Path) -> Option<(u64, u64)> {
        let stat = rustix::fs::statvfs(path).ok()?;
        (stat.f_files > 0).then_some((stat.f_files, stat.f_favail))
    }

    fn device(&self, path: &Path) -> io::Result<u64> {
        Ok(fs::metadata(path)?.dev())
    }

    fn volume(&self, path: &Path) -> Option<u64> {
        // Unlike the machine id or a file system's UUID, the boot id differs between copies of one image, and is the
        // same in all containers of a host.
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let boot = u128::from_str_radix(&boot.trim().replace('-', ""), 16).ok()?;
        // The id is both halves of the boot id and the device number, combined by XOR.
        Some((boot >> 64) as u64 ^ boot as u64 ^ self.device(path).ok()?)
    }

    fn inode(&self, path: &Path) -> Option<u64> {
        Some(fs::metadata(path).ok()?.ino())
    }

    fn kept_since(&self, path: &Path) -> Option<String> {
        super::mounted::name(path)
    }

    fn sync_all(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::syncfs(File::open(path)?)?)
    }
}

/// The alignment for direct I/O; no disk has larger sectors.
const ALIGNMENT: usize = 4096;
/// The most buffers that Linux accepts in one vectored write.
const IOV_MAX: usize = 1024;

/// An open file.
#[derive(Debug)]
struct FsFile {
    file: File,
    mode: OpenMode,
    /// The same file, opened for direct I/O on first use; `None` if that is unsupported.
    direct: OnceLock<Option<File>>,
    direct_refused: AtomicBool,
}

impl FsFile {
    fn new(file: File, mode: OpenMode) -> Self {
        Self { file, mode, direct: OnceLock::new(), direct_refused: AtomicBool::new(false) }
    }

    fn direct(&self) -> Option<&File> {
        if self.direct_refused.load(Ordering::Relaxed) {
            return None;
        }
        let reopen = || {
            let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            let mut options = OpenOptions::new();
            options.read(true).write(self.mode != OpenMode::Read).custom_flags(libc::O_DIRECT);
            options.open(path).ok()
        };
        self.direct.get_or_init(reopen).as_ref()
    }

    /// Runs `transfer` with direct I/O. Returns `false` if that is unsupported; the transfer is then missing or
    /// partial.
    fn try_direct(&self, transfer: impl FnOnce(&File) -> io::Result<()>) -> io::Result<bool> {
        let Some(direct) = self.direct() else { return Ok(false) };
        match transfer(direct) {
            // The file system accepts the flag but rejects the transfer.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                self.direct_refused.store(true, Ordering::Relaxed);
                Ok(false)
            }
            other => other.map(|()| true),
        }
    }
}

/// Returns the length of the prefix that direct I/O can transfer.
fn aligned_length(bytes: &[u8], offset: u64) -> usize {
    let is_aligned =
        bytes.as_ptr().addr().is_multiple_of(ALIGNMENT) && offset.is_multiple_of(ALIGNMENT as u64);
    if is_aligned { bytes.len() - bytes.len() % ALIGNMENT } else { 0 }
}

impl DiskFile for FsFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        loop {
            match FileExt::read_at(&self.file, into, offset) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                other => return other,
            }
        }
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(&self.file, bytes, offset)
    }

    fn write_vectored_at(&self, parts: &[&[u8]], mut offset: u64) -> io::Result<()> {
        let mut slices: Vec<_> =
            parts.iter().filter(|part| !part.is_empty()).map(|part| IoSlice::new(part)).collect();
        let mut left = &mut slices[..];
        while !left.is_empty() {
            let next = &left[..left.len().min(IOV_MAX)];
            let written = rustix::io::retry_on_intr(|| rustix::io::pwritev(&self.file, next, offset))?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            offset += written as u64;
            IoSlice::advance_slices(&mut left, written);
        }
        Ok(())
    }

    fn write_bulk_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let (bulk, rest) = bytes.split_at(aligned_length(bytes, offset));
        if bulk.is_empty() || !self.try_direct(|direct| FileExt::write_all_at(direct, bulk, offset))? {
            return self.write_all_at(bytes, offset);
        }
        self.write_all_at(rest, offset + bulk.len() as u64)
    }

    fn read_bulk_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        let (bulk, rest) = into.split_at_mut(aligned_length(into, offset));
        if !bulk.is_empty() && !self.try_direct(|direct| FileExt::read_exact_at(direct, bulk, offset))? {
            return self.read_exact_at(into, offset);
        }
        let tail_offset = offset + bulk.len() as u64;
        self.read_exact_at(rest, tail_offset)
    }

    fn is_cached(&self, offset: u64, length: u64) -> bool {
        super::file_cached::cached_bytes(&self.file, offset, length).is_none_or(|cached| cached * 2 >= length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.file.set_len(length)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn allocate(&self, offset: u64, length: u64) -> io::Result<()> {
        Ok(rustix::fs::fallocate(&self.file, FallocateFlags::empty(), offset, length)?)
    }

    fn punch_hole(&self, offset: u64, length: usize) -> io::Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let end = offset + length as u64;
        match rustix::io::retry_on_intr(|| rustix::fs::fallocate(&self.file, flags, offset, length as u64)) {
            Ok(()) if self.len()? < end => self.set_len(end),
            Err(rustix::io::Errno::OPNOTSUPP) => self.write_all_at(&vec![0; length], offset),
            other => Ok(other?),
        }
    }

    fn start_writeback(&self, offset: u64, length: u64) {
        super::file_writeback::start(&self.file, offset, length);
    }

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.file.as_fd())
    }
}
