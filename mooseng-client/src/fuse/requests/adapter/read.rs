//! Classifies and answers reads.

use std::ops::Range;

use fuser::{FileHandle, INodeNo, LockOwner, OpenAccMode, OpenFlags, ReplyData, Request};
use mooseng_env::disk::page_size;
use mooseng_protocol::rate_limit::Resource;

use super::Adapter;
use crate::fuse::serving::calls::Kind;
use crate::fuse::serving::pacing::Cost;
use crate::runtime::recording::Operation::OnRange;

/// The arguments of a read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Read {
    pub(super) handle: FileHandle,
    pub(super) offset: u64,
    pub(super) size: u32,
    pub(super) flags: OpenFlags,
    pub(super) lock_owner: Option<LockOwner>,
}

impl Adapter {
    pub(super) fn read_range(&self, req: &Request, ino: INodeNo, read: Read, reply: ReplyData) {
        let Read { handle, offset, flags, .. } = read;
        let size = u64::from(read.size);
        let range = offset..offset.saturating_add(size);
        // Only reads that bypass the page cache name a lock owner.
        let fills_pages = read.lock_owner.is_none();
        let kind = if !fills_pages {
            Kind::Query
        } else if self.is_read_ahead(ino, &range, flags) {
            Kind::ReadPages(range.clone())
        } else {
            Kind::ReadPage(range.clone())
        };
        let mut request = self.on(req, OnRange("read", offset, size), kind, ino);
        request.is_direct = !fills_pages && flags.0 & libc::O_DIRECT != 0;
        let thread = request.thread;
        self.0.serve_costing(Cost::Read(size), request, reply, [], move |fs, call, []| {
            let result =
                fs.files.get(handle).and_then(|file| Ok((fs.client.read(&file, offset, size)?, file)));
            let found = result.as_ref().map_or(0, |(data, _)| data.len() as u64);
            // The rate limit was charged for the whole size, so the bytes that were not read are given back.
            fs.client.masters.throttle().refund(Resource::Read, size.saturating_sub(found));
            let (data, file) = match result {
                Ok(read) => read,
                Err(error) => return call.fail(error),
            };
            fs.record_read(ino, flags);
            // `reply_pages` takes account of the file's length, which a kernel that caches writes knows better itself.
            if fills_pages && !fs.features.writes_back {
                fs.coherence().reply_pages(call, &file, thread, range, &data);
            } else {
                call.finish(Ok(data), |reply, data| reply.data(&data));
            }
        });
    }

    /// Whether a read into the page cache is read-ahead, whose errors the kernel hides from programs.
    fn is_read_ahead(&self, file: INodeNo, range: &Range<u64>, flags: OpenFlags) -> bool {
        // A kernel that caches writes reads a folio in order to write to it, before the mount sees the write. Any read
        // through a writable handle may be such a one.
        if self.0.features().writes_back && flags.acc_mode() != OpenAccMode::O_RDONLY {
            return false;
        }
        self.0.kernel.state(self.0.current_root().inode(file)).is_read_ahead(range, page_size())
    }
}
