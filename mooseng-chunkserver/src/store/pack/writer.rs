//! The state that all changes of a disk's containers share, and the writes and syncs that those changes are made of.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use mooseng_env::DiskFile;

use super::format::{HEAD_SIZE, Name};

/// The container that takes new records.
#[derive(Clone, Debug)]
pub(super) struct ActiveContainer {
    pub(super) name: Name,
    pub(super) file: Arc<dyn DiskFile>,
    /// The length of the file.
    pub(super) end: u64,
    /// The number of its records.
    pub(super) slots: u16,
}

#[derive(Default, Debug)]
pub(super) struct Writer {
    pub(super) active: Option<ActiveContainer>,
    /// The highest container number so far.
    pub(super) last_number: u32,
    /// Whether the directory's own name is known to be durable.
    pub(super) has_directory: bool,
    /// Containers with deletions that are not durable yet.
    pub(super) unsaved: BTreeSet<u32>,
    /// Why no further change is allowed; `None` while the writer runs.
    stopped: Option<String>,
}

impl Writer {
    pub(super) fn stop(&mut self, why: String) {
        self.active = None;
        self.stopped.get_or_insert(why);
    }

    pub(super) fn check_running(&self) -> io::Result<()> {
        match self.stopped.as_ref() {
            Some(why) => Err(io::Error::other(why.clone())),
            None => Ok(()),
        }
    }

    pub(super) fn is_active(&self, number: u32) -> bool {
        self.active.as_ref().is_some_and(|active| active.name.number == number)
    }

    /// Passes on the result of a sync. A failure stops all changes, because the next sync may falsely succeed.
    pub(super) fn synced(&mut self, result: io::Result<()>) -> io::Result<()> {
        let Err(error) = result else { return Ok(()) };
        // The sync of a directory has to open it first. Without a free descriptor, no sync has started, so the writer
        // can go on.
        if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) {
            return Err(error);
        }
        self.stop(format!("a container could not be synced: {error}"));
        self.check_running()
    }

    /// Writes at the `end` of a container and returns its new length. A failed write is durably undone, so that none
    /// of its entries can appear among later records.
    pub(super) fn extend(&mut self, file: &dyn DiskFile, end: u64, parts: &[&[u8]]) -> io::Result<u64> {
        if let Err(error) = file.write_vectored_at(parts, end) {
            self.synced(file.set_len(end).and_then(|()| file.sync_data()))?;
            return Err(error);
        }
        Ok(end + parts.iter().map(|part| part.len() as u64).sum::<u64>())
    }

    /// Like [`Self::extend`], for entries that recovery can do without. Returns `end` if the disk is full.
    pub(super) fn extend_if_space(
        &mut self,
        file: &dyn DiskFile,
        end: u64,
        parts: &[&[u8]],
    ) -> io::Result<u64> {
        match self.extend(file, end, parts) {
            Err(error) if is_full(&error) => Ok(end),
            other => other,
        }
    }

    /// Durably overwrites a container's head, which holds its deletion bitmap and is stored twice. The second head is
    /// written only after the first is synced, so two equal heads prove at startup that the first is durable.
    pub(super) fn write_head(&mut self, file: &dyn DiskFile, head: &[u8]) -> io::Result<()> {
        file.write_all_at(head, 0)?;
        self.synced(file.sync_data())?;
        file.write_all_at(head, HEAD_SIZE as u64)
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
