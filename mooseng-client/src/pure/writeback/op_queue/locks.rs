//! What locks need from the queue of delegated operations: creates that take a lock delegation, and the fence after a
//! revocation.
//!
//! A program whose lock was revoked may have made its queued operations under that lock, so they are *fenced*: they are
//! not sent as they are.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_types::{FileKind, InodeId};

use super::{OpQueue, SYNCHRONOUS_FOR};
use crate::common::program::Program;
use crate::pure::cache::MetaCache;
use crate::pure::writeback::op::{DelegatedOp, OpKind};

/// Whether a queued operation may be sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SendStatus {
    /// It may, until this program loses a lock.
    MadeBy(Program),
    /// It is dropped or diverted, unless the batch in flight applies it.
    Fenced,
    /// It creates its file in `lost+found`.
    Diverted,
    /// It only keeps its place until it is first, because contents and waiting callers count operations.
    Dropped,
}

impl SendStatus {
    fn may_be_of(self, program: Program) -> bool {
        matches!(self, Self::MadeBy(author) if author.may_be(program))
    }
}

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
        // The default program is unknown, so it may be the author of any operation.
        self.fence_programs(&[Program::default()].into(), cache, now);
    }

    /// Like `fence`, for the operations of these programs. Returns whether there are any.
    pub(crate) fn fence_programs(
        &mut self,
        programs: &BTreeSet<Program>,
        cache: &mut MetaCache,
        now: Duration,
    ) -> bool {
        let is_hit = |status: &&mut SendStatus| programs.iter().any(|program| status.may_be_of(*program));
        for status in self.send_statuses.iter_mut().filter(is_hit) {
            *status = SendStatus::Fenced;
        }
        let has_any = self.send_statuses.contains(&SendStatus::Fenced);
        // A call in progress must not be queued behind the fence.
        self.synchronous_until = now + SYNCHRONOUS_FOR;
        self.drop_fenced(cache, now);
        has_any
    }

    /// Returns the user of each queued operation. A batch has the first ones.
    pub(crate) fn users(&self) -> impl Iterator<Item = Option<u32>> {
        self.send_statuses
            .iter()
            .map(|status| if let SendStatus::MadeBy(program) = status { program.uid } else { None })
    }

    /// Whether a queued operation may be this program's.
    pub(crate) fn has_ops_of(&self, program: Program) -> bool {
        self.send_statuses.iter().any(|status| status.may_be_of(program))
    }

    /// Drops the fenced operations; the next `fsync` of what they concerned fails. A new file goes to `lost+found`
    /// instead, because it may have content. To be called after each batch.
    pub fn drop_fenced(&mut self, cache: &mut MetaCache, now: Duration) {
        if self.is_in_flight() {
            return;
        }
        if self.send_statuses.contains(&SendStatus::Fenced) {
            self.reject_fenced();
            self.synchronous_until = now + SYNCHRONOUS_FOR;
            cache.new_epoch();
        }
        let dropped = self.send_statuses.iter().take_while(|status| **status == SendStatus::Dropped).count();
        if dropped > 0 {
            self.end(dropped, now);
        }
    }

    fn reject_fenced(&mut self) {
        let fenced: Vec<usize> =
            (0..self.waiting.len()).filter(|at| self.send_statuses[*at] == SendStatus::Fenced).collect();
        let removes = |change: &&DelegatedOp| matches!(change.what, OpKind::Remove { .. });
        let changes = fenced.iter().map(|at| &self.waiting[*at]);
        let removed: BTreeSet<InodeId> = changes.filter(removes).map(|change| change.inode).collect();
        if fenced.first() == Some(&0) {
            self.rejections.head_done();
        }
        for at in fenced {
            let change = &self.waiting[at];
            self.rejections.fail(change, &self.waiting);
            let is_kept = creates_file(change) && !removed.contains(&change.inode);
            match change.diverted(InodeId::LOST_AND_FOUND) {
                Some(diverted) if is_kept => {
                    self.waiting[at] = diverted;
                    self.send_statuses[at] = SendStatus::Diverted;
                }
                _ => self.send_statuses[at] = SendStatus::Dropped,
            }
        }
        self.measure();
    }
}
