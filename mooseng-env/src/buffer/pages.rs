//! Memory mapped and unmapped directly (`mmap(2)`), because an allocator retains memory that another thread frees.
#![expect(unsafe_code, reason = "system calls without a safe wrapper, and a slice over the mapping")]

use std::mem::ManuallyDrop;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

/// An owned, zeroed, page-aligned memory region.
#[derive(Debug)]
pub(super) struct Pages {
    start: NonNull<u8>,
    length: usize,
}

// SAFETY: the memory belongs to this value alone, as that of a `Box<[u8]>` does.
unsafe impl Send for Pages {}
// SAFETY: shared references give shared slices only.
unsafe impl Sync for Pages {}

/// The size and alignment of a huge page, in bytes.
const HUGE: usize = 2 << 20;

impl Pages {
    /// Maps `length` bytes, which must not be 0.
    ///
    /// # Panics
    /// If the kernel is out of memory, like an allocator.
    pub(super) fn new(length: usize) -> Self {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: a new anonymous mapping at an address of the kernel's choice affects no existing memory.
        let start = unsafe { libc::mmap(std::ptr::null_mut(), length, access, flags, -1, 0) };
        match NonNull::new(start.cast::<u8>()) {
            Some(start) if start.as_ptr().cast() != libc::MAP_FAILED => Self { start, length },
            _ => panic!("no memory for a buffer of {length} bytes: {}", std::io::Error::last_os_error()),
        }
    }

    /// Maps a huge page, if available, and splits it into slices of `length` bytes: the first and the rest. It is
    /// physically contiguous, so a disk transfers a slice in one request. With normal pages, each page is a separate
    /// segment of the request, and few disks accept the 256 segments that 1 MiB would need.
    ///
    /// # Panics
    /// As [`Pages::new`].
    pub(super) fn split_huge_page(length: usize) -> (Self, Vec<Self>) {
        // Twice the size contains an aligned huge page. The parts before and after it are dropped, and so unmapped.
        let around = Self::new(2 * HUGE);
        let before = around.start.align_offset(HUGE);
        let (_, page) = around.split_at(before);
        let (page, _) = page.split_at(HUGE);
        // SAFETY: this advice changes no byte of the memory, which is our own. A kernel without huge pages refuses it.
        unsafe { libc::madvise(page.start.as_ptr().cast(), page.length, libc::MADV_HUGEPAGE) };
        let (first, mut rest) = page.split_at(length);
        let mut others = Vec::new();
        while rest.length >= length {
            let (share, tail) = rest.split_at(length);
            others.push(share);
            rest = tail;
        }
        (first, others)
    }

    /// Splits into the first `at` bytes and the rest; either may be empty. `at` is a multiple of the page size.
    fn split_at(self, at: usize) -> (Self, Self) {
        assert!(at <= self.length, "the split offset is out of range");
        let whole = ManuallyDrop::new(self);
        let rest = whole.length - at;
        // SAFETY: the offset is not beyond the end of the mapping.
        let middle = unsafe { whole.start.add(at) };
        (Self { start: whole.start, length: at }, Self { start: middle, length: rest })
    }
}

impl Deref for Pages {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the mapping is that long, readable, zeroed by the kernel, and lives as long as `self`.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.length) }
    }
}

impl DerefMut for Pages {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, writable, and `self` is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.length) }
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        if self.length == 0 {
            return;
        }
        // SAFETY: these pages were mapped by `new`, no other value has them, and nothing refers to them any more.
        let result = unsafe { libc::munmap(self.start.as_ptr().cast(), self.length) };
        debug_assert_eq!(result, 0, "munmap failed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_zeroed_aligned_and_distinct() {
        let mut a = Pages::new(1 << 20);
        let b = Pages::new(100);
        assert!(a.as_ptr().addr().is_multiple_of(4096) && a.iter().all(|byte| *byte == 0));
        a.fill(7);
        assert_eq!((a.len(), b.len(), a[1_000_000], b[99]), (1 << 20, 100, 7, 0));
    }

    #[test]
    fn huge_page_halves_are_adjacent_and_freed_separately() {
        let (mut first, others) = Pages::split_huge_page(HUGE / 2);
        let [mut second] = others.try_into().unwrap();
        assert!(first.as_ptr().addr().is_multiple_of(HUGE));
        assert_eq!((first.len(), second.len()), (HUGE / 2, HUGE / 2));
        assert_eq!(first.as_ptr_range().end, second.as_ptr());
        first.fill(1);
        second.fill(2);
        drop(first);
        assert!(second.iter().all(|byte| *byte == 2), "the other half is still mapped");
    }
}
