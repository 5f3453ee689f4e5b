//! `fallocate` and `lseek`, and the data that only the kernel has yet.
//!
//! The kernel writes no dirty pages back before it asks for holes or for `st_blocks`. Such pages come from shared
//! mappings, and on an exclusive mount from every write.

use std::collections::hash_map::Entry;
use std::sync::atomic::Ordering;

use ahash::HashMap;
use fuser::{FallocateFlags, FileHandle, OpenAccMode, Whence};
use mooseng_types::{Attributes, FileKind, FsError, InodeId};
use parking_lot::Mutex;

use super::handles::Handles;
use crate::fuse::FuseFs;
use crate::fuse::caches::Kernel;
use crate::fuse::caches::coherence::Coherence;
use crate::fuse::caches::state::AttrOutcome;
use crate::fuse::serving::caller::Ids;
use crate::library::operations::inode::OpenFile;
use crate::library::posix::{Allocation, CellFs};
use crate::{Client, Result};

/// After this many holes that turn out to be dirty pages, a search has the rest of the file written back.
const FALSE_HOLES_MAX: usize = 64;

/// The open handles per file through which the kernel can get dirty pages.
#[derive(Debug, Default)]
pub(crate) struct PageWriters(Mutex<HashMap<InodeId, Writers>>);

#[derive(Debug)]
struct Writers {
    handles: usize,
    /// The caching that the first of the handles has asked for.
    caching: Caching,
}

/// Whether a handle's reads and writes use the page cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Caching {
    Cached,
    Direct,
}

impl PageWriters {
    pub(crate) fn inodes(&self) -> Vec<InodeId> {
        self.0.lock().keys().copied().collect()
    }
}

/// Serves the requests about holes and allocated blocks, and tracks the handles that can dirty pages.
pub(crate) struct SparseFiles<'a> {
    posix: &'a CellFs,
    client: &'a Client,
    kernel: &'a Kernel,
    files: &'a Handles<OpenFile>,
    page_writers: &'a PageWriters,
    coherence: Coherence<'a>,
    /// Whether the kernel caches writes.
    writes_back: bool,
}

impl FuseFs {
    pub(crate) fn sparse_files(&self) -> SparseFiles<'_> {
        SparseFiles {
            posix: &self.posix,
            client: &self.client,
            kernel: &self.kernel,
            files: &self.files,
            page_writers: &self.page_writers,
            coherence: self.coherence(),
            writes_back: self.features.writes_back,
        }
    }
}

impl SparseFiles<'_> {
    fn dirties_pages(&self, access: OpenAccMode) -> bool {
        access == OpenAccMode::O_RDWR || (self.writes_back && access == OpenAccMode::O_WRONLY)
    }

    /// Registers a new handle. Returns the caching of the file's page writers, which is `wanted` if it is the first.
    pub(crate) fn add_page_writer(&self, inode: InodeId, access: OpenAccMode, wanted: Caching) -> Caching {
        if !self.dirties_pages(access) {
            return wanted;
        }
        let mut files = self.page_writers.0.lock();
        let writers = files.entry(inode).or_insert(Writers { handles: 0, caching: wanted });
        writers.handles += 1;
        writers.caching
    }

    /// Unregisters a released handle.
    pub(crate) fn remove_page_writer(&self, inode: InodeId, access: OpenAccMode) {
        if self.dirties_pages(access)
            && let Entry::Occupied(mut writers) = self.page_writers.0.lock().entry(inode)
        {
            writers.get_mut().handles -= 1;
            if writers.get().handles == 0 {
                writers.remove();
            }
        }
    }

    fn has_page_writer(&self, inode: InodeId) -> bool {
        self.page_writers.0.lock().contains_key(&inode)
    }

    /// Returns `st_blocks`. It is not 0 if the kernel may have dirty pages, because `tar` would then read nothing.
    pub(crate) fn blocks(&self, attr: &Attributes) -> u64 {
        let was_read =
            || self.client.inodes.get(attr.inode).is_some_and(|open| open.was_read.load(Ordering::Relaxed));
        // Only a file with a page writer can have dirty pages. Unless the kernel caches writes, they come from a
        // mapping, so the file must also have some length, and a page of it must have been read.
        let may_be_dirty = attr.blocks() == 0
            && attr.kind == FileKind::File
            && (self.writes_back || attr.size > 0)
            && self.has_page_writer(attr.inode)
            && (self.writes_back || was_read());
        if may_be_dirty { 1 } else { attr.blocks() }
    }

    /// Called after a flush. Invalidates the kernel's `st_blocks` of a sparse file, which may be an estimate.
    pub(crate) fn refresh_blocks(&self, file: &OpenFile) {
        let attr = file.inode.lock().file.attributes();
        if attr.is_some_and(|attr| attr.allocated().is_some()) {
            self.kernel.invalidate_own_change(file.inode());
        }
    }

    pub(crate) fn fallocate(
        &self,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        ids: Ids,
    ) -> Result<()> {
        let mode = mode.bits();
        let keep_size = mode & libc::FALLOC_FL_KEEP_SIZE != 0;
        let allocation = match mode & !libc::FALLOC_FL_KEEP_SIZE {
            0 => Allocation::Allocate { keep_size },
            libc::FALLOC_FL_ZERO_RANGE => Allocation::Zero { keep_size },
            libc::FALLOC_FL_PUNCH_HOLE => Allocation::PunchHole,
            _ => return Err(FsError::NotSupported.into()),
        };
        let file = self.files.get(handle)?;
        // The call extends the file to at least `end`, so 0 stands for no extension.
        let end = if keep_size { 0 } else { offset.saturating_add(length) };
        let in_gap = self.kernel.state(file.inode()).take_bytes_in_gap(end);
        if !keep_size {
            // After the reply the kernel zeroes its last page from its own length on, where another client may have appended.
            self.client.attrs.revalidate(&file.inode);
            if let Some(attr) = self.client.inodes.loaded_attr(file.inode()) {
                self.coherence.prepare_length(&attr, AttrOutcome::Applies);
            }
        }
        self.kernel.state(file.inode()).begin_write(end);
        let allocated = self.posix.allocate(ids, &file, offset, length, allocation);
        self.coherence.drop_gap(file.inode(), in_gap);
        match allocated {
            Ok(()) => self.kernel.state(file.inode()).length.end_write(end),
            Err(_) => self.kernel.state(file.inode()).length.doubt(),
        }
        allocated
    }

    /// Returns the offset of the next data or hole, or `None` for `ENXIO`.
    pub(crate) fn lseek(&self, handle: FileHandle, offset: u64, whence: Whence) -> Result<Option<u64>> {
        let file = self.files.get(handle)?;
        match (whence, self.has_page_writer(file.inode())) {
            (Whence::Data, false) => self.client.seek_data(&file, offset),
            (Whence::Data, true) => self.seek_data_in_pages(&file, offset),
            (Whence::Hole, false) => self.client.seek_hole(&file, offset),
            (Whence::Hole, true) => self.seek_hole_in_pages(&file, offset),
        }
    }

    /// Finds data after the kernel has written back the pages in the hole before it.
    fn seek_data_in_pages(&self, file: &OpenFile, offset: u64) -> Result<Option<u64>> {
        match self.client.seek_data(file, offset)? {
            Some(data) if data == offset => Ok(Some(data)),
            // Only a kernel that caches writes has data beyond the size that is known here.
            None if !self.writes_back && offset >= size_of_file(file) => Ok(None),
            // The kernel writes dirty pages back before it drops them, so the second search finds their data.
            data => {
                self.kernel.invalidate_pages(file.inode(), offset..data.unwrap_or(u64::MAX));
                self.client.seek_data(file, offset)
            }
        }
    }

    /// Finds a hole that no dirty page of the kernel fills. Each candidate is checked by a search for data at its
    /// start, which has the kernel write back its pages there.
    fn seek_hole_in_pages(&self, file: &OpenFile, offset: u64) -> Result<Option<u64>> {
        for _ in 0..FALSE_HOLES_MAX {
            let hole = self.client.seek_hole(file, offset)?;
            let start = hole.unwrap_or(offset);
            let is_filled = self.seek_data_in_pages(file, start)? == Some(start);
            if !is_filled {
                return self.client.seek_hole(file, offset);
            }
        }
        self.kernel.invalidate_pages(file.inode(), offset..u64::MAX);
        self.client.seek_hole(file, offset)
    }
}

/// Whether `st_blocks` is the estimate for a dirty sparse file. The kernel must not cache that, because a write-back
/// that ends after the last `close` does not invalidate it.
pub(crate) fn has_estimated_blocks(client: &Client, attr: &Attributes) -> bool {
    attr.allocated().is_some()
        && client.inodes.get(attr.inode).is_some_and(|open| !open.lock().file.is_clean())
}

fn size_of_file(file: &OpenFile) -> u64 {
    file.inode.lock().file.size()
}
