//! Opens directories. That needs no request to a cell, unless an export squashes the caller: the mount must then check
//! the permissions itself.

use fuser::{Errno, FileHandle, FopenFlags, INodeNo, ReplyOpen, Request};
use mooseng_types::Squash;
use mooseng_types::permission::READ;

use super::Adapter;
use crate::fuse::Router;
use crate::fuse::serving::calls::Kind;
use crate::runtime::recording::Operation::Plain;

impl Adapter {
    pub(super) fn open_directory(&self, req: &Request, ino: INodeNo, reply: ReplyOpen) {
        let ids = self.0.ids(req);
        // Syncing and unmounting must open the root, whatever its mode and without waiting for the masters. The root is
        // therefore checked only when it is listed.
        if ids.squash != Squash::None && ino != INodeNo::ROOT {
            return self.0.dispatch(
                self.on(req, Plain("opendir"), Kind::Query, ino),
                reply,
                [],
                move |router, request, call, []| {
                    router.in_cell(request, call, |fs| {
                        let checked = fs.posix.check_access(ids, fs.id(ino), READ);
                        call.finish(checked, |reply, ()| opened(router, true, reply));
                    });
                },
            );
        }
        let _guard = self.0.dispatcher.begin_request();
        // After `ENOSYS` the kernel never sends `OPENDIR` again. An export can begin to squash and then needs the check
        // above, so only a mount without one gives that reply.
        if self.0.features().kernel_leases && self.0.namespace.export().is_none() {
            // The kernel then opens directories by itself and caches their listings.
            return reply.error(Errno::ENOSYS);
        }
        opened(&self.0, ids.squash == Squash::None, reply);
    }
}

/// Replies with a handle. Only a caller that `is_checked` may read the listing from the kernel's cache.
fn opened(router: &Router, is_checked: bool, reply: ReplyOpen) {
    if router.features().kernel_leases {
        let cached = if is_checked { FopenFlags::FOPEN_CACHE_DIR } else { FopenFlags::empty() };
        return reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE | cached);
    }
    reply.opened(router.succession.new_handle(), FopenFlags::empty());
}
