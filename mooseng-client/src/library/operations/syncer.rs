//! Makes all accepted changes durable: for `syncfs(2)`, and before a switch of the primary.
//!
//! *Fenced data* is dirty data that may no longer be written to its file, for example after a conflict with another
//! client. It is saved in `lost+found` (`rescue.rs`).

mod rescue;

use std::sync::Arc;

use mooseng_env::Clock;

use super::access_times::AccessTimeWriter;
use super::admission::Admission;
use super::base::Base;
use super::closed_files::ClosedFiles;
use super::executor::{Durability, Executor};
use super::handles::Handles;
use super::inode_table::InodeTable;
use super::writer::Writer;
use crate::Result;
use crate::runtime::flusher::WriteBackQueue;
use crate::runtime::master::MasterClient;
use crate::runtime::parallel;
use crate::runtime::write_gate::Flushed;

/// Saves everything that the client has accepted, and reports what it has lost.
#[derive(Debug)]
pub(crate) struct Syncer {
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    write_back: Arc<WriteBackQueue>,
    admission: Arc<Admission>,
    inodes: Arc<InodeTable>,
    access_times: Arc<AccessTimeWriter>,
    executor: Arc<Executor>,
    closed_files: Arc<ClosedFiles>,
    writer: Arc<Writer>,
    handles: Arc<Handles>,
}

impl Syncer {
    pub(super) fn new(
        base: &Base<'_>,
        access_times: &Arc<AccessTimeWriter>,
        executor: &Arc<Executor>,
        closed_files: &Arc<ClosedFiles>,
        writer: &Arc<Writer>,
        handles: &Arc<Handles>,
    ) -> Arc<Self> {
        Arc::new(Self {
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            write_back: Arc::clone(&base.services.queues.write_back),
            admission: Arc::clone(&base.admission),
            inodes: Arc::clone(&base.inodes),
            access_times: Arc::clone(access_times),
            executor: Arc::clone(executor),
            closed_files: Arc::clone(closed_files),
            writer: Arc::clone(writer),
            handles: Arc::clone(handles),
        })
    }

    /// Implements [`Client::sync_all`](crate::Client::sync_all).
    pub(crate) fn sync_all(&self) -> Result<()> {
        // An interrupted call must not consume the error report.
        self.save_all().and_then(|()| self.report_losses())
    }

    /// Like [`Client::sync_all`](crate::Client::sync_all), but leaves earlier losses for a program to receive.
    fn save_all(&self) -> Result<()> {
        // Queued contents go in batches. The loop would take a write lease for each.
        let mut outcome = self.closed_files.flush_contents(None).and_then(|()| self.masters.flush_ops());
        for inode in self.inodes.all() {
            // A flush of a saved file would wait for the release of its leases, and so for a leader.
            let core = inode.lock();
            let is_saved = !core.file.owes_flush(true) && core.attrs.is_sent();
            drop(core);
            if !is_saved {
                let flushed = self.executor.flush_and_commit(&inode, Durability::Synced);
                if outcome.is_ok() {
                    outcome = flushed;
                }
            }
        }
        outcome.and_then(|()| self.access_times.save())
    }

    /// Saves everything and releases the write leases, so that the process can end at no cost.
    pub(crate) fn save_for_successor(&self) -> Result<()> {
        self.closed_files.flush_contents(None)?;
        self.masters.flush_ops()?;
        let mut unsaved = self.inodes.all();
        unsaved.retain(|inode| !inode.lock().is_evictable());
        parallel::try_for_each(&unsaved, |inode| {
            self.executor.flush_and_commit(inode, Durability::Synced)?;
            self.executor.release_leases(inode)
        })?;
        self.save_rescued();
        self.save_all()
    }

    /// Saves the fenced data that waits for a write-back thread.
    fn save_rescued(&self) {
        while let Some(rescue) = self.write_back.take_rescue() {
            crate::common::interrupt::masked(|| self.save_to_lost_and_found(&rescue));
        }
    }

    /// Saves fenced data, and fails if there are losses that have not been reported yet.
    pub(crate) fn report_losses(&self) -> Result<()> {
        self.save_rescued();
        // Every loss is taken, so that one call reports them all, although it returns only one.
        let loaded =
            self.inodes.all().into_iter().filter_map(|inode| inode.lock().file.take_unreported_loss());
        let loss = loaded.last().or(self.inodes.kept_losses().take_unreported());
        self.masters.op_queue().check_rejections(None)?;
        loss.map_or(Ok(()), Err)
    }

    /// Saves everything before the cell becomes a mirror, and leaves the outcome with the gate, to be reported to the
    /// masters. `write_back_pages` runs while changes are still admitted, because a held write may have locked a page
    /// that the write-back needs.
    pub(crate) fn flush_for_switch(&self, attempt: u64, write_back_pages: impl FnOnce()) {
        let gate = &self.masters.cell().gate;
        tracing::info!(
            cell = self.masters.cell().id.raw(),
            "the cell is about to stop accepting changes; flushing and holding changes"
        );
        write_back_pages();
        // While `alone` lives, only this thread may make changes. Without it the attempt or the wait has ended.
        let Ok(Some(alone)) = gate.drain(attempt) else { return gate.end_flush(None) };
        let saved = self.save_all().inspect_err(|error| {
            tracing::error!(cell = self.masters.cell().id.raw(), %error, "failed to flush before the switch");
        });
        self.save_rescued();
        drop(alone);
        gate.end_flush(Some(Flushed { attempt, error: saved.err().map(|error| error.to_string()) }));
    }
}
