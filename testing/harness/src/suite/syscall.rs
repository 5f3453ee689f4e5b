//! System calls without a safe wrapper: a checked `close(2)`, shared mappings, and threads with private descriptor
//! tables.
#![expect(unsafe_code, reason = "system calls without a safe wrapper, each used as its manual page has it")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, IntoRawFd as _};
use std::thread::{JoinHandle, Scope, ScopedJoinHandle};

/// Closes a file and returns the result of `close(2)`, the last chance to see an error. Dropping a `File` ignores it.
pub(super) fn close(file: File) -> io::Result<()> {
    let descriptor = file.into_raw_fd();
    // SAFETY: `into_raw_fd` has made us the only owner, and the number is not used again.
    check(unsafe { libc::close(descriptor) })
}

/// A shared mapping of a file range.
#[derive(Debug)]
pub(super) struct Mapping {
    start: *mut libc::c_void,
    length: usize,
}

impl Mapping {
    /// Rounds an offset down to this machine's page size.
    pub(super) fn page_start(offset: u64) -> u64 {
        // SAFETY: the call has no preconditions.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        offset - offset % page_bytes.unsigned_abs()
    }

    /// Maps `length` bytes from `offset`, a multiple of the page size. The file must cover that range and must not be
    /// truncated meanwhile: accessing a page beyond its end raises SIGBUS.
    pub(super) fn shared(file: &File, offset: u64, length: usize) -> io::Result<Mapping> {
        let offset = libc::off_t::try_from(offset).map_err(io::Error::other)?;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping at a place of the kernel's choice overlaps nothing of ours.
        let start = unsafe {
            libc::mmap(std::ptr::null_mut(), length, access, libc::MAP_SHARED, file.as_raw_fd(), offset)
        };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Mapping { start, length })
    }

    /// Stores `bytes` at `at`, dropping any that do not fit.
    pub(super) fn store(&mut self, at: usize, bytes: &[u8]) {
        let at = at.min(self.length);
        let count = bytes.len().min(self.length - at);
        let to = self.start.cast::<u8>().wrapping_add(at);
        // SAFETY: `at + count` is within the mapping, which lives as long as `self`; the source is a slice elsewhere.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), to, count) };
    }

    /// Like `store`, but fails where that would raise SIGBUS.
    pub(super) fn try_store(&mut self, at: usize, bytes: &[u8]) -> io::Result<()> {
        let local = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
        let mapped = self.range(at, bytes.len())?;
        // SAFETY: the kernel only reads `bytes`, and writes within the mapping.
        let count =
            unsafe { libc::process_vm_readv(std::process::id().cast_signed(), &mapped, 1, &local, 1, 0) };
        is_whole(count, bytes.len())
    }

    /// Returns mapped bytes. It fails where a load would raise SIGBUS.
    pub(super) fn try_load(&self, at: usize, length: usize) -> io::Result<Vec<u8>> {
        let (mut bytes, mapped) = (vec![0_u8; length], self.range(at, length)?);
        let local = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: length };
        // SAFETY: the kernel reads within the mapping, and writes within `bytes`.
        let count =
            unsafe { libc::process_vm_writev(std::process::id().cast_signed(), &mapped, 1, &local, 1, 0) };
        is_whole(count, length).map(|()| bytes)
    }

    fn range(&self, at: usize, length: usize) -> io::Result<libc::iovec> {
        let range = libc::iovec { iov_base: self.start.wrapping_byte_add(at), iov_len: length };
        if at + length <= self.length { Ok(range) } else { Err(io::ErrorKind::InvalidInput.into()) }
    }

    /// Makes each fault read its page synchronously.
    pub(super) fn read_no_pages_ahead(&self) -> io::Result<()> {
        // SAFETY: start and length are those of a mapping of ours, and the advice changes no content.
        check(unsafe { libc::madvise(self.start, self.length, libc::MADV_RANDOM) })
    }

    /// `msync(2)`: returns when the stored data is in the file.
    pub(super) fn sync(&self) -> io::Result<()> {
        // SAFETY: start and length are those of a mapping of ours.
        check(unsafe { libc::msync(self.start, self.length, libc::MS_SYNC) })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: start and length are those of our own mapping, and no pointer into it remains.
        unsafe { libc::munmap(self.start, self.length) };
    }
}

/// Starts a thread with a table of descriptors of its own (`unshare(2)`, `CLONE_FILES`).
///
/// A spawned program starts as a copy of the process, open files included, and the kernel flushes each file when the
/// copy closes it. If the files' servers are down, that blocks as long as a `close` would, and delays the spawn. Files
/// that such a thread opens are not inherited by programs that other threads spawn.
///
/// A descriptor number means a different file, or none, in another thread, so `work` must not capture or hand out
/// files.
pub(super) fn spawn_with_own_descriptors(work: impl FnOnce() + Send + 'static) -> JoinHandle<io::Result<()>> {
    std::thread::spawn(|| {
        // SAFETY: the call touches no memory; the thread has just started, and neither captures nor hands out files.
        check(unsafe { libc::unshare(libc::CLONE_FILES) })?;
        work();
        Ok(())
    })
}

/// Like [`spawn_with_own_descriptors`], in a scope. It returns after the table is copied, so that the copy holds no pipe
/// that the caller opens next.
pub(super) fn spawn_scoped_with_own_descriptors<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    work: impl FnOnce() -> T + Send + 'scope,
) -> ScopedJoinHandle<'scope, io::Result<T>> {
    let (copied, is_copied) = std::sync::mpsc::sync_channel::<()>(0);
    let thread = scope.spawn(|| {
        // SAFETY: the call touches no memory; the thread has just started, and neither captures nor hands out files.
        check(unsafe { libc::unshare(libc::CLONE_FILES) })?;
        drop(copied);
        Ok(work())
    });
    is_copied.recv().ok();
    thread
}

/// Moves this thread, and the processes that it starts, into a new network namespace. Needs root.
pub(super) fn enter_own_network() -> io::Result<()> {
    // SAFETY: the call touches no memory.
    check(unsafe { libc::unshare(libc::CLONE_NEWNET) })
}

fn is_whole(count: isize, length: usize) -> io::Result<()> {
    if count == length.cast_signed() { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EFAULT)) }
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn mapped_store_reaches_file() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[7; 5000]).unwrap();
        let first = Mapping::page_start(4996);
        let mut mapping = Mapping::shared(&file, first, 5000 - first as usize).unwrap();
        mapping.store(4996 - first as usize, b"abcdefgh");
        mapping.sync().unwrap();
        drop(mapping);
        let mut back = [0; 6];
        std::os::unix::fs::FileExt::read_exact_at(&file, &mut back, 4994).unwrap();
        assert_eq!(&back, b"\x07\x07abcd");
        close(file).unwrap();
    }

    #[test]
    fn unshared_descriptors_are_private() {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let (release, released) = std::sync::mpsc::sync_channel::<()>(1);
        let thread = spawn_with_own_descriptors(move || {
            let file = tempfile::tempfile().unwrap();
            let metadata = file.metadata().unwrap();
            sender.send((file.as_raw_fd(), (metadata.dev(), metadata.ino()))).unwrap();
            released.recv().unwrap();
            drop(file);
        });
        let (descriptor, theirs) = receiver.recv().unwrap();
        let ours = std::fs::metadata(format!("/proc/self/fd/{descriptor}"));
        release.send(()).unwrap();
        thread.join().unwrap().unwrap();
        assert!(ours.map_or(true, |ours| (ours.dev(), ours.ino()) != theirs), "it is ours too");
    }
}
