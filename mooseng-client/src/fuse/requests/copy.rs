//! The `copy_file_range` request. After `EOPNOTSUPP` the kernel copies that one range itself, with reads and writes.

use fuser::{FileHandle, ReplyCopyFileRange};
use mooseng_types::FsError;

use crate::Result;
use crate::fuse::FuseFs;
use crate::fuse::features::Features;
use crate::fuse::serving::caller::Ids;
use crate::fuse::serving::calls::Call;
use crate::library::operations::inode::OpenFile;
use crate::library::posix::Cause;
use crate::pure::chunk::PIECE_SIZE;
use crate::pure::file::Pages;
use crate::pure::file::write::copy;
use crate::runtime::meta_cache::kernel_leases::KernelCache as _;

/// Before Linux 6.18 the reply counts bytes in 32 bits, and the system call ends below 2 GiB anyway.
const LENGTH_MAX: u64 = 1 << 31;

/// A copy request. Each side is a handle and an offset.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CopyRange {
    pub(crate) from: (FileHandle, u64),
    pub(crate) to: (FileHandle, u64),
    pub(crate) length: u64,
    pub(crate) ids: Ids,
}

impl FuseFs {
    pub(crate) fn copy_range(&self, call: &Call<'_, ReplyCopyFileRange>, request: CopyRange) {
        call.finish(self.copy(request), |reply, length| reply.copied(length));
    }

    fn copy(&self, CopyRange { from, to, length, ids }: CopyRange) -> Result<u64> {
        let (source_handle, source_offset) = from;
        let (target_handle, target_offset) = to;
        let source = self.files.get(source_handle)?;
        let target = self.files.get(target_handle)?;
        let length = length.min(LENGTH_MAX);
        if !source.is_in_snapshot() && suits_kernel(self.features, &source, source_offset, length) {
            return Err(FsError::NotSupported.into());
        }
        // As for `fallocate`, the kernel does not say whether the caller may keep the file's set-ID bits.
        self.posix.admit_write(ids, &target, Some(target_offset), Some(Cause::UncheckedWrite))?;
        let copied = self.client.copy_range((&source, source_offset), (&target, target_offset), length);
        if let Ok(copied @ 1..) = copied {
            let end = target_offset.saturating_add(copied);
            // If the copy starts past the kernel's end of the file, the kernel zeroes the gap in its last page, which
            // may hold another client's append. Those bytes are dropped from its cache.
            let in_gap = self.kernel.state(target.inode()).take_bytes_in_gap(target_offset);
            self.coherence().drop_gap(target.inode(), in_gap);
            // The kernel extends its file as after a write, so the record of its length follows.
            let mut state = self.kernel.state(target.inode());
            state.begin_write(end);
            state.length.end_write(end);
        }
        if copied.as_ref().ok() != Some(&length) {
            // A short or failed copy may have changed later parts of the target too, but the kernel invalidates only
            // the range that the reply reports.
            self.kernel.invalidate_attributes(target.inode());
            self.client.stale_pages.note(target.inode());
        }
        if copied.is_ok() {
            let has_new_atime = self.client.access_times.record_read(source.inode());
            if has_new_atime {
                self.kernel.invalidate_own_change(source.inode());
            }
        }
        copied
    }
}

/// Whether the copy should be left to the kernel, whose cache may have more of the source than the client has.
fn suits_kernel(features: Features, source: &OpenFile, offset: u64, length: u64) -> bool {
    let core = source.inode.lock();
    // A kernel that caches writes has sent only this range, and may know of data after it.
    if features.writes_back && offset.saturating_add(length) > core.file.size() {
        return true;
    }
    // The kernel can copy a short range from its page cache without a read from a chunkserver. It would fill holes, so
    // the file must have none, and it saves nothing if the client has the bytes in memory.
    let may_be_cached = source.at_open().is_none_or(|(_, pages)| pages == Pages::Right);
    let is_dense = core.visible().is_some_and(|attr| attr.allocated().is_none_or(|bytes| bytes >= attr.size));
    length < PIECE_SIZE && may_be_cached && is_dense && !copy::is_in_memory(&core.file, offset, length)
}
