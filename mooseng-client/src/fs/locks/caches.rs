//! Keeps the caches coherent with locks: publishes changes before a lock leaves this client, and revalidates when one
//! arrives.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_types::InodeId;

use crate::Result;
use crate::file::AwaitChange;
use crate::fs::Client;
use crate::interrupt::POLL_INTERVAL;
use crate::locks::{Action, Job, Outcome};

/// How often a deferred invalidation of pages is checked.
const DEFERRED_POLL: Duration = Duration::from_millis(20);

impl Client {
    /// Runs one job, or several that return delegations.
    pub(super) fn run_lock_jobs(self: &Arc<Self>, jobs: &[Job]) -> Result<Outcome> {
        for job in jobs.iter().filter(|job| job.action.releases()) {
            self.publish(job.inode, job.action.ends_exclusive())?;
        }
        let outcome = self.masters.send_lock_jobs(jobs)?;
        if let [Job { inode, action }] = jobs
            && matches!(
                (action, outcome),
                (_, Outcome::Delegated) | (Action::Acquire { .. }, Outcome::Granted)
            )
        {
            self.revalidate_for_lock(*inode)?;
        }
        Ok(outcome)
    }

    /// Commits the file and the files that are closed. The request that follows flushes the queued names.
    fn publish(self: &Arc<Self>, id: InodeId, with_mappings: bool) -> Result<()> {
        self.flush_closed(None)?;
        let Some(inode) = self.loaded_inode(id) else { return Ok(()) };
        if (with_mappings || self.config.exclusive) && self.opens().is_open(id) {
            // The kernel writes dirty pages back before it drops them.
            self.stale_pages.note(id);
            self.await_pages(id);
        }
        let is_published = {
            let core = inode.enter(self);
            core.file.is_clean() && core.attrs.is_sent()
        };
        if is_published { Ok(()) } else { self.flush_and_commit(&inode, false) }
    }

    /// Waits until no cache of this client or its kernel is older than the lock.
    ///
    /// The previous holder's changes have recalled this client's read leases, or these have expired. Either way the
    /// kernel's invalidation may still be under way.
    fn revalidate_for_lock(&self, id: InodeId) -> Result<()> {
        let now = self.meta_cache.now();
        self.meta_cache.enter().lapse(now);
        if let Some(inode) = self.loaded_inode(id) {
            if !self.meta_cache.is_leased(id) || self.cached_attr(id).is_none() {
                self.getattr(id)?;
            }
            let await_change = AwaitChange::new(&inode.enter(self).file, self.clock.monotonic());
            self.run(&inode, await_change)?;
            let changes = inode.enter(self).file.foreign_changes();
            if inode.changes_at_lock.swap(changes, Ordering::AcqRel) != changes
                && let Some(kernel) = self.meta_cache.kernel_leases()
            {
                kernel.refresh_file(
                    id,
                    || inode.enter(self).file.size(),
                    || {
                        self.await_pages(id);
                        true
                    },
                );
            }
        }
        let pass = self.meta_cache.pass_needed();
        while !self.meta_cache.await_pass(pass, POLL_INTERVAL) {}
        self.await_pages(id);
        Ok(())
    }

    fn await_pages(&self, id: InodeId) {
        while !self.stale_pages.await_dropped(&[id], POLL_INTERVAL) {}
        while self.locks.mount.get().is_some_and(|(_, is_deferred)| is_deferred(id)) {
            self.clock.sleep(DEFERRED_POLL);
        }
    }
}
