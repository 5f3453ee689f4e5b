//! A table of equal blocks in shared memory, which is valid at whichever instruction its process dies.
//!
//! A block is free while its first word is 0, and that word is written last. Block 0 is the header.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags};
use rustix::process::{Resource, getrlimit};

/// The header's word with the highest block that has been used.
const HIGHEST: usize = 0;
/// The header's word that is set once a block did not fit.
const OVERFLOWED: usize = 1;
/// Free blocks of this size return their memory.
const PAGE_BYTES: u64 = 4096;

pub(super) struct Table {
    file: OwnedFd,
    words: &'static [AtomicU64],
    block_words: usize,
    free: Mutex<Vec<usize>>,
}

/// A block that is in use until this is dropped. The default has none.
#[derive(Debug, Default)]
#[must_use]
pub(crate) struct Slot(Option<(Arc<Table>, usize)>);

pub(super) fn load(word: &AtomicU64) -> u64 {
    word.load(Ordering::Acquire)
}

pub(super) fn store(word: &AtomicU64, value: u64) {
    word.store(value, Ordering::Release);
}

impl std::fmt::Debug for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Table").finish_non_exhaustive()
    }
}

impl Table {
    /// Creates the file of an empty table.
    pub(super) fn create((blocks, block_words): (usize, usize)) -> io::Result<OwnedFd> {
        let bytes = (8 * blocks * block_words) as u64;
        // Exceeding the limit would raise `SIGXFSZ`.
        if getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < bytes) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let file =
            rustix::fs::memfd_create("mooseng-ledger", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        rustix::fs::ftruncate(&file, bytes)?;
        rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK)?;
        Ok(file)
    }

    /// Maps a table for the rest of the process's life.
    #[expect(unsafe_code, reason = "the standard library has no shared memory")]
    pub(super) fn open(file: OwnedFd, (blocks, block_words): (usize, usize)) -> io::Result<Arc<Self>> {
        let bytes = 8 * blocks * block_words;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        if usize::try_from(rustix::fs::fstat(&file)?.st_size) != Ok(bytes) {
            return Err(io::Error::other("the mount's ledger has another size"));
        }
        // SAFETY: the kernel chooses the address, so no other memory is affected.
        let start =
            unsafe { libc::mmap(std::ptr::null_mut(), bytes, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the advice only keeps the mapping out of core dumps, which would allocate all of it.
        unsafe { libc::madvise(start, bytes, libc::MADV_DONTDUMP) };
        // SAFETY: the mapping is aligned and never unmapped, its file cannot shrink, and all access is atomic.
        let words = unsafe { std::slice::from_raw_parts(start.cast::<AtomicU64>(), bytes / 8) };
        Ok(Arc::new(Self { file, words, block_words, free: Mutex::default() }))
    }

    pub(super) fn file(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    pub(super) fn has_overflowed(&self) -> bool {
        load(&self.words[OVERFLOWED]) != 0
    }

    fn block(&self, index: usize) -> &[AtomicU64] {
        &self.words[index * self.block_words..][..self.block_words]
    }

    fn highest(&self) -> usize {
        load(&self.words[HIGHEST]) as usize
    }

    /// Returns the blocks that are in use.
    pub(super) fn used(&self) -> impl Iterator<Item = &[AtomicU64]> {
        (1..=self.highest()).map(|index| self.block(index)).filter(|block| load(&block[0]) != 0)
    }

    /// Takes over the blocks that are in use, in the order of `used`. Called once, before any insertion.
    pub(super) fn adopt(self: &Arc<Self>) -> Vec<Slot> {
        let slots = (1..=self.highest()).map(|index| Slot(Some((Arc::clone(self), index))));
        // The filter drops the slots of unused blocks, which puts those blocks on the free list.
        slots.filter(|slot| load(&slot.words()[0]) != 0).collect()
    }

    /// Fills the start of a free block. The first value must not be 0. If the table is full, the slot has no block.
    pub(super) fn insert(self: &Arc<Self>, values: &[u64]) -> Slot {
        let mut free = self.free.lock();
        let index = free.pop().unwrap_or_else(|| self.highest() + 1);
        if index * self.block_words >= self.words.len() {
            let is_first_overflow = self.words[OVERFLOWED].swap(1, Ordering::AcqRel) == 0;
            if is_first_overflow {
                tracing::error!(
                    "the mount's ledger is full; it can no longer be upgraded or survive a crash"
                );
            }
            return Slot::default();
        }
        store(&self.words[HIGHEST], self.highest().max(index) as u64);
        drop(free);
        // The first word marks the block as used, so the words are written in reverse.
        for (word, value) in self.block(index).iter().zip(values).rev() {
            store(word, *value);
        }
        Slot(Some((Arc::clone(self), index)))
    }
}

impl Slot {
    pub(super) fn words(&self) -> &[AtomicU64] {
        self.0.as_ref().map_or(&[], |(table, index)| table.block(*index))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let Some((table, index)) = &self.0 else { return };
        store(&table.block(*index)[0], 0);
        if 8 * table.block_words as u64 == PAGE_BYTES {
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            // After a failure the memory merely stays allocated.
            rustix::fs::fallocate(&table.file, punch, *index as u64 * PAGE_BYTES, PAGE_BYTES).ok();
        }
        table.free.lock().push(*index);
    }
}
