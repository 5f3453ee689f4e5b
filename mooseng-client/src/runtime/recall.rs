//! The recall path of inode leases, the same for every right (see [`crate::lease`]).
//!
//! 1. The metadata cache is invalidated. That ends the rights, so nothing more is buffered under them.
//! 2. The kernel's cache is invalidated.
//! 3. The deferred commits and buffered data of the recalled files are flushed, then the buffered entries and attributes.
//! 4. The recall is acknowledged.
//!
//! No step blocks the thread that reads the connection. Each passes the acknowledgement on when it is complete.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::pb;
use mooseng_types::InodeId;
use parking_lot::Mutex;
use prost::Message as _;

use super::deferred_commits::SharedCommits;
use super::dirty_files::DirtyFileQueue;
use super::kernel_leases::RecalledInodes;
use super::master::MasterClient;
use super::messages::names::invalidations;
use super::meta_cache::SharedCache;
use super::op_queue::SharedOpQueue;
use super::{Ack, AckChannel};
use crate::lease::OpenFiles;
use crate::writeback::OpQueue;

/// Wakes a thread.
pub(crate) type Wake = Arc<dyn Fn() + Send + Sync>;

/// Handles the recalls of inode leases that one master pushes.
pub(crate) struct RecallHandler {
    meta_cache: Arc<SharedCache>,
    opens: Arc<Mutex<OpenFiles>>,
    dirty_files: Arc<DirtyFileQueue>,
    commits: Arc<SharedCommits>,
    /// Wakes the thread that starts deferred commits.
    on_commit_due: Wake,
    op_queue: Arc<SharedOpQueue>,
    masters: Weak<MasterClient>,
    channel: AckChannel,
}

impl RecallHandler {
    pub(crate) fn new(
        meta_cache: Arc<SharedCache>,
        opens: Arc<Mutex<OpenFiles>>,
        dirty_files: Arc<DirtyFileQueue>,
        commits: Arc<SharedCommits>,
        on_commit_due: Wake,
        masters: &Arc<MasterClient>,
        channel: AckChannel,
    ) -> Self {
        let op_queue = Arc::clone(masters.op_queue());
        Self {
            meta_cache,
            opens,
            dirty_files,
            commits,
            on_commit_due,
            op_queue,
            masters: Arc::downgrade(masters),
            channel,
        }
    }

    /// Handles a pushed recall. An undecodable one is not acknowledged, so the masters wait for the leases to expire.
    pub(crate) fn handle(&self, body: Bytes) {
        let Ok(recall) = pb::Forget::decode(body) else { return };
        let inodes: Vec<InodeId> = recall.inodes.iter().copied().map(InodeId::from_raw).collect();
        self.invalidate_client(&recall);
        let Some(ack) = self.acknowledgement(&recall, &inodes) else { return };
        let flush_and_ack = self.after_flush(&recall, inodes.clone(), ack);
        let commit_and_ack = self.after_commits(inodes.clone(), flush_and_ack);
        self.invalidate_kernel(inodes, commit_and_ack);
    }

    /// Returns a function that starts the deferred commits of these inodes and then runs `next`.
    fn after_commits(&self, inodes: Vec<InodeId>, next: Ack) -> Ack {
        let (commits, on_commit_due) = (Arc::clone(&self.commits), Arc::clone(&self.on_commit_due));
        Box::new(move || {
            if commits.queue_ack(&inodes, next) {
                on_commit_due();
            }
        })
    }

    fn invalidate_client(&self, recall: &pb::Forget) {
        let (mut cache, now) = (self.meta_cache.enter(), self.meta_cache.stamp());
        invalidations(recall).for_each(|change| cache.apply_invalidation(change, now.stamp, now.at));
    }

    /// Invalidates the kernel's cache, then runs `next`.
    fn invalidate_kernel(&self, inodes: Vec<InodeId>, next: Ack) {
        let Some(kernel) = self.meta_cache.kernel_leases() else { return next() };
        let open = inodes.iter().copied().filter(|inode| self.opens.lock().is_open(*inode)).collect();
        let masters = Weak::clone(&self.masters);
        let longest_wait =
            Box::new(move || masters.upgrade().map_or(Duration::MAX, |masters| masters.longest_wait()));
        kernel.queue_ack(RecalledInodes { inodes, open, longest_wait }, &self.meta_cache, next);
    }

    /// Returns a function that flushes what is buffered for these inodes and then sends `ack`.
    fn after_flush(&self, recall: &pb::Forget, inodes: Vec<InodeId>, ack: Ack) -> Ack {
        let (dirty_files, op_queue) = (Arc::clone(&self.dirty_files), Arc::clone(&self.op_queue));
        let id = (recall.read_epoch, recall.number);
        Box::new(move || {
            let queue = Arc::clone(&op_queue);
            dirty_files.queue_ack(id, inodes.iter().copied(), Box::new(move || queue.queue_ack(ack)));
            op_queue.expedite(|inode| inodes.contains(&inode));
        })
    }

    /// Builds the acknowledgement. It reports the opens that the masters do not know; later opens of these files go to
    /// the masters.
    fn acknowledgement(&self, recall: &pb::Forget, inodes: &[InodeId]) -> Option<Ack> {
        let pb::Forget { session, number, read_epoch, .. } = *recall;
        let (open_number, open) = self.opens.lock().recalled(inodes.iter().copied());
        let open_inodes = open.iter().map(|inode| inode.raw()).collect();
        let (send, dirty_files) = (self.channel.sender()?, Arc::downgrade(&self.dirty_files));
        let op_queue = Arc::downgrade(&self.op_queue);
        Some(Box::new(move || {
            let queues = dirty_files.upgrade().zip(op_queue.upgrade());
            let still_delegated =
                queues.map(|(files, ops)| still_delegated(&files, &ops)).unwrap_or_default();
            send(&pb::AcknowledgeForgetRequest {
                session,
                number,
                read_epoch,
                open_inodes,
                open_number,
                still_delegated,
            });
        }))
    }
}

/// Returns the inodes that an acknowledgement has not waited for, because their write-back waits for chunkservers.
fn still_delegated(files: &DirtyFileQueue, ops: &SharedOpQueue) -> Vec<u64> {
    if !ops.read(OpQueue::orders_contents) {
        return files.stalled();
    }
    // The masters ignore those that they have not recalled.
    files.list().into_iter().chain(ops.directories()).map(InodeId::raw).collect()
}
