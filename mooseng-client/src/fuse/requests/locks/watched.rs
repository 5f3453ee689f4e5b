//! Releases the POSIX locks of owners that have closed a descriptor whose close the kernel does not report.

use std::collections::BTreeMap;
use std::sync::Arc;

use mooseng_types::InodeId;
use mooseng_types::lock::LockOwner;

use super::descriptor::Descriptor;
use super::{Files, LockUsers};
use crate::fuse::serving::inspections::{Inspections, Subject};

/// A descriptor to check. The check runs without the mutex `LockUsers::files`, because a read of `/proc` may wait and
/// every close needs that mutex.
#[derive(Debug)]
struct Watched {
    inode: InodeId,
    owner: LockOwner,
    /// The owner's last call on the file before the check.
    call: Option<u64>,
    descriptor: Descriptor,
}

fn last_call(files: &Files, inode: InodeId, owner: LockOwner) -> Option<u64> {
    files.get(&inode)?.iter().filter(|used| used.owner == owner).map(|used| used.call).max()
}

impl LockUsers {
    /// Starts to check the descriptors of each owner that has locks.
    pub(super) fn inspect_descriptors(self: &Arc<Self>, inspections: &Inspections) {
        let inodes: Vec<InodeId> = self.files.lock().keys().copied().collect();
        let mut by_owner: BTreeMap<u64, Vec<Watched>> = BTreeMap::new();
        for watched in inodes.into_iter().flat_map(|inode| self.watched(inode, None)) {
            by_owner.entry(watched.owner.id).or_default().push(watched);
        }
        for (owner, watched) in by_owner {
            let users = Arc::clone(self);
            let subject = Subject::Descriptors(watched[0].inode.cell(), owner);
            inspections.start(subject, move || users.release_closed(watched));
        }
    }

    /// Checks the descriptors of a file on this thread: those of `caller`, and of owners that have locks or are fenced.
    pub(super) fn check_descriptors(&self, inode: InodeId, caller: Option<LockOwner>) {
        self.release_closed(self.watched(inode, caller));
    }

    fn watched(&self, inode: InodeId, caller: Option<LockOwner>) -> Vec<Watched> {
        let files = self.files.lock();
        let mut watched = Vec::new();
        for used in files.get(&inode).into_iter().flatten() {
            let owner = used.owner;
            for descriptor in used.descriptor.iter().chain(&used.siblings) {
                if Some(owner) == caller || self.service.inspect(|locks| locks.awaits_close(inode, owner)) {
                    let call = last_call(&files, inode, owner);
                    watched.push(Watched { inode, owner, call, descriptor: *descriptor });
                }
            }
        }
        watched
    }

    fn release_closed(&self, watched: Vec<Watched>) {
        for Watched { inode, owner, call, descriptor } in watched {
            if !descriptor.is_closed() {
                continue;
            }
            let mut files = self.files.lock();
            // If the owner has made another call meanwhile, that call has checked the descriptor itself, and the lock
            // that it took must stay.
            if last_call(&files, inode, owner) == call {
                self.close(&mut files, inode, owner, Box::new(drop));
            }
        }
    }
}
