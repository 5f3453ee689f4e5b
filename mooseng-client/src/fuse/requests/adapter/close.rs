//! The close of a descriptor, and the release of its handle.
//!
//! Both release their file locks at once, before they wait for anything. The exception is a cell whose state is still
//! being restored from an earlier process of the mount. Its locks are released when the request is served.

use fuser::{Errno, FileHandle, INodeNo, LockOwner, OpenFlags, ReplyEmpty, Request};

use super::{Adapter, empty};
use crate::fuse::requests::locks;
use crate::fuse::serving::calls::Kind;
use crate::fuse::serving::reply::Sent;
use crate::library::posix::Scope;
use crate::runtime::recording::Operation::Plain;

impl Adapter {
    pub(super) fn close_descriptor(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let inode = self.0.current_root().inode(ino);
        let owner = locks::owner(owner, false);
        let mut unlocking = None;
        if !self.0.succession.is_restoring(inode.cell()) {
            unlocking = self.0.lock_users(inode.cell()).map(|users| users.flush(inode, fh, owner));
            if self.cell_of_open(ino).is_none() {
                return self.reject(reply, Errno::ESTALE);
            }
        }
        self.0.serve(self.on(req, Plain("flush"), Kind::Flush, ino), reply, [], move |fs, call, []| {
            let unlocking = unlocking.unwrap_or_else(|| fs.lock_users.flush(inode, fh, owner));
            // `and` evaluates its argument in any case, so the unlocking is awaited even if the flush fails.
            let flushed = fs
                .files
                .get_unchecked(fh)
                .and_then(|file| fs.client.flush(&file).map(|()| fs.sparse_files().refresh_blocks(&file)))
                .and(unlocking.wait());
            // The client itself repeats the error of a close at the handle's next close or sync. `peek` adds an earlier
            // error that no program has received.
            empty(flushed.and_then(|()| fs.unreported.peek(Scope::Handle(fh.0))), call);
        });
    }

    pub(super) fn release_handle(
        &self,
        req: &Request,
        ino: INodeNo,
        fh: FileHandle,
        flags: OpenFlags,
        reply: ReplyEmpty,
    ) {
        let inode = self.0.current_root().inode(ino);
        let request = self.on(req, Plain("release"), Kind::Release, ino);
        if self.0.succession.is_restoring(inode.cell()) {
            return self.0.serve(request, reply, [], move |fs, call, []| {
                fs.lock_users.release(inode, fh);
                fs.release(fh, flags);
                empty(Ok(()), call);
            });
        }
        if let Some(users) = self.0.lock_users(inode.cell()) {
            users.release(inode, fh);
        }
        self.0.succession.forget_handle(fh);
        if self.cell_of_open(ino).is_none() {
            let _guard = self.0.dispatcher.begin_request();
            self.0.unreported.release(fh.0);
            return reply.ok();
        }
        // The reply precedes the work: no program waits for a release, and an unanswered one takes a place in the
        // kernel's background queue.
        reply.ok();
        self.0.serve(request, Sent, [], move |fs, _, []| fs.release(fh, flags));
    }
}
