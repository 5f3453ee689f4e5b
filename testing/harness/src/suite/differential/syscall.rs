//! System calls without a safe wrapper: record locks, file handles, and a thread's own working directory and umask.
#![expect(unsafe_code, reason = "system calls without a safe wrapper, each used as its manual page has it")]

use std::ffi::CString;
use std::fs::File;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _};

use rustix::io::Errno;

use super::program::{LockOwner, LockType, RecordLock};

/// `MAX_HANDLE_SZ`.
const HANDLE_BYTES_MAX: usize = 128;

/// `struct file_handle`, with space for the largest handle.
#[repr(C)]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Handle {
    length: u32,
    kind: i32,
    bytes: [u8; HANDLE_BYTES_MAX],
}

impl Handle {
    /// Returns the handle of a path, or of `directory` itself if the path is empty. Does not follow a symbolic link.
    pub(crate) fn of(directory: BorrowedFd<'_>, path: &str) -> Result<Handle, Errno> {
        let path = CString::new(path).map_err(|_| Errno::INVAL)?;
        let mut handle = Handle { length: HANDLE_BYTES_MAX as u32, kind: 0, bytes: [0; HANDLE_BYTES_MAX] };
        let (mut mount_id, to) = (0, (&raw mut handle).cast());
        // SAFETY: all pointers outlive the call, and `length` states the space that follows the handle's header.
        check(unsafe {
            libc::name_to_handle_at(
                directory.as_raw_fd(),
                path.as_ptr(),
                to,
                &raw mut mount_id,
                libc::AT_EMPTY_PATH,
            )
        })?;
        Ok(handle)
    }

    /// Opens the handle for reading, on the file system of the working directory.
    pub(super) fn open(self) -> Result<File, Errno> {
        self.open_on(rustix::fs::CWD)
    }

    /// Opens the handle for reading, on the file system of `mount`.
    pub(crate) fn open_on(mut self, mount: BorrowedFd<'_>) -> Result<File, Errno> {
        let flags = libc::O_RDONLY | libc::O_NOATIME | libc::O_CLOEXEC;
        // SAFETY: the handle outlives the call, and the kernel has set its length.
        let descriptor =
            check(unsafe { libc::open_by_handle_at(mount.as_raw_fd(), (&raw mut self).cast(), flags) })?;
        // SAFETY: the descriptor is new, so nothing else owns it.
        Ok(unsafe { File::from_raw_fd(descriptor) })
    }
}

/// Takes or releases a record lock, without waiting.
pub(super) fn set_lock(file: &File, lock: RecordLock) -> Result<(), Errno> {
    let command = if lock.owner == LockOwner::Ofd { libc::F_OFD_SETLK } else { libc::F_SETLK };
    lock_call(file, command, lock).map(drop)
}

/// Returns a lock that conflicts with this one.
pub(super) fn get_lock(file: &File, lock: RecordLock) -> Result<Option<libc::flock>, Errno> {
    let command = if lock.owner == LockOwner::Ofd { libc::F_OFD_GETLK } else { libc::F_GETLK };
    lock_call(file, command, lock).map(|found| (i32::from(found.l_type) != libc::F_UNLCK).then_some(found))
}

fn lock_call(file: &File, command: libc::c_int, lock: RecordLock) -> Result<libc::flock, Errno> {
    let kind = match lock.kind {
        LockType::Read => libc::F_RDLCK,
        LockType::Write => libc::F_WRLCK,
        LockType::Unlock => libc::F_UNLCK,
    };
    let (l_type, l_whence) = (kind as libc::c_short, libc::SEEK_SET as libc::c_short);
    let mut raw = libc::flock { l_type, l_whence, l_start: lock.start, l_len: lock.length, l_pid: 0 };
    // SAFETY: these commands read and write one `flock`, which outlives the call.
    check(unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut raw) })?;
    Ok(raw)
}

/// `truncate(2)`, which unlike `ftruncate` needs no open file.
pub(super) fn truncate(path: &str, size: u64) -> Result<(), Errno> {
    let path = CString::new(path).map_err(|_| Errno::INVAL)?;
    // SAFETY: the string outlives the call.
    check(unsafe { libc::truncate(path.as_ptr(), size as libc::off_t) }).map(drop)
}

/// Gives this thread a working directory and a umask of its own.
pub(in crate::suite) fn unshare_working_directory() -> Result<(), Errno> {
    // SAFETY: the call touches no memory.
    check(unsafe { libc::unshare(libc::CLONE_FS) }).map(drop)
}

/// Returns the errno of a failed call of the standard library.
pub(super) fn errno(error: std::io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

fn check(result: libc::c_int) -> Result<libc::c_int, Errno> {
    if result < 0 { Err(errno(std::io::Error::last_os_error())) } else { Ok(result) }
}
