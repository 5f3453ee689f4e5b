//! Keeps the caches coherent with locks: publishes changes before a lock leaves this client, and revalidates when one
//! arrives.

mod revoke;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_types::InodeId;

use super::LockService;
use crate::Result;
use crate::common::config::ClientConfig;
use crate::common::interrupt::POLL_INTERVAL;
use crate::library::operations::attr_reader::AttrReader;
use crate::library::operations::base::Base;
use crate::library::operations::closed_files::ClosedFiles;
use crate::library::operations::executor::{Durability, Executor};
use crate::library::operations::inode_table::InodeTable;
use crate::pure::file::AwaitChange;
use crate::pure::locks::{Action, Job, Outcome};
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::stale_pages::StalePages;

/// How often a deferred invalidation of pages is checked.
const DEFERRED_POLL: Duration = Duration::from_millis(20);

/// Flushes, revalidates and fences files as their locks come and go.
#[derive(Debug)]
pub(crate) struct LockCaches {
    config: Arc<ClientConfig>,
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    stale_pages: Arc<StalePages>,
    locks: Arc<LockService>,
    inodes: Arc<InodeTable>,
    attrs: Arc<AttrReader>,
    executor: Arc<Executor>,
    closed_files: Arc<ClosedFiles>,
}

impl LockCaches {
    pub(crate) fn new(
        base: &Base<'_>,
        locks: &Arc<LockService>,
        attrs: &Arc<AttrReader>,
        executor: &Arc<Executor>,
        closed_files: &Arc<ClosedFiles>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: Arc::clone(&base.services.config),
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            meta_cache: Arc::clone(&base.services.meta_cache),
            stale_pages: Arc::clone(&base.services.stale_pages),
            locks: Arc::clone(locks),
            inodes: Arc::clone(&base.inodes),
            attrs: Arc::clone(attrs),
            executor: Arc::clone(executor),
            closed_files: Arc::clone(closed_files),
        })
    }

    /// Runs one job, or several that return delegations.
    pub(crate) fn run_lock_jobs(&self, jobs: &[Job]) -> Result<Outcome> {
        for job in jobs.iter().filter(|job| job.action.releases()) {
            self.publish(job.inode, job.action.ends_exclusive())?;
        }
        let outcome = self.masters.locks().send_lock_jobs(jobs)?;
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

    /// Commits the file and the closed files, before a lock leaves this client. `with_mappings` includes the dirty
    /// pages of memory mappings. The lock request that follows flushes the queued names.
    fn publish(&self, id: InodeId, with_mappings: bool) -> Result<()> {
        self.closed_files.flush_closed(None)?;
        let Some(inode) = self.inodes.get(id) else { return Ok(()) };
        if (with_mappings || self.config.exclusive) && self.inodes.opens().is_open(id) {
            // The kernel writes dirty pages back before it drops them.
            self.stale_pages.note(id);
            self.await_pages(id);
        }
        let is_published = {
            let core = inode.lock();
            core.file.is_clean() && core.attrs.is_sent()
        };
        if is_published { Ok(()) } else { self.executor.flush_and_commit(&inode, Durability::Visible) }
    }

    /// Waits until no cache of this client or its kernel is older than the lock.
    ///
    /// The previous holder's changes have recalled this client's read leases, or these have expired. Either way the
    /// kernel's invalidation may still be under way.
    fn revalidate_for_lock(&self, id: InodeId) -> Result<()> {
        let now = self.meta_cache.now();
        self.meta_cache.enter().lapse(now);
        if let Some(inode) = self.inodes.get(id) {
            if !self.meta_cache.is_leased(id) || self.inodes.cached_attr(id).is_none() {
                self.attrs.fetch_attr(id)?;
            }
            let await_change = AwaitChange::new(&inode.lock().file, self.clock.monotonic());
            self.executor.run(&inode, await_change)?;
            let changes = inode.lock().file.foreign_changes();
            let changes_at_last_lock = inode.changes_at_lock.swap(changes, Ordering::AcqRel);
            // If another client has changed the file since, the kernel's pages and length may be old.
            if changes_at_last_lock != changes
                && let Some(kernel) = self.meta_cache.kernel_leases()
            {
                let length = || inode.lock().file.size();
                let before = length();
                self.stale_pages.note(id);
                self.await_pages(id);
                kernel.raise_length(id, before, length);
            }
        }
        // After this pass of the invalidating thread, the kernel has no names or attributes from ended leases.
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
