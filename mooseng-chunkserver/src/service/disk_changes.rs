//! Takes disks into and out of service. Each change holds the disk's `changing` lock, and may block on that disk.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::{Clock, SystemEntropy};
use mooseng_protocol::status::CallError;

use crate::disk_set::DiskSet;
use crate::scrub::scrubber::Scrubbers;
use crate::store::{ChunkDisk, DiskState, Store};

/// How long a change waits for an earlier one, and a removal for the last open file.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// How long the duplicates on an added disk stay in quarantine: as long as surplus copies do by default.
const DUPLICATES_KEPT_S: u64 = 24 * 3600;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The parts of a server that know its disks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskChanges<'a> {
    pub(crate) store: &'a Store,
    pub(crate) scrubbers: &'a Scrubbers,
    pub(crate) disk_set: &'a DiskSet,
    pub(crate) clock: &'a dyn Clock,
}

pub(crate) fn rejection(why: impl ToString) -> CallError {
    CallError::Rejected { message: why.to_string() }
}

impl DiskChanges<'_> {
    /// Gives a disk a state. `force` gives up its copies, or accepts a directory that looks like a bare mount point.
    pub(crate) fn set(self, disk: &Arc<ChunkDisk>, state: DiskState, force: bool) -> Result<(), CallError> {
        let root = disk.root().display();
        let busy =
            || rejection(format!("{root} is still being scanned, or hangs: repeat this command later"));
        let _changing = disk.changing.try_lock_for(WAIT_MAX).ok_or_else(busy)?;
        if state == DiskState::ReadWrite && !disk.failed() && !disk.is_stalled() {
            // The disk may have been swapped since the last probe.
            disk.probe();
        }
        match state {
            DiskState::Removed => self.remove(disk, force)?,
            DiskState::ReadWrite if disk.failed() => {
                self.disk_set.check_mounted(disk.root(), force).map_err(rejection)?;
                self.enable(disk, state)?;
            }
            _ if disk.failed() => {
                let reason =
                    if disk.state() == DiskState::Removed { "removed".into() } else { disk.reason() };
                return Err(rejection(format!(
                    "{root} is out of use ({reason}): it can only be removed or enabled"
                )));
            }
            _ => {
                self.save_state(disk, state)?;
                self.store.set_disk_state(disk, state);
            }
        }
        tracing::info!(disk = %root, ?state, force, "an administrator changed the state of a disk");
        Ok(())
    }

    /// Closes the files of a disk that is out of service, and takes up one that was missing at startup.
    pub(crate) fn check_offline_disk(self, disk: &Arc<ChunkDisk>) {
        let Some(_changing) = disk.changing.try_lock() else { return };
        if !disk.failed() {
            return;
        }
        self.close(disk);
        let Some(state) = self.disk_set.appeared(disk.root()) else { return };
        match self.enable(disk, state) {
            Ok(()) => {
                tracing::info!(disk = %disk.root().display(), "the missing disk has appeared and is in use")
            }
            Err(error) => {
                tracing::error!(%error, "failed to use a disk that has appeared; it waits for `mooseng disk add DIR`")
            }
        }
    }

    fn remove(self, disk: &Arc<ChunkDisk>, force: bool) -> Result<(), CallError> {
        let root = disk.root().display();
        self.store
            .remove_disk(disk, force)
            .map_err(|error| rejection(format!("cannot remove {root}: {error}")))?;
        self.save_state(disk, DiskState::Removed)?;
        let deadline = self.clock.monotonic() + WAIT_MAX;
        loop {
            self.close(disk);
            match self.clock.monotonic() {
                now if !disk.has_open_files(now) => return Ok(()),
                now if now < deadline => self.clock.sleep(POLL_INTERVAL),
                _ => {
                    return Err(rejection(format!(
                        "{root} is removed, but requests still have files open on it: repeat this command"
                    )));
                }
            }
        }
    }

    fn close(self, disk: &Arc<ChunkDisk>) {
        self.store.close_disk(disk);
        if let Some(scrubber) = self.scrubbers.get(self.store.number(disk)) {
            scrubber.close_files();
        }
        self.disk_set.release(disk.root());
    }

    /// Brings the disk that is mounted at this directory now into service. If that fails, a failed disk stays failed.
    fn enable(self, disk: &Arc<ChunkDisk>, state: DiskState) -> Result<(), CallError> {
        let before = disk.state();
        let added =
            self.disk_set.claim(&SystemEntropy, disk.root()).map_err(|error| error.to_string()).and_then(
                |()| {
                    // `add_disk` takes a removed disk, so the store first releases whatever it has of a failed one.
                    self.store.remove_disk(disk, true).map_err(|error| error.to_string())?;
                    let (now_unix_s, _) = self.clock.wall().timespec();
                    self.store
                        .add_disk(disk, state, now_unix_s.unsigned_abs() + DUPLICATES_KEPT_S)
                        .map_err(|error| format!("{}: {error}", disk.root().display()))
                },
            );
        if let Err(reason) = added {
            disk.set_unusable(before, &reason);
            self.close(disk);
            return Err(rejection(reason));
        }
        if let Some(scrubber) = self.scrubbers.get(self.store.number(disk)) {
            scrubber.reload_checkpoint(disk);
        }
        self.save_state(disk, state)
    }

    fn save_state(self, disk: &ChunkDisk, state: DiskState) -> Result<(), CallError> {
        let saved = self.disk_set.save_state(disk.root(), state);
        saved.map_err(|error| {
            rejection(format!("failed to store the state of {}: {error}", disk.root().display()))
        })
    }
}
