//! Reads file data directly from the page cache, without copying (`mmap(2)`).
//!
//! Accessing a mapped page raises `SIGBUS` if the file was truncated or its disk fails. The handler replaces the
//! mapping with zeros and records the fault. The reader runs to completion, and its result is discarded.
#![expect(unsafe_code, reason = "a mapping, the slice over it, and the handler of its faults")]

use std::ffi::{c_int, c_void};
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::sync::LazyLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize, compiler_fence};

use mooseng_env::DiskFile;
use mooseng_types::metrics::Counter;

/// Whether [`on_bus_error`] is installed. Without it nothing is mapped.
static IS_GUARDED: LazyLock<bool> = LazyLock::new(install_handler);

thread_local! {
    /// The mapping that this thread reads. These need neither set-up nor a destructor, so a signal handler may use them.
    static START: AtomicUsize = const { AtomicUsize::new(0) };
    /// 0 if there is no mapping.
    static LENGTH: AtomicUsize = const { AtomicUsize::new(0) };
    static HAS_FAULTED: AtomicBool = const { AtomicBool::new(false) };
}

/// The one mapping of this thread.
struct Mapping {
    start: *mut c_void,
    length: usize,
}

/// The bytes that this process has read in place.
pub(crate) static MAPPED_BYTES: Counter = Counter::new();

/// Like [`read_mapped`], but only for data in the page cache; `pread(2)` is faster from disk.
pub(crate) fn read_cached<T>(
    file: &dyn DiskFile,
    offset: u64,
    length: usize,
    read: impl FnOnce(&[u8]) -> T,
) -> Option<T> {
    let fd = file.fd()?;
    if !file.is_cached(offset, length as u64) {
        return None;
    }
    read_mapped(fd, offset, length, read).inspect(|_| MAPPED_BYTES.add(length as u64))
}

/// Applies `read` to `length` bytes of `file` at `offset`, which must be page-aligned. `read` must access the bytes
/// only on this thread, and the caller must keep this process from writing them meanwhile.
///
/// Returns `None` if the range cannot be mapped or fully read; `pread(2)` then reports the error.
fn read_mapped<T>(
    file: BorrowedFd<'_>,
    offset: u64,
    length: usize,
    read: impl FnOnce(&[u8]) -> T,
) -> Option<T> {
    let mapping = Mapping::of(file, offset, length)?;
    compiler_fence(SeqCst);
    // SAFETY: the mapping is that long and outlives the slice, and the handler keeps all of it readable.
    let result =
        std::hint::black_box(read(unsafe { std::slice::from_raw_parts(mapping.start.cast(), length) }));
    compiler_fence(SeqCst);
    // Past the end of a file, the rest of its last page reads as zeros without a fault, so the size is checked too.
    let size = u64::try_from(rustix::fs::fstat(file).ok()?.st_size).ok()?;
    (size >= offset + length as u64 && !HAS_FAULTED.with(|faulted| faulted.load(SeqCst))).then_some(result)
}

impl Mapping {
    fn of(file: BorrowedFd<'_>, offset: u64, length: usize) -> Option<Self> {
        // A fault is survived only if the handler is installed, and the handler knows only one mapping per thread.
        if !*IS_GUARDED || LENGTH.with(|guarded_length| guarded_length.load(SeqCst)) > 0 {
            return None;
        }
        let flags = libc::MAP_SHARED | libc::MAP_POPULATE;
        let offset = offset.try_into().ok()?;
        // SAFETY: a new mapping at an address chosen by the kernel affects no existing memory.
        let start = unsafe {
            libc::mmap(std::ptr::null_mut(), length, libc::PROT_READ, flags, file.as_raw_fd(), offset)
        };
        if start == libc::MAP_FAILED {
            return None;
        }
        HAS_FAULTED.with(|faulted| faulted.store(false, SeqCst));
        START.with(|guarded_start| guarded_start.store(start.addr(), SeqCst));
        LENGTH.with(|guarded_length| guarded_length.store(length, SeqCst));
        Some(Self { start, length })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        LENGTH.with(|guarded_length| guarded_length.store(0, SeqCst));
        // SAFETY: `of` has mapped these pages, and nothing refers to them any more.
        unsafe { libc::munmap(self.start, self.length) };
    }
}

fn install_handler() -> bool {
    // SAFETY: all zeros are a valid `sigaction`: no flags, and an empty mask.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = on_bus_error as *const () as usize;
    action.sa_flags = libc::SA_SIGINFO;
    // SAFETY: the handler has the signature that `SA_SIGINFO` asks for, and uses only atomics and system calls.
    unsafe { libc::sigaction(libc::SIGBUS, &raw const action, std::ptr::null_mut()) == 0 }
}

/// Records a fault in this thread's mapping. Any other fault terminates the process, as it would without a handler.
extern "C" fn on_bus_error(signal: c_int, info: &libc::siginfo_t, _context: *mut c_void) {
    let start = START.with(|guarded_start| guarded_start.load(SeqCst));
    let length = LENGTH.with(|guarded_length| guarded_length.load(SeqCst));
    // SAFETY: the kernel fills in the address for `SIGBUS` (`sigaction(2)`).
    let at = unsafe { info.si_addr() };
    // An address below `start` wraps around to a large number, so this tests both ends of the mapping.
    if at.addr().wrapping_sub(start) < length {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED;
        // SAFETY: this replaces exactly the pages of this thread's mapping, with readable ones.
        if unsafe { libc::mmap(at.with_addr(start), length, libc::PROT_READ, flags, -1, 0) }
            != libc::MAP_FAILED
        {
            return HAS_FAULTED.with(|faulted| faulted.store(true, SeqCst));
        }
    }
    if signal_hook::low_level::emulate_default_handler(signal).is_err() {
        std::process::abort();
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write as _;
    use std::os::fd::AsFd as _;

    use super::*;

    const MIB: usize = 1 << 20;

    fn file() -> (File, Vec<u8>) {
        let bytes: Vec<u8> = (0..2 * MIB + 5).map(|at| (at % 251) as u8).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        (file, bytes)
    }

    #[test]
    fn mapping_matches_file_and_ends_at_eof() {
        let (file, bytes) = file();
        let read = |length| read_mapped(file.as_fd(), MIB as u64, length, <[u8]>::to_vec);
        assert!(read(MIB + 5).unwrap() == bytes[MIB..]);
        assert!(read(MIB + 6).is_none() && read(2 * MIB).is_none());
    }

    #[test]
    fn truncation_during_read_returns_none() {
        let (file, bytes) = file();
        let cut_meanwhile = |mapped: &[u8]| {
            file.set_len(100).unwrap();
            let copy = std::hint::black_box(mapped.to_vec());
            // Restore the length so that only the fault reveals the truncation.
            file.set_len(MIB as u64).unwrap();
            copy
        };
        assert!(read_mapped(file.as_fd(), 0, MIB, cut_meanwhile).is_none());
        assert_eq!(read_mapped(file.as_fd(), 0, 100, <[u8]>::to_vec).unwrap(), bytes[..100]);
    }
}
