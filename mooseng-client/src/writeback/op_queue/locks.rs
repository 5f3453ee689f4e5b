//! What locks need from the queue of delegated operations: creates that take a lock delegation, and the fence after a
//! revocation.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_types::{FileKind, InodeId};

use super::{OpQueue, SYNCHRONOUS_FOR};
use crate::cache::MetaCache;
use crate::writeback::op::{DelegatedOp, OpKind};

fn creates_file(change: &DelegatedOp) -> bool {
    matches!(&change.what, OpKind::Make { node, .. } if node.kind == FileKind::File)
}

impl<T> OpQueue<T> {
    /// Lets the create of this file ask for its lock delegation. Returns `false` if the create may have been sent.
    pub fn delegate_locks(&mut self, inode: InodeId) -> bool {
        let mut unsent = self.waiting.iter().skip(self.attempted.saturating_sub(self.sent) as usize);
        let is_unsent = unsent.any(|change| change.inode == inode && creates_file(change));
        if is_unsent {
            self.with_locks.insert(inode);
        }
        is_unsent
    }

    /// Returns the files whose creates ask for the lock delegation.
    #[must_use]
    pub fn with_locks(&self) -> &BTreeSet<InodeId> {
        &self.with_locks
    }

    /// Fences all operations so far, because locks were revoked. A batch in flight first gets its reply.
    pub fn fence(&mut self, cache: &mut MetaCache, now: Duration) {
        self.fenced = self.count();
        self.drop_fenced(cache, now);
    }

    /// Drops the fenced operations; the next `fsync` of what they concerned fails. A new file goes to `lost+found`
    /// instead, because it may have content.
    pub fn drop_fenced(&mut self, cache: &mut MetaCache, now: Duration) {
        if self.is_in_flight() {
            return;
        }
        let count = std::mem::take(&mut self.fenced).saturating_sub(self.sent) as usize;
        let fenced: Vec<DelegatedOp> = self.waiting.drain(..count.min(self.waiting.len())).collect();
        if fenced.is_empty() {
            return;
        }
        self.contents.move_behind(self.sent + fenced.len() as u64);
        let removes = |change: &&DelegatedOp| matches!(change.what, OpKind::Remove { .. });
        let removed: BTreeSet<InodeId> = fenced.iter().filter(removes).map(|change| change.inode).collect();
        for change in fenced.iter().rev() {
            self.rejections.fail(change, &self.waiting);
            let is_kept = creates_file(change) && !removed.contains(&change.inode);
            match change.diverted(InodeId::LOST_AND_FOUND).filter(|_| is_kept) {
                Some(diverted) => self.waiting.push_front(diverted),
                None => self.sent += 1,
            }
        }
        self.rejections.head_done();
        self.synchronous_until = now + SYNCHRONOUS_FOR;
        self.measure();
        cache.new_epoch();
    }
}
