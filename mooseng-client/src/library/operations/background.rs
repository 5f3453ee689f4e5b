//! Runs background write-back: commits and syncs expired dirty data, and releases idle write leases.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Clock;

use super::attr_reader::AttrReader;
use super::attr_sender::AttrSender;
use super::base::Base;
use super::closed_files::ClosedFiles;
use super::executor::{Durability, Executor, WaitLimit};
use super::handles::Handles;
use super::inode::Inode;
use super::inode_table::InodeTable;
use super::syncer::Syncer;
use crate::Result;
use crate::common::interrupt;
use crate::pure::file::WriteBack;
use crate::pure::file::write::discard;
use crate::runtime::dirty_files::DirtyFileQueue;
use crate::runtime::flusher::{Job, Lane, RETRY_PAUSE, WriteBackQueue};
use crate::runtime::master::MasterClient;
use crate::runtime::workers::Workers;

/// A lease that is not used for this long is released.
pub(super) const IDLE: Duration = Duration::from_secs(5);

/// Saves what no call on a file flushes: expired, idle and fenced data.
#[derive(Debug)]
pub(crate) struct BackgroundWriter {
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    cleaners: Arc<Workers>,
    dirty_files: Arc<DirtyFileQueue>,
    write_back: Arc<WriteBackQueue>,
    inodes: Arc<InodeTable>,
    attrs: Arc<AttrReader>,
    attr_sender: Arc<AttrSender>,
    executor: Arc<Executor>,
    closed_files: Arc<ClosedFiles>,
    syncer: Arc<Syncer>,
    handles: Arc<Handles>,
}

impl BackgroundWriter {
    pub(super) fn new(
        base: &Base<'_>,
        attrs: &Arc<AttrReader>,
        attr_sender: &Arc<AttrSender>,
        executor: &Arc<Executor>,
        closed_files: &Arc<ClosedFiles>,
        syncer: &Arc<Syncer>,
        handles: &Arc<Handles>,
    ) -> Arc<Self> {
        Arc::new(Self {
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            cleaners: Arc::clone(&base.services.queues.cleaners),
            dirty_files: Arc::clone(&base.services.queues.dirty_files),
            write_back: Arc::clone(&base.services.queues.write_back),
            inodes: Arc::clone(&base.inodes),
            attrs: Arc::clone(attrs),
            attr_sender: Arc::clone(attr_sender),
            executor: Arc::clone(executor),
            closed_files: Arc::clone(closed_files),
            syncer: Arc::clone(syncer),
            handles: Arc::clone(handles),
        })
    }

    /// Runs a job of a write-back thread.
    pub(super) fn run_job(&self, job: Job) {
        let (id, lane) = match job {
            Job::File(id, lane) => (id, lane),
            Job::Rescue(rescue) => return self.syncer.save_to_lost_and_found(&rescue),
        };
        // `next` is the lane and the time of the file's next job; `None` if no dirty data is left.
        let next = match self.inodes.get(id).map_or(Ok(None), |inode| self.write_due(&inode)) {
            Ok(dirty_since) => dirty_since.map(|since| (Lane::Healthy, since + self.write_back.start_age)),
            Err(error) => {
                let now = self.clock.monotonic();
                if self.write_back.should_log(now) {
                    tracing::warn!(inode = %id, %error, "write-back has stalled; the client keeps retrying");
                }
                Some((Lane::Stalled, now + RETRY_PAUSE))
            }
        };
        if next.is_none_or(|(lane, _)| lane == Lane::Healthy) {
            self.closed_files.finish_stalled(id);
        }
        self.write_back.done(id, lane, next);
    }

    /// Does the write-back that is due for the file. Returns when the remaining data became dirty.
    fn write_due(&self, inode: &Arc<Inode>) -> Result<Option<Duration>> {
        self.discard_if_deleted(inode);
        let now = self.clock.monotonic();
        let is_idle = now.saturating_sub(inode.lock().last_used) >= IDLE;
        if self.dirty_files.is_stalled(inode.id) {
            self.closed_files.retry_stalled(inode)?;
        } else if is_idle {
            self.executor.flush_with(inode, Durability::Visible, WaitLimit::Slice)?;
        }
        if is_idle {
            self.executor.release_leases_with(inode, WaitLimit::Slice)?;
        }
        let expired = WriteBack::of_expired(&mut inode.lock().file, self.write_back.start_age, now);
        if let Some(expired) = expired {
            self.attr_sender.publish_attributes(inode)?;
            self.executor.run_with(inode, expired, WaitLimit::Slice)?;
        }
        let mut core = inode.lock();
        let since = core.file.dirty_since();
        core.is_scheduled = since.is_some();
        Ok(since)
    }

    /// Commits data recently written through memory mappings.
    pub(super) fn commit_mapped(self: &Arc<Self>, now: Duration) {
        for inode in self.handles.take_mapped(now) {
            let this = Arc::clone(self);
            // If the queue is full, the next scan for idle files finds the file.
            self.cleaners.try_submit(move || {
                if let Err(error) = this.executor.flush_with(&inode, Durability::Visible, WaitLimit::Slice) {
                    tracing::debug!(inode = %inode.id, %error, "failed to commit mapped pages; write-back will retry");
                }
            });
        }
    }

    /// Flushes idle files and releases their leases. Attributes of new files wait for their content only until the next
    /// scan.
    pub(super) fn release_idle(self: &Arc<Self>, now: Duration) {
        for inode in self.inodes.all() {
            let (idle, has_unsent_attrs) = {
                let core = inode.lock();
                let idle = now.saturating_sub(core.last_used) >= IDLE && core.file.holds_anything();
                (idle, !core.attrs.is_sent())
            };
            if idle {
                self.write_back.submit(inode.id);
            } else if has_unsent_attrs && !self.dirty_files.is_ordered(inode.id) {
                let this = Arc::clone(self);
                // If the queue is full, the next tick finds the file.
                self.cleaners.try_submit(move || {
                    if let Err(error) = this.attr_sender.publish_attributes(&inode) {
                        tracing::warn!(inode = %inode.id, %error, "failed to save the attributes of a new file");
                    }
                });
            }
        }
    }

    /// Drops the dirty data of a stalled file that is closed and has no name, since its servers may never return.
    fn discard_if_deleted(&self, inode: &Inode) {
        let is_stalled = inode.lock().file.is_stalled();
        if !is_stalled || self.inodes.opens().is_open(inode.id) {
            return;
        }
        // The cache may show a queued removal that the masters will reject, so only their reply proves that the file
        // has no name.
        let is_named = self.inodes.cached_attr(inode.id).is_some_and(|(attr, _)| attr.nlink > 0);
        let fetch =
            || interrupt::within(self.masters.timers().grant_try(), || self.attrs.fetch_attr(inode.id));
        if is_named || !fetch().is_ok_and(|attr| attr.nlink == 0) {
            return;
        }
        // The file may have been opened during the request. The guard keeps opens out until the data is dropped.
        let opens = self.inodes.opens();
        if !opens.is_open(inode.id) {
            discard::all(&mut inode.lock().file);
            tracing::warn!(inode = %inode.id, "dropped the stalled writes of a deleted file");
        }
    }
}
