//! Fences what this client has buffered under locks that it has lost, and acknowledges their revocation.
//!
//! To *fence* data, queued changes or a handle is to make them fail, so that nothing overwrites the next holder's work.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mooseng_types::InodeId;

use super::LockCaches;
use crate::Result;
use crate::library::operations::locks::IsDeferred;
use crate::pure::locks::{CellRole, Locks};

/// The pause before a failed acknowledgement is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

impl LockCaches {
    /// Enables locks. Returns the body of the thread that handles revocations until the client is closed.
    pub(crate) fn start_locks(self: &Arc<Self>, is_deferred: IsDeferred) -> impl FnOnce() + Send + use<> {
        let weak = Arc::downgrade(self);
        let masters = Arc::clone(&self.masters);
        self.locks.mount.get_or_init(|| (Weak::clone(&weak), is_deferred));
        masters.revocations.serve(true);
        let mut sessions_lost = masters.sessions_lost();
        self.locks.record_session();
        move || {
            while let Some(heard) = masters.revocations.next()
                && let Some(this) = weak.upgrade()
            {
                match this.handle_revocations(&mut sessions_lost) {
                    Ok(()) => {
                        masters.revocations.handled(heard);
                        this.locks.tick();
                    }
                    Err(error) => {
                        tracing::debug!(%error, "failed to acknowledge a revocation of locks; retrying");
                        this.clock.sleep(RETRY_PAUSE);
                    }
                }
            }
        }
    }

    /// Fences the holders of locks if the cell's generation has ended. `role` runs under a mutex, so that an older answer
    /// never follows a newer one.
    pub(crate) fn follow_cell_role(&self, role: impl Fn() -> CellRole) {
        if self.locks.inspect(|locks| locks.cell_role() == Some(role())) {
            return;
        }
        for id in self.locks.update(|state, now| state.locks.follow(role(), now)) {
            tracing::warn!(inode = %id, "another cell has taken over; programs that had locked this file must close it");
            let Some(inode) = self.inodes.get(id) else { continue };
            let core = inode.lock();
            // A deposed primary still accepts dirty data, and keeps it in `lost+found`. So only the handles of a clean
            // file are fenced here.
            if core.file.is_clean() {
                inode.fence_handles();
            }
        }
    }

    fn handle_revocations(&self, sessions_lost: &mut u64) -> Result<()> {
        let lost = self.masters.sessions_lost();
        if *sessions_lost != lost {
            // The locks have ended with their session.
            *sessions_lost = lost;
            for inode in self.locks.inspect(Locks::of_session) {
                self.fence(inode);
            }
            self.locks.record_session();
        }
        // Each request acknowledges the files that the previous reply has named, and the first acknowledges none.
        let mut revoked = Vec::new();
        loop {
            revoked = self.masters.locks().acknowledge_revocation(&revoked)?;
            if revoked.is_empty() {
                return Ok(());
            }
            for inode in &revoked {
                self.fence(*inode);
            }
        }
    }

    /// Fences what was buffered under a file's revoked locks. The loss of an idle lock delegation fences nothing,
    /// unless changes that were made under its locks are still here.
    fn fence(&self, id: InodeId) {
        let queue = self.masters.op_queue();
        let (programs, revoked) = self.locks.update(|state, now| {
            (state.locks.dependents(id, |changes| queue.is_sent(changes)), state.locks.revoke(id, now))
        });
        let mut has_lost_data = false;
        if let Some(inode) = self.inodes.get(id) {
            let mut core = inode.lock();
            has_lost_data = revoked.was_locked || !core.file.is_clean();
            if has_lost_data {
                inode.fence_handles();
                core.file.locks_revoked();
            }
        }
        let has_lost_names = !programs.is_empty() && queue.fence(&programs);
        self.masters.revocations.fence(id, has_lost_data, &programs);
        self.meta_cache.invalidate([id]);
        self.stale_pages.note(id);
        if revoked.was_locked || has_lost_data || has_lost_names {
            queue.incidents.add(self.clock.monotonic());
            tracing::error!(inode = %id, "the locks of a file were revoked; its descriptors fail until it is opened again");
        }
    }
}
