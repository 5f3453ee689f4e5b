//! `cachestat(2)`, which no safe library offers.
#![expect(unsafe_code, reason = "a system call without a safe wrapper")]

use std::fs::File;
use std::os::fd::AsRawFd;

/// The system call number, the same on every architecture like all recent ones.
const CACHESTAT: libc::c_long = 451;

#[repr(C)]
struct Range {
    offset: u64,
    length: u64,
}

/// Numbers of pages.
#[repr(C)]
#[derive(Default)]
struct Pages {
    cached: u64,
    dirty: u64,
    in_writeback: u64,
    evicted: u64,
    recently_evicted: u64,
}

/// Returns how many bytes of a range of `file` are in the page cache, in whole pages; `None` before Linux 6.5.
pub(super) fn cached_bytes(file: &File, offset: u64, length: u64) -> Option<u64> {
    let range = Range { offset, length };
    let mut pages = Pages::default();
    // SAFETY: the descriptor is open for the duration of the borrow; the kernel reads `range` and writes `pages`, which live longer and
    // have the layout of `struct cachestat_range` and `struct cachestat` in linux/mman.h.
    let result =
        unsafe { libc::syscall(CACHESTAT, file.as_raw_fd(), &raw const range, &raw mut pages, 0_u32) };
    (result == 0).then(|| pages.cached.saturating_mul(page_size()))
}

/// The size of a page of the kernel's cache, in bytes.
#[must_use]
pub fn page_size() -> u64 {
    // SAFETY: the call has no preconditions.
    u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn written_data_is_cached_and_holes_are_not() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&[1; 1 << 20], 1 << 20).unwrap();
        let Some(written) = cached_bytes(&file, 1 << 20, 1 << 20) else { return };
        assert_eq!((written, cached_bytes(&file, 0, 1 << 20)), (1 << 20, Some(0)));
    }
}
