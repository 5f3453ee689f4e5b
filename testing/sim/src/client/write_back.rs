//! Write-back of new files that were closed before their content reached the masters.

use std::time::Duration;

use mooseng_client::file::{ErrorCursor, Flush, Syscall};
use mooseng_client::writeback::Goal;
use mooseng_client::writeback::reservations::ReserveRequest;
use mooseng_protocol::pb;
use mooseng_types::{FsError, InodeId};

use super::contents::Content;
use super::process::{Process, Result};
use crate::bug::Bug;

/// Polling interval for due work.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A write-back under a write lease that takes longer has stalled, and later changes proceed without it.
const STALL_AFTER: Duration = Duration::from_secs(3);
/// Read leases of a client that was silent for longer may have ended.
const SILENCE: Duration = Duration::from_millis(1500);

/// The start of a client's continuous contact with the masters, and its latest contact.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contact {
    since: Duration,
    last: Duration,
}

impl Contact {
    /// Records the reply to a resume sent at `sent`.
    pub(super) fn resumed(&mut self, sent: Duration) {
        if sent.saturating_sub(self.last) > SILENCE {
            self.since = sent;
        }
        self.last = sent;
    }

    /// How long it has been since the last resume that was answered.
    pub(super) fn silence(&self, now: Duration) -> Duration {
        now.saturating_sub(self.last)
    }

    pub(super) fn lasts_since(&self, time: Duration, now: Duration) -> bool {
        self.since < time && now.saturating_sub(self.last) <= SILENCE
    }
}

/// A closed file awaiting write-back.
#[derive(Clone, Debug)]
pub(super) struct DirtyFile {
    pub(super) closed: Duration,
    pub(super) errors: ErrorCursor,
}

/// Background work that may wait for servers. Jobs run concurrently.
#[derive(Debug)]
pub(super) enum Job {
    /// Stores contents in reserved chunks.
    Store(Vec<Content>),
    /// Flushes a closed file under a write lease.
    Flush {
        inode: InodeId,
        /// Whether its content has a place among the delegated operations.
        is_ordered: bool,
    },
    /// Reserves chunk ids.
    Reserve(ReserveRequest),
    /// Requests the delegation of a file.
    Delegate(InodeId),
    /// Sends the commit that an `fdatasync` has deferred.
    Commit(InodeId),
}

impl Process {
    /// Whether the masters must accept all its delegated operations: it has never lost contact, or a file's content.
    pub(super) fn is_undisturbed(&self) -> bool {
        let memory = self.memory();
        memory.contact.lasts_since(Duration::ZERO, self.port.now()) && !memory.has_lost_content
    }

    /// Records what the reply to a session request says about the cluster's format version.
    pub(super) fn learn_packing(&self, is_supported: bool) {
        let mut memory = self.memory();
        if is_supported {
            let delay = memory.close_delay;
            memory.delegated_ops.order_contents(delay);
        }
    }

    /// Defers the write-back of a new file that is being closed, as the production client does.
    pub(super) fn defer_write_back(&self, inode: InodeId) -> bool {
        let now = self.port.now();
        let bytes = self.with(inode, |file| file.deferrable_bytes().filter(|_| !file.is_clean()));
        let Some(bytes) = bytes.filter(|_| self.memory().cache.is_delegated(inode, now)) else {
            return false;
        };
        let is_ordered = self.memory().delegated_ops.orders_contents();
        let is_held = match is_ordered {
            true => self.memory().held.hold_ordered(inode, bytes, now),
            false => self.memory().held.hold_sized(inode, bytes, now),
        };
        if is_held {
            self.with(inode, |file| file.fence());
        }
        if is_held && is_ordered {
            self.memory().delegated_ops.closed(inode, bytes, now);
        }
        is_held
    }

    /// Whether a queued rename or removal follows the contents of all closed files without a flush.
    pub(super) fn are_closed_ordered(&self) -> bool {
        let memory = self.memory();
        memory.delegated_ops.orders_contents() && !memory.held.has_unordered()
    }

    /// Waits until the masters have the content of all closed files but `except`, unless chunkservers do not reply.
    pub(super) async fn flush_closed(&self, except: Option<InodeId>) -> Result<()> {
        while self.memory().held.has_unordered() {
            self.memory().held.expedite(|_| true);
            self.port.sleep(POLL_INTERVAL).await;
        }
        if !self.memory().delegated_ops.has_contents() {
            return Ok(());
        }
        let goal = self.memory().delegated_ops.closed_goal(except);
        self.reach(goal).await
    }

    /// Whether a queued rename may replace another file with this one. Waits until the chunkservers have its content.
    pub(super) async fn secure_content(&self, inode: InodeId) -> Result<bool> {
        self.reach(Goal::Stored(inode)).await?;
        let is_queued = self.memory().delegated_ops.is_queued(inode);
        let is_secured = self.memory().delegated_ops.has_secured(inode);
        Ok(self.with(inode, |file| file.may_replace_another(is_queued, is_secured)))
    }

    /// Makes a file durable before a rename replaces another with it. Fails if it has lost data.
    pub(super) async fn secure_replacement(&self, inode: InodeId) -> Result<()> {
        if !self.with(inode, |file| file.is_durable()) {
            self.run(inode, self.with(inode, |file| Flush::new(file, true, self.port.now()))).await?;
        }
        if self.with(inode, |file| file.damage()).is_some() {
            self.memory().has_lost_content = true;
            self.oracle.borrow_mut().documents.lost(inode);
            return Err(FsError::Io.into());
        }
        self.oracle.borrow_mut().unsynced.remove(&inode);
        Ok(())
    }

    /// Acknowledges an invalidation once these files are committed and written back.
    pub(super) fn ack_after_write_back(
        &self,
        master: u64,
        inodes: &[u64],
        request: pb::AcknowledgeForgetRequest,
    ) {
        if self.bug == Some(Bug::AckBeforeWriteBack) {
            return self.port.send_to_master(master, &request);
        }
        let inodes: Vec<_> = inodes.iter().map(|raw| InodeId::from_raw(*raw)).collect();
        self.memory().commits.queue_ack(&inodes, (inodes.clone(), master, request), self.port.now());
        self.send_ready_acks();
    }

    /// Passes acknowledgements from the deferred commits to the closed files, and on to the delegated operations.
    fn send_ready_acks(&self) {
        let confirmed = {
            let memory = &mut *self.memory();
            for (inodes, master, request) in memory.commits.take_ready_acks(self.port.now()) {
                let number = (request.read_epoch, request.number);
                memory.held.queue_ack(number, inodes.iter().copied(), (master, request));
                memory.delegated_ops.expedite(|inode| inodes.contains(&inode));
            }
            memory.held.take_ready_acks()
        };
        confirmed.into_iter().for_each(|(master, request)| self.ack_after_flush(master, request));
        self.send_flushed_acks();
    }

    /// Returns the inodes that an acknowledgement has not waited for, because their write-back waits for chunkservers.
    pub(super) fn still_delegated(&self) -> Vec<u64> {
        let memory = self.memory();
        match memory.delegated_ops.orders_contents() {
            true => memory.held.iter().chain(memory.delegated_ops.directories()).map(InodeId::raw).collect(),
            false => memory.held.stalled().map(InodeId::raw).collect(),
        }
    }

    /// Returns the files awaiting write-back, for a new leader.
    pub(super) fn dirty_files(&self) -> Vec<u64> {
        if self.bug == Some(Bug::HideDirtyFiles) {
            return Vec::new();
        }
        self.memory().held.iter().map(|inode| inode.raw()).collect()
    }

    /// Starts the jobs that are due and runs them, indefinitely.
    pub(super) async fn run_jobs(self) {
        let mut running = Vec::new();
        loop {
            self.maintain_reservations();
            {
                let (memory, now) = (&mut *self.memory(), self.port.now());
                let unordered = memory.held.take(now).into_iter();
                memory.jobs.extend(unordered.map(|inode| Job::Flush { inode, is_ordered: false }));
                memory.jobs.extend(memory.commits.take_due(now).into_iter().map(Job::Commit));
                match memory.delegated_ops.stop_awaiting_blocked(now) {
                    true => memory.held.stop_awaiting_ordered(now),
                    false => memory.held.stop_awaiting_stalled(now),
                }
                running.extend(memory.jobs.drain(..).map(|job| Box::pin(self.run_job(job))));
            }
            self.send_ready_acks();
            self.port.first_of(&mut running, Some(POLL_INTERVAL)).await;
        }
    }

    async fn run_job(&self, job: Job) {
        match job {
            Job::Store(contents) => self.store_contents(contents).await,
            Job::Flush { inode, is_ordered } => self.flush_under_lease(inode, is_ordered).await,
            Job::Reserve(request) => self.reserve_chunks(request).await,
            Job::Delegate(inode) => self.request_file_delegation(inode).await,
            Job::Commit(inode) => self.send_deferred_commit(inode).await,
        }
    }

    /// Writes back a closed file. An ordered content is synced, because a queued rename may replace another file with it.
    async fn flush_under_lease(&self, inode: InodeId, is_ordered: bool) {
        let is_running = is_ordered && self.memory().held.is_stalled(inode);
        if is_running {
            // The first flush goes on until it ends.
            return self.memory().delegated_ops.stalled(inode);
        }
        self.oracle.borrow_mut().fallbacks += u64::from(is_ordered);
        let flush = async {
            loop {
                let flush = self.with(inode, |file| Flush::new(file, is_ordered, self.port.now()));
                if self.run(inode, flush).await.is_ok() || self.with(inode, |file| file.is_durable()) {
                    return;
                }
                self.port.sleep(super::RETRY).await;
            }
        };
        let mut flush = vec![Box::pin(flush)];
        if self.port.first_of(&mut flush, Some(STALL_AFTER)).await.is_none() {
            self.memory().delegated_ops.stalled(inode);
            self.memory().held.stall(inode);
            self.port.first_of(&mut flush, None).await;
        }
        self.finish_closed(inode);
    }

    /// Ends the write-back of a closed file, whose content is saved or lost.
    pub(super) fn finish_closed(&self, inode: InodeId) {
        let Some(DirtyFile { closed, mut errors }) = self.memory().unsaved.remove(&inode) else { return };
        let (is_lost, is_durable) = self.with(inode, |file| {
            (
                file.damage().is_some() | file.report_error(&mut errors, Syscall::Close).is_err(),
                file.is_durable(),
            )
        });
        let now = self.port.now();
        {
            let (mut memory, mut oracle) = (self.memory(), self.oracle.borrow_mut());
            memory.held.saved(inode);
            if is_lost {
                memory.has_lost_content = true;
                memory.held.lost(now);
                memory.delegated_ops.lost(inode, now);
                oracle.small_files.lost(inode);
                oracle.documents.lost(inode);
            } else {
                memory.delegated_ops.saved(inode, now);
                if is_durable {
                    oracle.unsynced.remove(&inode);
                }
                if let Some(seen) = oracle.small_files.saved(inode, memory.contact.lasts_since(closed, now)) {
                    oracle.report_violation(format!(
                        "content_is_current: {inode} was closed, but a reader got: {seen}"
                    ));
                }
            }
        }
        self.send_ready_acks();
    }
}
