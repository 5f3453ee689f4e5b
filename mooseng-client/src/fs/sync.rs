//! Makes accepted changes durable: all of them, as `syncfs(2)` does, a directory's names, or a file that is about to
//! replace another.

use std::sync::Arc;

use mooseng_types::{FileName, FsError, InodeId};

use super::Client;
use crate::types::RenameMode;
use crate::{Result, lock};

impl Client {
    /// Flushes and syncs all files and names. Every file is tried. Fails once if accepted data was lost without a
    /// program being notified.
    pub fn sync_all(self: &Arc<Self>) -> Result<()> {
        // An interrupted call must not consume the error report.
        self.save_all().and_then(|()| self.report_losses())
    }

    /// Like [`Client::sync_all`], but leaves earlier losses for a program to receive.
    pub(super) fn save_all(self: &Arc<Self>) -> Result<()> {
        // Queued contents go in batches. The loop would take a write lease for each.
        let mut outcome = self.flush_contents(None).and_then(|()| self.masters.flush_ops());
        for inode in self.loaded_inodes() {
            // A flush of a saved file would wait for the release of its leases, and so for a leader.
            let core = inode.enter(self);
            let is_saved = !core.file.owes_flush(true) && core.attrs.is_sent();
            drop(core);
            if !is_saved {
                outcome = outcome.and(self.flush_and_commit(&inode, true));
            }
        }
        outcome.and_then(|()| self.save_access_times())
    }

    /// Saves the fenced data that waits for a write-back thread.
    pub(super) fn save_rescued(self: &Arc<Self>) {
        while let Some(rescue) = self.write_back.take_rescue() {
            crate::interrupt::masked(|| self.save_to_lost_and_found(&rescue));
        }
    }

    /// Saves fenced data, and fails if there are losses that have not been reported yet.
    pub(crate) fn report_losses(self: &Arc<Self>) -> Result<()> {
        self.save_rescued();
        let loaded = self
            .loaded_inodes()
            .into_iter()
            .filter_map(|inode| inode.enter(self).file.take_unreported_loss());
        let loss = loaded.last().or(lock(&self.kept_losses).take_unreported());
        self.masters.op_queue().check_rejections(None).and(loss.map_or(Ok(()), Err))
    }

    /// Implements `fsync(2)` on a directory: every change of names before the call is durable. Fails once if the
    /// masters rejected a delegated operation in this directory.
    pub fn sync_directory(&self, directory: InodeId) -> Result<()> {
        let directory = self.rooted(directory);
        self.masters.flush_ops()?;
        self.masters.op_queue().check_rejections(Some(directory))
    }

    /// Before a rename destroys the file at `to`, waits until the file at `from` is durable, and fails if it has lost
    /// data.
    pub(super) fn secure_replacement(
        self: &Arc<Self>,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        mode: RenameMode,
    ) -> Result<()> {
        match mode {
            _ if self.has_no_inodes() => Ok(()),
            RenameMode::NoReplace => Ok(()),
            RenameMode::Replace => self.secure(from, to),
            RenameMode::Exchange => self.secure(from, to).and_then(|()| self.secure(to, from)),
        }
    }

    fn secure(self: &Arc<Self>, from: (InodeId, &FileName), to: (InodeId, &FileName)) -> Result<()> {
        let Some(moved) = self.resolve(from)? else { return Ok(()) };
        let loaded = self.loaded_inode(moved);
        let damage = || match &loaded {
            Some(inode) => inode.enter(self).file.damage(),
            None => lock(&self.kept_losses).damage(moved),
        };
        let dirty = loaded.as_ref().filter(|inode| !inode.enter(self).file.is_durable());
        if (dirty.is_none() && damage().is_none()) || self.resolve(to)?.is_none() {
            return Ok(());
        }
        if let Some(inode) = dirty {
            self.flush_and_commit(inode, true)?;
        }
        damage().map_or(Ok(()), |error| {
            tracing::error!(inode = %moved, %error, "refusing to replace a file with one that has lost data");
            Err(error)
        })
    }

    fn resolve(&self, (directory, name): (InodeId, &FileName)) -> Result<Option<InodeId>> {
        match self.lookup_current(directory, name) {
            Ok((attr, _)) => Ok(Some(attr.inode)),
            Err(error) if error.is(FsError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
