//! The recall path of inode leases, the same for every right (see [`crate::lease`]).
//!
//! 1. The metadata cache is invalidated. That ends the rights, so nothing more is buffered under them.
//! 2. The kernel's cache is invalidated.
//! 3. The buffered data of the recalled files is flushed, then the buffered entries and attributes.
//! 4. The recall is acknowledged.
//!
//! No step blocks the thread that reads the connection. Each passes the acknowledgement on when it is complete.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::pb;
use mooseng_types::InodeId;
use prost::Message as _;

use super::dirty_files::DirtyFileQueue;
use super::kernel_leases::RecalledInodes;
use super::master::MasterClient;
use super::messages::names::invalidations;
use super::meta_cache::SharedCache;
use super::op_queue::SharedOpQueue;
use super::{Ack, AckChannel};
use crate::lease::OpenFiles;
use crate::lock;

/// Handles the recalls of inode leases that one master pushes.
pub(crate) struct RecallHandler {
    meta_cache: Arc<SharedCache>,
    opens: Arc<Mutex<OpenFiles>>,
    dirty_files: Arc<DirtyFileQueue>,
    op_queue: Arc<SharedOpQueue>,
    masters: Weak<MasterClient>,
    channel: AckChannel,
}

impl RecallHandler {
    pub(crate) fn new(
        meta_cache: Arc<SharedCache>,
        opens: Arc<Mutex<OpenFiles>>,
        dirty_files: Arc<DirtyFileQueue>,
        masters: &Arc<MasterClient>,
        channel: AckChannel,
    ) -> Self {
        let op_queue = Arc::clone(masters.op_queue());
        Self { meta_cache, opens, dirty_files, op_queue, masters: Arc::downgrade(masters), channel }
    }

    /// Handles a pushed recall. An undecodable one is not acknowledged, so the masters wait for the leases to expire.
    pub(crate) fn handle(&self, body: Bytes) {
        let Ok(recall) = pb::Forget::decode(body) else { return };
        let inodes: Vec<InodeId> = recall.inodes.iter().copied().map(InodeId::from_raw).collect();
        self.invalidate_client(&recall);
        let Some(ack) = self.acknowledgement(&recall, &inodes) else { return };
        let flush_and_ack = self.after_flush(&recall, inodes.clone(), ack);
        self.invalidate_kernel(inodes, flush_and_ack);
    }

    fn invalidate_client(&self, recall: &pb::Forget) {
        let (mut cache, now) = (self.meta_cache.enter(), self.meta_cache.stamp());
        invalidations(recall).for_each(|change| cache.apply_invalidation(change, now.stamp, now.at));
    }

    /// Invalidates the kernel's cache, then runs `next`.
    fn invalidate_kernel(&self, inodes: Vec<InodeId>, next: Ack) {
        let Some(kernel) = self.meta_cache.kernel_leases() else { return next() };
        let open = inodes.iter().copied().filter(|inode| lock(&self.opens).is_open(*inode)).collect();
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
            dirty_files.queue_ack(id, inodes.into_iter(), Box::new(move || op_queue.queue_ack(ack)))
        })
    }

    /// Builds the acknowledgement. It reports the opens that the masters do not know; later opens of these files go to
    /// the masters.
    fn acknowledgement(&self, recall: &pb::Forget, inodes: &[InodeId]) -> Option<Ack> {
        let pb::Forget { session, number, read_epoch, .. } = *recall;
        let (open_number, open) = lock(&self.opens).recalled(inodes.iter().copied());
        let open_inodes = open.iter().map(|inode| inode.raw()).collect();
        let (send, dirty_files) = (self.channel.sender()?, Arc::downgrade(&self.dirty_files));
        Some(Box::new(move || {
            let still_delegated = dirty_files.upgrade().map(|files| files.stalled()).unwrap_or_default();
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
