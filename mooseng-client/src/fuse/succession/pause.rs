//! Prepares the mount's process for an upgrade: saves everything and holds all changes, so that its end loses nothing.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use fuser::FileHandle;
use mooseng_env::Threads;

use crate::common::interrupt;
use crate::common::ledger::{Record, Risks};
use crate::fuse::{Phase, Router, Scope};
use crate::library::operations::Client;
use crate::runtime::parallel;

/// How long each cell's leader may take to answer.
const CONTACT_MAX: Duration = Duration::from_secs(10);
/// How long saving may take while programs go on.
const SAVE_MAX: Duration = Duration::from_secs(30);
/// How long saving the rest may take while they wait.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long each attempt to close the gate waits for the changes in progress, in milliseconds. Such a change may need a
/// page that a request held at the gate has locked, so the gate opens between attempts.
const DRAINS_MS: [u64; 4] = [400, 800, 1600, 5000];
const BETWEEN_DRAINS: Duration = Duration::from_millis(100);
const BETWEEN_SAVES: Duration = Duration::from_millis(2);

/// Saves repeatedly until no write lease or dirty data is left, because one pass skips the leases that another thread
/// is requesting or releasing. `Interrupted` means that `PAUSE_MAX` has passed.
fn save_rest(client: &Arc<Client>) -> crate::Result<()> {
    let deadline = client.clock.monotonic() + PAUSE_MAX;
    while client.clock.monotonic() < deadline {
        client.syncer.save_for_successor()?;
        if !client
            .inodes
            .all()
            .iter()
            .any(|inode| inode.lock().file.risks().has_any(Risks::LEASED | Risks::DIRTY))
        {
            return Ok(());
        }
        client.clock.sleep(BETWEEN_SAVES);
    }
    Err(crate::ClientError::Interrupted)
}

impl Router {
    /// Saves everything and stops all changes. The process must then end; after an error it serves as before.
    pub(crate) fn pause(self: &Arc<Self>) -> Result<()> {
        self.succession
            .await_restored(None, CONTACT_MAX)
            .map_err(|_| anyhow!("a cell has not answered since the last restart; see `mooseng health`"))?;
        // This only checks that each cell's leader answers.
        self.in_all_cells(CONTACT_MAX, |client| {
            interrupt::within(CONTACT_MAX, || client.statfs().map(drop))
        })?;
        self.in_all_cells(SAVE_MAX, |client| {
            client.syncer.save_for_successor()?;
            // The successor then finds little in the kernel that other clients may have changed.
            client.meta_cache.enter().new_epoch();
            client.meta_cache.await_pass(client.meta_cache.pass_needed(), CONTACT_MAX);
            Ok(())
        })?;
        self.save_behind_gate().inspect_err(|_| self.succession.gate.open())?;
        self.record_errors();
        self.record_errors_of_handles();
        self.succession.ledger.drop_inherited(|record| matches!(record, Record::Begun(_)));
        for client in &self.namespace.clients() {
            client.locks.freeze();
        }
        Ok(())
    }

    /// Closes the gate, and saves what programs have written since the first save.
    fn save_behind_gate(&self) -> Result<()> {
        let drain = |limit_ms| {
            self.succession.gate.open();
            self.namespace.clock().sleep(BETWEEN_DRAINS);
            self.succession.gate.close(Duration::from_millis(limit_ms))
        };
        ensure!(DRAINS_MS.into_iter().any(drain), "calls are waiting for the servers; see `mooseng health`");
        self.in_all_cells(PAUSE_MAX, save_rest)?;
        ensure!(self.calls.phase() == Phase::Serving, "the mount is stopping");
        Ok(())
    }

    /// Runs `work` on other threads, because not every wait for a server can be interrupted.
    fn in_all_cells(&self, limit: Duration, work: fn(&Arc<Client>) -> crate::Result<()>) -> Result<()> {
        let clients = self.namespace.clients();
        let (sender, receiver) = sync_channel(1);
        Threads::default()
            .spawn("hand-over", move || drop(sender.send(parallel::try_for_each(&clients, work))))?;
        match receiver.recv_timeout(limit) {
            Ok(Err(crate::ClientError::Interrupted)) | Err(_) => {
                Err(anyhow!("the servers did not answer in time; see `mooseng health`"))
            }
            Ok(done) => done.context("save the written data"),
        }
    }

    /// Rewrites each handle's record in the ledger with its present fence and errors.
    fn record_errors_of_handles(&self) {
        for (handle, slot) in self.succession.handles.lock().values_mut() {
            let Some(fs) = self.cells.get(handle.inode.cell()) else { continue };
            let Ok(file) = fs.files.get_unchecked(FileHandle(handle.number)) else { continue };
            handle.is_fenced = file.check_fence().is_err();
            handle.has_error =
                file.has_error() || self.unreported.peek(Scope::Handle(handle.number)).is_err();
            handle.expects_rollback = self.succession.failed_writes.contains(FileHandle(handle.number));
            *slot = self.succession.ledger.keep(Record::Handle(*handle));
        }
    }
}
