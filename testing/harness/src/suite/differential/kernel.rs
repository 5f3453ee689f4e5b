//! Makes the system calls of one process, relative to its working directory.

use std::fs::File;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};

use rustix::fs::{
    self, Advice, AtFlags, CWD, Dir, FileType, Gid, IFlags, Mode, OFlags, StatxAttributes, StatxFlags,
    StatxTimestamp, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;

use super::program::{Bits, FileCall, NANOSECONDS, PathCall, RecordLock};
use super::syscall::{self, Handle, errno};
use super::system::{At, Stat, System};
use crate::suite::sparse_file::{self, Whence, pattern};

/// More than any extended attribute or list of them that a program sets.
const XATTR_BYTES_MAX: usize = 1024;

pub(in crate::suite) struct Kernel;

impl System for Kernel {
    type File = File;

    fn on_path(&self, path: &str, call: PathCall) -> Result<(), Errno> {
        match call {
            PathCall::Mkdir(bits) => fs::mkdir(path, mode(bits)),
            PathCall::Mknod(bits) => fs::mknodat(CWD, path, FileType::Socket, mode(bits), 0),
            PathCall::Symlink { target } => fs::symlink(target, path),
            PathCall::Link { to } => fs::link(path, to),
            PathCall::Rename { to, flags } => fs::renameat_with(CWD, path, CWD, to, flags),
            PathCall::Unlink => fs::unlink(path),
            PathCall::Rmdir => fs::rmdir(path),
            PathCall::Truncate(size) => syscall::truncate(path, size),
            PathCall::Chmod(bits) => fs::chmod(path, mode(bits)),
            PathCall::Chown { user, group } => {
                let (user, group) = (user.map(Uid::from_raw), group.map(Gid::from_raw));
                fs::chownat(CWD, path, user, group, AtFlags::SYMLINK_NOFOLLOW)
            }
            PathCall::SetTimes(times) => {
                fs::utimensat(CWD, path, &timestamps(times), AtFlags::SYMLINK_NOFOLLOW)
            }
            PathCall::SetXattr { name, length, flags } => {
                fs::lsetxattr(path, name, &pattern(length, length), flags)
            }
            PathCall::SetAcl { name, acl } => fs::lsetxattr(path, name, &acl.encode(), XattrFlags::empty()),
            PathCall::RemoveXattr(name) => fs::lremovexattr(path, name),
            PathCall::Access(access) => fs::accessat(CWD, path, access, AtFlags::EACCESS),
            _ => unreachable!("the executor handles {call:?}"),
        }
    }

    fn on_file(&self, file: &File, call: FileCall) -> Result<(), Errno> {
        match call {
            FileCall::Ftruncate(size) => fs::ftruncate(file, size),
            FileCall::Fallocate { mode, offset, length } => fs::fallocate(file, mode, offset, length),
            FileCall::LinkOpen { to } => {
                let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
                fs::linkat(CWD, path, CWD, to, AtFlags::SYMLINK_FOLLOW)
            }
            FileCall::Flock(operation) => fs::flock(file, operation),
            FileCall::SetLock(lock) => syscall::set_lock(file, lock),
            FileCall::Fsync => fs::fsync(file),
            FileCall::Evict => fs::fadvise(file, 0, None, Advice::DontNeed),
            _ => unreachable!("the executor handles {call:?}"),
        }
    }

    fn umask(&self, bits: Bits) -> Bits {
        Bits(rustix::process::umask(mode(bits)).bits())
    }

    fn open(&self, path: &str, flags: OFlags, bits: Bits) -> Result<File, Errno> {
        fs::open(path, flags, mode(bits)).map(File::from)
    }

    fn close(&self, file: File) -> Result<(), Errno> {
        crate::suite::syscall::close(file).map_err(errno)
    }

    fn stat(&self, at: &At<'_, File>) -> Result<Stat, Errno> {
        let ((directory, path), flags) = (split(at), AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH);
        let found = fs::statx(directory, path, flags, StatxFlags::BASIC_STATS | StatxFlags::BTIME)?;
        let time = |it: StatxTimestamp| it.tv_sec * 1_000_000_000 + i64::from(it.tv_nsec);
        Ok(Stat {
            inode: found.stx_ino,
            mode: found.stx_mode.into(),
            uid: found.stx_uid,
            gid: found.stx_gid,
            links: found.stx_nlink,
            size: found.stx_size,
            blocks: found.stx_blocks,
            device: fs::makedev(found.stx_rdev_major, found.stx_rdev_minor),
            protection: (found.stx_attributes & (StatxAttributes::IMMUTABLE | StatxAttributes::APPEND))
                .bits(),
            atime: time(found.stx_atime),
            mtime: time(found.stx_mtime),
            ctime: time(found.stx_ctime),
            btime: (found.stx_mask & StatxFlags::BTIME.bits() != 0).then(|| time(found.stx_btime)),
        })
    }

    fn inode(&self, path: &str) -> Result<u64, Errno> {
        Ok(fs::stat(path)?.st_ino)
    }

    /// `statx` would make the kernel ask a mount for the birth time, and so refresh its cache.
    fn fstat(&self, file: &File) -> Result<(u64, u64, FileType), Errno> {
        fs::fstat(file).map(|it| (it.st_ino, it.st_size as u64, FileType::from_raw_mode(it.st_mode)))
    }

    fn name_to_handle(&self, at: &At<'_, File>) -> Result<Handle, Errno> {
        let (directory, path) = split(at);
        Handle::of(directory, path)
    }

    fn open_by_handle(&self, handle: Handle) -> Result<File, Errno> {
        handle.open()
    }

    fn readlink(&self, path: &str) -> Result<String, Errno> {
        Ok(fs::readlink(path, Vec::new())?.to_string_lossy().into_owned())
    }

    fn getxattr(&self, path: &str, name: &str) -> Result<Vec<u8>, Errno> {
        let mut value = [0u8; XATTR_BYTES_MAX];
        fs::lgetxattr(path, name, &mut value[..]).map(|length| value[..length].to_vec())
    }

    fn listxattr(&self, path: &str) -> Result<Vec<String>, Errno> {
        let mut list = [0u8; XATTR_BYTES_MAX];
        let length = fs::llistxattr(path, &mut list[..])?;
        Ok(String::from_utf8_lossy(&list[..length]).split_terminator('\0').map(str::to_owned).collect())
    }

    fn getdents(&self, directory: &File) -> Result<Vec<(String, FileType)>, Errno> {
        let entries = Dir::new(rustix::io::dup(directory)?)?;
        entries
            .map(|it| it.map(|it| (it.file_name().to_string_lossy().into_owned(), it.file_type())))
            .collect()
    }

    fn get_flags(&self, file: &File) -> Result<IFlags, Errno> {
        fs::ioctl_getflags(file)
    }

    fn set_flags(&self, file: &File, flags: IFlags) -> Result<(), Errno> {
        fs::ioctl_setflags(file, flags)
    }

    fn pread(&self, file: &File, buffer: &mut [u8], offset: u64) -> Result<usize, Errno> {
        rustix::io::pread(file, buffer, offset)
    }

    fn pwrite(&self, file: &File, bytes: &[u8], offset: u64) -> Result<usize, Errno> {
        rustix::io::pwrite(file, bytes, offset)
    }

    fn seek(&self, file: &File, whence: Whence, offset: u64, size: u64) -> Result<u64, Errno> {
        sparse_file::seek(file, whence, offset, size)
    }

    fn copy(&self, source: &File, from: u64, target: &File, to: u64, length: u64) -> Result<u64, Errno> {
        sparse_file::copy(source, from, target, to, length)
    }

    fn get_lock(&self, file: &File, lock: RecordLock) -> Result<Option<libc::flock>, Errno> {
        syscall::get_lock(file, lock)
    }
}

/// Returns the immutable and append-only flags of what a path leads to, or none if it cannot be examined.
pub(super) fn protection(path: &str) -> u64 {
    let found = fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    found.map_or(0, |it| (it.stx_attributes & (StatxAttributes::IMMUTABLE | StatxAttributes::APPEND)).bits())
}

fn split<'a>(at: &At<'a, File>) -> (BorrowedFd<'a>, &'a str) {
    match *at {
        At::Path(path) => (CWD, path),
        At::Open(file) => (file.as_fd(), ""),
    }
}

fn mode(bits: Bits) -> Mode {
    Mode::from_bits_retain(bits.0)
}

fn timestamps(times: Option<(i64, i64)>) -> Timestamps {
    let now = Timespec { tv_sec: 0, tv_nsec: fs::UTIME_NOW };
    let at = |tv_sec| Timespec { tv_sec, tv_nsec: NANOSECONDS };
    let (last_access, last_modification) = times.map_or((now, now), |(atime, mtime)| (at(atime), at(mtime)));
    Timestamps { last_access, last_modification }
}
