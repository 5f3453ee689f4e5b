//! Corrects the kernel where its direct I/O relies on a length that another mount has outdated (docs/design/reading.md).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fuser::{FileHandle, FopenFlags, OpenAccMode, OpenFlags};
use mooseng_types::Attributes;
use parking_lot::Mutex;

use super::invalidate::Reception;
use super::{FuseFs, caller};
use crate::{ClientError, OpenFile, Result, interrupt};

/// How often the lengths of the followed files are raised.
const FOLLOW_EVERY: Duration = Duration::from_secs(1);
/// After this long without a reply from the masters, the cached length serves.
const LENGTH_WAIT: Duration = Duration::from_secs(1);

/// The readable handles that bypass the page cache. The kernel ends their asynchronous reads at its own length, and never
/// refreshes it for them.
#[derive(Debug, Default)]
pub(super) struct Followers {
    handles: Mutex<HashSet<FileHandle>>,
    due: Mutex<Duration>,
    is_running: AtomicBool,
}

impl Followers {
    pub(super) fn open(&self, handle: FileHandle, flags: OpenFlags, how: FopenFlags) {
        if how.contains(FopenFlags::FOPEN_DIRECT_IO) && flags.acc_mode() != OpenAccMode::O_WRONLY {
            self.handles.lock().insert(handle);
        }
    }

    pub(super) fn close(&self, handle: FileHandle) {
        self.handles.lock().remove(&handle);
    }

    /// Returns the handles if a round is due. The caller must then end it.
    fn begin_round(&self, now: Duration) -> Option<Vec<FileHandle>> {
        let (handles, mut due) = (self.handles.lock(), self.due.lock());
        if handles.is_empty() || now < *due || self.is_running.swap(true, Ordering::AcqRel) {
            return None;
        }
        *due = now + FOLLOW_EVERY;
        Some(handles.iter().copied().collect())
    }

    fn end_round(&self) {
        self.is_running.store(false, Ordering::Release);
    }
}

/// Counts each handle's direct writes that have arrived and not succeeded. Many places can fail a request, and only one
/// confirms it.
#[derive(Debug, Default)]
pub(super) struct DirectWrites(Mutex<HashMap<FileHandle, u64>>);

impl DirectWrites {
    pub(super) fn begin(&self, handle: FileHandle) {
        *self.0.lock().entry(handle).or_default() += 1;
    }

    pub(super) fn confirm(&self, handle: FileHandle) {
        self.0.lock().entry(handle).and_modify(|count| *count = count.saturating_sub(1));
    }

    pub(super) fn are_confirmed(&self, handle: FileHandle) -> bool {
        self.0.lock().get(&handle).is_none_or(|count| *count == 0)
    }

    /// Forgets a handle's writes, and returns whether one of them may have failed.
    pub(super) fn take_unconfirmed(&self, handle: FileHandle) -> bool {
        self.0.lock().remove(&handle).is_some_and(|count| count > 0)
    }
}

impl FuseFs {
    /// Starts raising the lengths of the followed files, if that is due. An unchanged file costs no request.
    pub(super) fn follow_lengths(self: &Arc<Self>) {
        if self.features.writes_back {
            return;
        }
        let Some(handles) = self.followers.begin_round(self.now()) else { return };
        let fs = Arc::clone(self);
        let round = move || {
            let files = handles.into_iter().filter_map(|handle| fs.files.get(handle).ok());
            for attr in files.filter_map(|file| fs.recent_attr(&file).ok()) {
                fs.prepare_length(&attr, Reception::NeedsLength);
            }
            fs.followers.end_round();
        };
        if self.client.masters.failure().threads().spawn("lengths", round).is_err() {
            self.followers.end_round();
        }
    }

    fn recent_attr(&self, file: &OpenFile) -> Result<Attributes> {
        interrupt::within(LENGTH_WAIT, || self.client.attrs.file_attr(file))
    }

    /// Returns the answer to a truncation through this handle if it may be the kernel's rollback of a failed write, which
    /// must not take effect.
    pub(super) fn skip_rollback(
        &self,
        handle: FileHandle,
        file: &OpenFile,
        thread: u32,
    ) -> Option<Result<Attributes>> {
        if self.features.writes_back {
            return None;
        }
        let is_expected = self.succession.direct_writes.take_unconfirmed(handle);
        match caller::is_writing(thread, &*self.client.clock) {
            Some(true) => Some(self.recent_attr(file)),
            // The kernel ignores the error of its rollback, and a program's next attempt takes effect.
            None if is_expected => {
                self.kernel.doubt_length(file.inode());
                Some(Err(ClientError::Interrupted))
            }
            Some(false) | None => None,
        }
    }
}
