//! The recall path of inode leases, the same for every right (see [`crate::pure::lease`]).
//!
//! 1. The metadata cache is invalidated. That ends the rights, so nothing more is buffered under them.
//! 2. The kernel's cache is invalidated.
//! 3. The deferred commits and buffered data of the recalled files are flushed, then the buffered entries and attributes.
//! 4. The recall is acknowledged.
//!
//! No step blocks the thread that reads the connection. Each passes the acknowledgement on when it is complete.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::pb;
use mooseng_types::InodeId;
use parking_lot::MutexGuard;
use prost::Message as _;

use super::deferred_commits::SharedCommits;
use super::dirty_files::DirtyFileQueue;
use super::master::MasterClient;
use super::messages::names::{acknowledge_recall, invalidations};
use super::meta_cache::SharedCache;
use super::meta_cache::kernel_leases::RecalledInodes;
use super::op_queue::SharedOpQueue;
use super::stale_pages::Written;
use super::{Ack, AckChannel};
use crate::pure::lease::OpenFiles;
use crate::pure::writeback::OpQueue;

/// Wakes a thread.
pub(crate) type Wake = Arc<dyn Fn() + Send + Sync>;

/// The client's files, as far as a recall concerns them.
pub(crate) trait RecalledFiles: Send + Sync {
    fn opens(&self) -> MutexGuard<'_, OpenFiles>;
    /// Makes the kernel drop all pages of a file.
    fn drop_pages(&self, inode: InodeId);
    /// Makes the kernel drop the pages that the commit of `version` has outdated. Returns `false` if it has done
    /// nothing.
    fn follow(&self, inode: InodeId, version: u64, written: Written) -> bool;
}

/// Handles the recalls of inode leases that one master pushes.
pub(crate) struct RecallHandler {
    meta_cache: Arc<SharedCache>,
    files: Weak<dyn RecalledFiles>,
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
        files: Weak<dyn RecalledFiles>,
        dirty_files: Arc<DirtyFileQueue>,
        commits: Arc<SharedCommits>,
        on_commit_due: Wake,
        masters: &Arc<MasterClient>,
        channel: AckChannel,
    ) -> Self {
        let op_queue = Arc::clone(masters.op_queue());
        Self {
            meta_cache,
            files,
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

        // The cache goes first. Otherwise the kernel could fetch the old state from it again, and programs could buffer
        // further changes after the flush.
        self.invalidate_client(&recall);
        let Some(files) = self.files.upgrade() else { return };
        let (reply, open_files) = invalidate_files(&*files, &recall, &inodes);

        // The remaining steps may wait, so each takes its successor as a callback. They are built from the last one.
        // The acknowledgement lets the other client's request proceed, which must find everything flushed.
        let Some(acknowledge) = self.acknowledgement(reply) else { return };
        let flush_and_acknowledge = self.after_flush(&recall, inodes.clone(), acknowledge);
        let commit_and_continue = self.after_commits(inodes.clone(), flush_and_acknowledge);
        self.invalidate_kernel(inodes, open_files, commit_and_continue);
    }

    /// Returns a function that starts the deferred commits of these inodes and then runs `next`.
    fn after_commits(&self, inodes: Vec<InodeId>, next: Ack) -> Ack {
        let commits = Arc::clone(&self.commits);
        let on_commit_due = Arc::clone(&self.on_commit_due);
        Box::new(move || {
            if commits.queue_ack(&inodes, next) {
                on_commit_due();
            }
        })
    }

    /// Invalidates the metadata cache, which ends this client's rights to the recalled inodes.
    fn invalidate_client(&self, recall: &pb::Forget) {
        let mut cache = self.meta_cache.enter();
        let now = self.meta_cache.stamp();
        for change in invalidations(recall) {
            cache.apply_invalidation(change, now.stamp, now.at);
        }
    }

    /// Invalidates the kernel's cache, then runs `next`.
    fn invalidate_kernel(&self, inodes: Vec<InodeId>, open: Vec<InodeId>, next: Ack) {
        let Some(kernel) = self.meta_cache.kernel_leases() else { return next() };

        let masters = Weak::clone(&self.masters);
        let longest_wait =
            Box::new(move || masters.upgrade().map_or(Duration::MAX, |masters| masters.longest_wait()));
        kernel.queue_ack(RecalledInodes { inodes, open, longest_wait }, &self.meta_cache, next);
    }

    /// Returns a function that flushes what is buffered for these inodes and then sends `ack`.
    fn after_flush(&self, recall: &pb::Forget, inodes: Vec<InodeId>, ack: Ack) -> Ack {
        let dirty_files = Arc::clone(&self.dirty_files);
        let op_queue = Arc::clone(&self.op_queue);
        let recall_id = (recall.read_epoch, recall.number);
        Box::new(move || {
            // The acknowledgement waits first for the files' data, and then for the delegated operations.
            let queue = Arc::clone(&op_queue);
            let after_data = Box::new(move || queue.queue_ack(ack));
            dirty_files.queue_ack(recall_id, inodes.iter().copied(), after_data);
            // Another client waits, so contents in the queue no longer wait for a larger batch.

            op_queue.expedite(|inode| inodes.contains(&inode));
        })
    }

    /// Returns a function that completes and sends the acknowledgement.
    fn acknowledgement(&self, reply: pb::AcknowledgeForgetRequest) -> Option<Ack> {
        let send = self.channel.sender()?;
        let dirty_files = Arc::downgrade(&self.dirty_files);
        let op_queue = Arc::downgrade(&self.op_queue);
        Some(Box::new(move || {
            let still_delegated = match (dirty_files.upgrade(), op_queue.upgrade()) {
                (Some(files), Some(ops)) => still_delegated(&files, &ops),
                _ => Vec::new(),
            };
            send(&pb::AcknowledgeForgetRequest { still_delegated, ..reply });
        }))
    }
}

/// Marks the files as changed, and queues the invalidation of their pages. Returns the acknowledgement, and the files whose
/// pages it waits for.
fn invalidate_files(
    files: &dyn RecalledFiles,
    recall: &pb::Forget,
    inodes: &[InodeId],
) -> (pb::AcknowledgeForgetRequest, Vec<InodeId>) {
    let mut opens = files.opens();
    let mut reply = acknowledge_recall(recall, &mut opens);

    // If the recall names the written ranges, the kernel keeps the file's other pages. Such a file is *watched*, and
    // the acknowledgement lists it.
    let mut watched = BTreeSet::new();
    for commit in &recall.commits {
        let ranges = commit.written.iter().map(|range| range.start..range.end).collect();
        let inode = InodeId::from_raw(commit.inode);
        if files.follow(inode, commit.content_version, ranges) {
            watched.insert(inode);
        } else {
            watched.remove(&inode);
        }
    }

    // Without this, a program that has the file open would go on reading old pages. The next open checks a closed file.
    let open: Vec<InodeId> = inodes.iter().copied().filter(|inode| opens.is_open(*inode)).collect();
    for inode in open.iter().filter(|inode| !watched.contains(inode)) {
        files.drop_pages(*inode);
    }

    for inode in &watched {
        opens.watch(*inode);
    }
    reply.watched = watched.into_iter().map(InodeId::raw).collect();
    (reply, open)
}

/// Returns the inodes that an acknowledgement has not waited for, because their write-back waits for chunkservers.
fn still_delegated(files: &DirtyFileQueue, ops: &SharedOpQueue) -> Vec<u64> {
    if !ops.read(OpQueue::orders_contents) {
        return files.stalled();
    }
    // The masters ignore those that they have not recalled.
    files.list().into_iter().chain(ops.directories()).map(InodeId::raw).collect()
}
