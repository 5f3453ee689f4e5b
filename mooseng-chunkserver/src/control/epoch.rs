//! Tracks the epoch of the master group that this server obeys. The epoch persists across restarts: masters excluded by
//! a forced recovery may elect a leader again, and would delete chunks that the current group needs.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mooseng_env::Disk;
use mooseng_protocol::status::CallError;
use parking_lot::Mutex;

use crate::error::StartError;
use crate::identity::EPOCH_FILE;

/// The highest epoch seen, stored in [`EPOCH_FILE`] as decimal digits and a line feed.
#[derive(Debug)]
pub(crate) struct Epoch {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    highest: u64,
    /// The epoch in the file; lags while the file cannot be written.
    stored: u64,
}

impl Epoch {
    /// Loads the epoch from `data`; 0 if none was stored.
    pub(crate) fn load(disk: Arc<dyn Disk>, data: &Path) -> Result<Self, StartError> {
        let path = data.join(EPOCH_FILE);
        let damaged = || {
            let shown = path.display();
            StartError::named(format!(
                "{shown} is damaged: write the epoch into it that `mooseng cluster status` shows"
            ))
        };
        let highest = match disk.read_whole(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
            Err(error) => return Err(StartError::named(format!("{}: {error}", path.display()))),
            Ok(bytes) => {
                let digits = std::str::from_utf8(&bytes).ok().map(str::trim_end);
                digits.and_then(|digits| digits.parse().ok()).ok_or_else(damaged)?
            }
        };
        Ok(Self { disk, path, state: Mutex::new(State { highest, stored: highest }) })
    }

    pub(crate) fn highest(&self) -> u64 {
        self.state.lock().highest
    }

    /// Records a master's epoch. A lower epoch than the highest seen is rejected, because that master was excluded by a
    /// forced recovery. 0 means that the master is in no group yet. A failure to store the epoch does not reject the
    /// master, whose deletions may free space on a full disk; the write is retried at every heartbeat.
    pub(crate) fn observe(&self, epoch: u64) -> Result<(), CallError> {
        let mut state = self.state.lock();
        if epoch != 0 && epoch < state.highest {
            let message = "the master was excluded from its group by a forced recovery".to_owned();
            return Err(CallError::Rejected { message });
        }
        let is_new = epoch > state.highest;
        state.highest = state.highest.max(epoch);
        if state.stored < state.highest {
            match self.disk.write_whole(&self.path, format!("{}\n", state.highest).as_bytes()) {
                Ok(()) => state.stored = state.highest,
                Err(error) if is_new => {
                    let path = self.path.display();
                    tracing::warn!(%path, %error, "failed to store the masters' epoch; retrying, but a restart before then loses it");
                }
                // A failed retry is not logged, because it would be at every heartbeat.
                Err(_) => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mooseng_env::MemoryDisk;

    use super::*;

    #[test]
    fn stale_epoch_is_rejected_after_restart() {
        let disk = MemoryDisk::new(1 << 20);
        let data = Path::new("/data");
        disk.create_dir_all(data).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        let load = || Epoch::load(Arc::new(disk.clone()), data).unwrap();
        let epoch = load();
        for state in [0, 1, 1, 3, 0] {
            epoch.observe(state).unwrap();
        }
        disk.power_cut(|| false);
        let epoch = load();
        assert_eq!(epoch.highest(), 3);
        assert!(matches!(epoch.observe(2), Err(CallError::Rejected { .. })));
    }

    #[test]
    fn full_disk_defers_epoch_write() {
        let disk = MemoryDisk::new(1 << 20);
        disk.create_dir_all(Path::new("/data")).unwrap();
        let load = || Epoch::load(Arc::new(disk.clone()), Path::new("/data")).unwrap();
        let epoch = load();
        disk.set_capacity(0);
        epoch.observe(4).unwrap();
        assert!(matches!(epoch.observe(3), Err(CallError::Rejected { .. })));
        assert_eq!(load().highest(), 0);
        disk.set_capacity(1 << 20);
        epoch.observe(4).unwrap();
        assert_eq!(load().highest(), 4);
    }

    #[test]
    fn damaged_epoch_file_error_names_path() {
        let disk = MemoryDisk::new(1 << 20);
        disk.create_dir_all(Path::new("/data")).unwrap();
        disk.write_whole(Path::new("/data/masters-epoch"), b"three\n").unwrap();
        let error = Epoch::load(Arc::new(disk), Path::new("/data")).unwrap_err().to_string();
        assert!(error.contains("/data/masters-epoch is damaged"), "{error}");
    }
}
