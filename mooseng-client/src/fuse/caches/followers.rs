//! Raises the length at which the kernel ends direct reads, when another mount extends a file (docs/design/kernel-cache.md).

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fuser::{FileHandle, FopenFlags, OpenAccMode, OpenFlags};
use parking_lot::Mutex;

use super::state::AttrOutcome;
use crate::OpenFile;
use crate::common::interrupt;
use crate::fuse::FuseFs;

/// How often the lengths of the followed files are raised.
const FOLLOW_EVERY: Duration = Duration::from_secs(1);
/// After this long without a reply from the masters, the cached length serves.
const LENGTH_WAIT: Duration = Duration::from_secs(1);

/// The readable handles that bypass the page cache. The kernel ends their asynchronous reads at its own length, and never
/// refreshes it for them. Their files are therefore *followed*: a periodic *round* raises the kernel's length of each.
#[derive(Debug, Default)]
pub(crate) struct Followers {
    handles: Mutex<HashSet<FileHandle>>,
    due: Mutex<Duration>,
    is_running: AtomicBool,
}

impl Followers {
    pub(crate) fn open(&self, handle: FileHandle, flags: OpenFlags, how: FopenFlags) {
        if how.contains(FopenFlags::FOPEN_DIRECT_IO) && flags.acc_mode() != OpenAccMode::O_WRONLY {
            self.handles.lock().insert(handle);
        }
    }

    /// Follows any handle until it is closed, and makes a round due.
    pub(crate) fn add_now(&self, handle: FileHandle) {
        self.handles.lock().insert(handle);
        *self.due.lock() = Duration::ZERO;
    }

    pub(crate) fn close(&self, handle: FileHandle) {
        self.handles.lock().remove(&handle);
    }

    /// Returns the handles if a round is due. The caller must then end it.
    fn begin_round(&self, now: Duration) -> Option<Vec<FileHandle>> {
        let handles = self.handles.lock();
        let mut due = self.due.lock();
        if handles.is_empty() || now < *due {
            return None;
        }
        let was_running = self.is_running.swap(true, Ordering::AcqRel);
        if was_running {
            return None;
        }
        *due = now + FOLLOW_EVERY;
        Some(handles.iter().copied().collect())
    }

    fn end_round(&self) {
        self.is_running.store(false, Ordering::Release);
    }
}

impl FuseFs {
    /// Starts raising the lengths of the followed files, if that is due. An unchanged file costs no request.
    pub(crate) fn follow_lengths(self: &Arc<Self>) {
        if self.features.writes_back {
            return;
        }
        let Some(handles) = self.followers.begin_round(self.now()) else { return };
        let fs = Arc::clone(self);
        let round = move || {
            let files = handles.into_iter().filter_map(|handle| fs.files.get(handle).ok());
            let recent_attr =
                |file: Arc<OpenFile>| interrupt::within(LENGTH_WAIT, || fs.client.attrs.file_attr(&file));
            // A file whose attributes cannot be fetched in time is left to the next round.
            for attr in files.map(recent_attr).filter_map(Result::ok) {
                fs.coherence().prepare_length(&attr, AttrOutcome::NeedsLength);
            }
            fs.followers.end_round();
        };
        if self.client.masters.failure().threads().spawn("lengths", round).is_err() {
            self.followers.end_round();
        }
    }
}
