//! Writes back closed files whose content has a place among the delegated operations (docs/design/small-files.md).

use std::sync::Arc;

use mooseng_types::InodeId;

use super::Client;
use super::executor::WaitLimit;
use super::inode::Inode;
use crate::cache::RequestStamp;
use crate::file::SmallOutcome;
use crate::runtime::op_queue::ContentHost;
use crate::runtime::small_file::SmallFile;
use crate::writeback::{Goal, OpQueue};
use crate::{Result, lock};

impl ContentHost for Client {
    fn store(self: Arc<Self>, inodes: Vec<InodeId>) {
        let files = inodes.into_iter().filter_map(|id| self.take_content(id));
        let (ready, mut packed): (Vec<_>, Vec<_>) = files.partition(SmallFile::is_ready);
        self.masters.op_queue().stored(ready);
        if packed.is_empty() {
            return;
        }
        self.in_saver(move |client| {
            client.store_contents(&mut packed.iter_mut().collect::<Vec<_>>());
            let (ready, failed): (Vec<_>, Vec<_>) = packed.into_iter().partition(SmallFile::is_ready);
            client.masters.op_queue().stored(ready);
            for file in failed {
                client.end(file, SmallOutcome::Withdrawn, client.meta_cache.stamp());
            }
        });
    }

    fn fall_back(self: Arc<Self>, inodes: Vec<InodeId>) {
        for id in inodes {
            self.in_saver(move |client| {
                let Some(inode) = client.loaded_inode(id) else { return client.finish_content(id) };
                // A queued rename may be about to replace another file with it, so it is synced.
                let flushed = client.flush_with(&inode, true, WaitLimit::Slice);
                if flushed.is_ok() || inode.enter(client).file.is_durable() {
                    return client.finish_content(id);
                }
                client.masters.op_queue().report(|queue, _| queue.stalled(id));
                client.dirty_files.shared.stall(id);
                client.write_back.retry(id);
            });
        }
    }

    fn refresh(&self, file: &mut SmallFile) -> bool {
        let inode = self.loaded_inode(file.inode).filter(|inode| !file.is_fenced(inode));
        inode.map(|inode| self.refresh_content(&inode, file)).is_some()
    }

    fn end(&self, file: SmallFile, outcome: SmallOutcome, begun: RequestStamp) {
        let id = file.inode;
        let Some(inode) = self.loaded_inode(id) else { return self.finish_content(id) };
        self.end_content(&inode, file, outcome, begun);
        self.finish_or_fall_back(&inode);
    }
}

impl Client {
    /// Whether closed files get a place in the queue of delegated operations.
    pub(super) fn orders_contents(&self) -> bool {
        let queue = self.masters.op_queue();
        if self.masters.supports_packed() {
            queue.order_contents();
        }
        queue.read(OpQueue::orders_contents)
    }

    /// Whether a queued rename or removal follows the contents of all closed files without a flush.
    pub(super) fn are_closed_ordered(&self) -> bool {
        self.orders_contents() && !self.dirty_files.has_unordered()
    }

    /// Queues the content of a closed file that needs `bytes` on chunkservers. Returns `false` if the close must wait
    /// for it.
    pub(super) fn queue_content(
        &self,
        inode: &Inode,
        bytes: u64,
        is_delegated: impl FnOnce() -> bool,
    ) -> bool {
        let queue = self.masters.op_queue();
        let is_held = self.dirty_files.hold_ordered(queue, inode.id, bytes, is_delegated);
        if is_held {
            inode.enter(self).file.fence();
        }
        let due = queue.take_due_contents();
        if let Some(host) = queue.host().filter(|_| !due.is_empty()) {
            host.store(due);
        }
        is_held
    }

    /// Waits until the masters have all queued operations and contents, except that of `except` and those whose
    /// chunkservers do not reply.
    pub(super) fn flush_contents(&self, except: Option<InodeId>) -> Result<()> {
        let goal =
            self.masters.op_queue().read(|queue| queue.has_contents().then(|| queue.closed_goal(except)));
        goal.map_or(Ok(()), |goal| self.masters.reach(goal))
    }

    /// Whether a queued rename may replace another file with this one: it is durable, or the rest of its write-back
    /// needs only the masters. Waits until the chunkservers have its queued content.
    pub(super) fn secure_content(&self, id: InodeId) -> Result<bool> {
        self.masters.reach(Goal::Stored(id))?;
        let Some(inode) = self.loaded_inode(id) else {
            return Ok(lock(&self.kept_losses).damage(id).is_none());
        };
        let (is_queued, is_secured) =
            self.masters.op_queue().read(|queue| (queue.is_queued(id), queue.has_secured(id)));
        let file = &inode.enter(self).file;
        let is_covered = is_secured && (is_queued || !file.has_untaken_data());
        Ok(file.damage().is_none() && (is_covered || file.is_durable()))
    }

    /// Takes a content from its file, unless there is none or it needs the ordinary write path.
    fn take_content(&self, id: InodeId) -> Option<SmallFile> {
        let Some(inode) = self.loaded_inode(id) else {
            self.finish_content(id);
            return None;
        };
        match self.begin_content(&inode) {
            Some(file) if !inode.enter(self).file.has_untaken_data() => return Some(file),
            // A later rename must not follow a part of the content.
            Some(file) => self.end(file, SmallOutcome::Withdrawn, self.meta_cache.stamp()),
            None => self.finish_or_fall_back(&inode),
        }
        None
    }

    fn finish_or_fall_back(&self, inode: &Inode) {
        let mut core = inode.enter(self);
        core.attrs.publish();
        let is_saved = core.file.is_durable() && core.attrs.is_sent();
        drop(core);
        match is_saved {
            true => self.finish_content(inode.id),
            false => self.masters.op_queue().report(|queue, _| queue.fell_back(inode.id)),
        }
    }

    /// Ends the write-back of a closed file, whose content is durable or lost.
    pub(super) fn finish_content(&self, id: InodeId) {
        let evicted = || (lock(&self.kept_losses).damage(id).is_some(), false);
        let (is_lost, is_unreported) = self.loaded_inode(id).map_or_else(evicted, |inode| {
            let core = inode.enter(self);
            (core.file.damage().is_some(), core.file.has_unreported_losses())
        });
        if is_unreported {
            self.dirty_files.shared.record_loss();
        }
        // The file stays held until it has left the queue, so that it never has two places there.
        let end = if is_lost { OpQueue::lost } else { OpQueue::saved };
        self.masters.op_queue().report(|queue, now| end(queue, id, now));
        self.dirty_files.shared.finish([id]);
    }

    /// Runs `job` on a thread for closed files, or on this one if they have ended.
    fn in_saver(self: &Arc<Self>, job: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let client = Arc::clone(self);
        self.dirty_files.savers.submit_or_run(move || job(&client));
    }
}
