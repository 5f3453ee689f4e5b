//! Writes back closed files whose content has a place among the delegated operations (docs/design/small-files.md).
//!
//! A *content* is the data and attributes of a small new file. Its place in the queue orders it before the renames and
//! removals that follow the close. A content that cannot be sent that way *falls back* to the ordinary write path.

use std::sync::Arc;

use mooseng_types::{Attributes, InodeId};

use super::ClosedFiles;
use crate::Result;
use crate::library::operations::executor::{Durability, WaitLimit};
use crate::library::operations::inode::Inode;
use crate::pure::cache::RequestStamp;
use crate::pure::file::SmallOutcome;
use crate::pure::writeback::{Goal, OpQueue};
use crate::runtime::held_slot::SmallFile;
use crate::runtime::op_queue::ContentHost;

impl ClosedFiles {
    /// Whether closed files get a place in the queue of delegated operations. This also turns that on, once the masters
    /// support it.
    pub(super) fn orders_contents(&self) -> bool {
        let queue = self.masters.op_queue();
        if self.masters.supports_packed() {
            queue.order_contents();
        }
        queue.read(OpQueue::orders_contents)
    }

    /// Whether a queued rename or removal follows the contents of all closed files without a flush.
    pub(crate) fn are_closed_ordered(&self) -> bool {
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
            inode.lock().file.fence();
        }
        let due = queue.take_due_contents();
        if let Some(host) = queue.host()
            && !due.is_empty()
        {
            host.store(due);
        }
        is_held
    }

    /// Waits until the masters have all queued operations and contents, except that of `except` and those whose
    /// chunkservers do not reply.
    pub(crate) fn flush_contents(&self, except: Option<InodeId>) -> Result<()> {
        let goal =
            self.masters.op_queue().read(|queue| queue.has_contents().then(|| queue.closed_goal(except)));
        match goal {
            Some(goal) => self.masters.op_sender().reach(goal),
            None => Ok(()),
        }
    }

    /// Whether a queued rename may replace another file with this one: it is durable, or the rest of its write-back
    /// needs only the masters. Waits until the chunkservers have its queued content.
    pub(crate) fn secure_content(&self, id: InodeId) -> Result<bool> {
        self.masters.op_sender().reach(Goal::Stored(id))?;
        let Some(inode) = self.inodes.get(id) else {
            return Ok(self.inodes.kept_losses().damage(id).is_none());
        };
        let (is_queued, is_secured) =
            self.masters.op_queue().read(|queue| (queue.is_queued(id), queue.has_secured(id)));
        Ok(inode.lock().file.may_replace_another(is_queued, is_secured))
    }

    /// Takes a content from its file, unless there is none or it needs the ordinary write path.
    fn take_content(&self, id: InodeId) -> Option<SmallFile> {
        let Some(inode) = self.inodes.get(id) else {
            self.finish_content(id);
            return None;
        };
        match self.small_files.begin_content(&inode) {
            Some(file) if !inode.lock().file.has_untaken_data() => return Some(file),
            // The file has more data than was taken. A later rename must not follow only a part of the content, so the
            // taken part is given back.
            Some(file) => self.end(file, SmallOutcome::Withdrawn, self.meta_cache.stamp()),
            None => self.finish_or_fall_back(&inode),
        }
        None
    }

    fn finish_or_fall_back(&self, inode: &Inode) {
        let mut core = inode.lock();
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
        let (is_lost, is_unreported) = match self.inodes.get(id) {
            Some(inode) => {
                let core = inode.lock();
                (core.file.damage().is_some(), core.file.has_unreported_losses())
            }
            // The file has been evicted, which has kept the record of any damage.
            None => (self.inodes.kept_losses().damage(id).is_some(), false),
        };
        if is_unreported {
            self.dirty_files.shared.record_loss();
        }
        // The file stays held until it has left the queue, so that it never has two places there.
        let end = if is_lost { OpQueue::lost } else { OpQueue::saved };
        self.masters.op_queue().report(|queue, now| end(queue, id, now));
        self.dirty_files.shared.finish([id]);
    }

    /// Runs `job` on a thread for closed files, or on this one if they have ended.
    fn run_in_background(self: &Arc<Self>, job: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let this = Arc::clone(self);
        self.dirty_files.savers.submit_or_run(move || job(&this));
    }
}

impl ContentHost for ClosedFiles {
    fn store(self: Arc<Self>, inodes: Vec<InodeId>) {
        let files = inodes.into_iter().filter_map(|id| self.take_content(id));
        // `packed` are the contents that must go to chunkservers before the masters get them.
        let (ready, mut packed): (Vec<_>, Vec<_>) = files.partition(SmallFile::is_ready);
        self.masters.op_queue().stored(ready);
        if packed.is_empty() {
            return;
        }
        self.run_in_background(move |this| {
            this.small_files.store_contents(&mut packed.iter_mut().collect::<Vec<_>>());
            let (ready, failed): (Vec<_>, Vec<_>) = packed.into_iter().partition(SmallFile::is_ready);
            this.masters.op_queue().stored(ready);
            for file in failed {
                this.end(file, SmallOutcome::Withdrawn, this.meta_cache.stamp());
            }
        });
    }

    fn fall_back(self: Arc<Self>, inodes: Vec<InodeId>) {
        for id in inodes {
            self.run_in_background(move |this| {
                let Some(inode) = this.inodes.get(id) else { return this.finish_content(id) };
                // A queued rename may be about to replace another file with it, so it is synced.
                let flushed = this.executor.flush_with(&inode, Durability::Synced, WaitLimit::Slice);
                if flushed.is_ok() || inode.lock().file.is_durable() {
                    return this.finish_content(id);
                }
                this.masters.op_queue().report(|queue, _| queue.stalled(id));
                this.dirty_files.shared.stall(id);
                this.write_back.retry(id);
            });
        }
    }

    fn refresh(&self, file: &mut SmallFile) -> bool {
        let Some(inode) = self.inodes.get(file.inode).filter(|inode| !file.is_fenced(inode)) else {
            return false;
        };
        // A delegation that another client will probably recall is returned with the content, if nothing else is
        // buffered under it. It is given up before that check, so that nothing can be buffered after the check.
        let is_given_up = self.meta_cache.enter().undelegate_if_contended(inode.id, self.meta_cache.now());
        self.small_files.refresh_content(&inode, file);
        let is_complete = || !inode.lock().file.has_untaken_data();
        file.ends_delegation =
            is_given_up && is_complete() && !self.masters.op_queue().read(|queue| queue.concerns(inode.id));
        true
    }

    fn end(&self, file: SmallFile, outcome: SmallOutcome<Attributes>, begun: RequestStamp) {
        let id = file.inode;
        let Some(inode) = self.inodes.get(id) else { return self.finish_content(id) };
        self.small_files.end_content(&inode, file, outcome, begun);
        self.finish_or_fall_back(&inode);
    }
}
