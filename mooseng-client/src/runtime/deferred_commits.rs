//! The deferred commits of all files, shared by all threads.

use std::sync::Arc;

use mooseng_env::Clock;
use mooseng_types::InodeId;
use parking_lot::{Mutex, MutexGuard};

use super::Ack;
use crate::pure::writeback::DeferredCommits;

/// The locked table.
pub(crate) struct SharedCommits {
    /// Locked after a file and before the metadata cache.
    commits: Mutex<DeferredCommits<Ack>>,
    /// Held while acknowledgements are passed on, to keep them in order.
    sending_acks: Mutex<()>,
    clock: Arc<dyn Clock>,
}

impl std::fmt::Debug for SharedCommits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedCommits").finish_non_exhaustive()
    }
}

impl SharedCommits {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { commits: Mutex::default(), sending_acks: Mutex::default(), clock })
    }

    pub(crate) fn enter(&self) -> MutexGuard<'_, DeferredCommits<Ack>> {
        self.commits.lock()
    }

    /// Runs `ack` once these files have no deferred commit. Returns whether a commit has become due.
    pub(crate) fn queue_ack(&self, inodes: &[InodeId], ack: Ack) -> bool {
        let is_due = self.enter().queue_ack(inodes, ack, self.clock.monotonic());
        self.send_ready_acks();
        is_due
    }

    /// Passes on the acknowledgements that wait no longer.
    pub(crate) fn send_ready_acks(&self) {
        let _sending = self.sending_acks.lock();
        let ready = self.enter().take_ready_acks(self.clock.monotonic());
        for ack in ready {
            ack();
        }
    }
}
