//! The thread that measures the metadata disk, so that the loop does not wait for a file system that hangs.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use mooseng_env::disk::FsDisk;
use mooseng_env::{Disk as _, Threads};

/// The interval between measurements.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// The latest measurement. Dropping it stops the thread.
#[derive(Debug)]
pub(super) struct DiskSpace {
    latest: Arc<Mutex<(u64, u64)>>,
    _stop: SyncSender<()>,
}

impl DiskSpace {
    /// Starts measuring the file system of this directory.
    pub(super) fn start(threads: &Threads, directory: PathBuf) -> io::Result<Self> {
        let (stop, stopped) = sync_channel::<()>(0);
        let measure = move || FsDisk.space(&directory).unwrap_or_default();
        let latest = Arc::new(Mutex::new(measure()));
        let shared = Arc::clone(&latest);
        threads.spawn("disk-space", move || {
            while stopped.recv_timeout(MEASURE_EVERY) == Err(RecvTimeoutError::Timeout) {
                let space = measure();
                *shared.lock().unwrap_or_else(PoisonError::into_inner) = space;
            }
        })?;
        Ok(Self { latest, _stop: stop })
    }

    /// Returns the total and free bytes; 0 if they could not be measured.
    pub(super) fn latest(&self) -> (u64, u64) {
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
