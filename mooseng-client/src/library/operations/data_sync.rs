//! `fdatasync(2)`, which defers its commit while the file is delegated.
//!
//! If the synced data is already part of the file, as after an overwrite, the commit need not precede the reply. Under
//! a delegation other clients wait for this one, so they cannot see that the commit is missing.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_types::InodeId;

use super::base::Base;
use super::executor::{Durability, Executor, WaitLimit};
use super::inode::Inode;
use super::inode_table::InodeTable;
use crate::Result;
use crate::common::config::ClientConfig;
use crate::pure::file::Flush;
use crate::pure::lease::DelegationId;
use crate::runtime::deferred_commits::SharedCommits;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::workers::Workers;

/// Syncs data ahead of its commit, and sends such commits later.
#[derive(Debug)]
pub(crate) struct DataSync {
    config: Arc<ClientConfig>,
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    cleaners: Arc<Workers>,
    deferred_commits: Arc<SharedCommits>,
    inodes: Arc<InodeTable>,
    executor: Arc<Executor>,
}

impl DataSync {
    pub(super) fn new(base: &Base<'_>, executor: &Arc<Executor>) -> Arc<Self> {
        Arc::new(Self {
            config: Arc::clone(&base.services.config),
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            meta_cache: Arc::clone(&base.services.meta_cache),
            cleaners: Arc::clone(&base.services.queues.cleaners),
            deferred_commits: Arc::clone(&base.services.queues.deferred_commits),
            inodes: Arc::clone(&base.inodes),
            executor: Arc::clone(executor),
        })
    }

    /// Returns the delegation that this client holds on a file, and how much longer it lasts.
    fn file_delegation(&self, inode: InodeId) -> Option<(DelegationId, Duration)> {
        let now = self.meta_cache.now();
        self.meta_cache.enter().file_delegation(inode, now)
    }

    /// Makes the written data durable and part of the file. The masters may get its timestamp later.
    pub(super) fn sync_data(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<()> {
        if !self.masters.supports_packed() {
            return self.executor.flush_and_commit(inode, Durability::Synced);
        }
        let (flush, wants_delegation) = {
            let mut core = inode.lock();
            let now = self.clock.monotonic();
            let (held, remaining) = self.file_delegation(inode.id).unzip();
            let wants_delegation = core.file.wants_delegation(remaining.unwrap_or_default(), now);
            // This flush only sends and syncs the data. `None` means that the ordinary flush and commit are needed.
            let flush = Flush::of_data(&mut core.file, held, now);
            let flush = if core.attrs.is_sent() { flush } else { None };
            (flush, wants_delegation)
        };
        if wants_delegation {
            self.request_file_delegation(inode.id);
        }
        if let Some(flush) = flush {
            self.executor.run_flush(inode, flush, WaitLimit::Call)?;
            let mut core = inode.lock();
            // The delegation is read under the lock of `deferred_commits`, so that a later recall finds the file there.
            let defer = || core.file.defer_commit(self.file_delegation(inode.id).map(|(held, _)| held));
            let is_deferred = self.deferred_commits.enter().defer(inode.id, self.clock.monotonic(), defer);
            if is_deferred {
                return Ok(());
            }
        }
        self.executor.flush_and_commit(inode, Durability::Synced)
    }

    /// Requests a file's delegation in the background. If that fails, `fdatasync` goes on committing.
    fn request_file_delegation(self: &Arc<Self>, inode: InodeId) {
        let this = Arc::clone(self);
        self.cleaners.try_submit(move || {
            let requested_at = this.meta_cache.stamp();
            // A refusal is not recorded, because it would suspend the requests for all other files.
            if let Some(reply) =
                this.masters.namespace().get_attr_delegated(inode).ok().filter(|reply| reply.delegated)
            {
                this.meta_cache.apply_delegation(&reply, requested_at);
            }
        });
    }

    /// Whether a close may return at once, because only a deferred commit is left, which other clients wait for.
    pub(super) fn may_close_before_commit(&self, inode: &Inode) -> bool {
        let core = inode.lock();
        core.file.owes_only_deferred_commit()
            && core.attrs.is_sent()
            && !self.config.close_delay().is_zero()
            && self.file_delegation(inode.id).is_some()
    }

    /// Starts the deferred commits that are due.
    pub(super) fn send_deferred_commits(self: &Arc<Self>, now: Duration) {
        let due = self.deferred_commits.enter().take_due(now);
        for id in due {
            let inode = self.inodes.get(id).filter(|inode| inode.lock().file.has_deferred_commit());
            let this = Arc::clone(self);
            let is_submitted = match inode {
                Some(inode) => self.cleaners.try_submit(move || this.send_deferred_commit(&inode)),
                None => false,
            };
            // A submitted job calls `finish` itself.
            if !is_submitted {
                self.deferred_commits.enter().finish(id);
            }
        }
        self.deferred_commits.send_ready_acks();
    }

    fn send_deferred_commit(&self, inode: &Arc<Inode>) {
        let is_open = self.inodes.opens().is_open(inode.id);
        // The release of a closed file's leases includes the commit.
        let sent = match is_open || !inode.lock().file.owes_only_deferred_commit() {
            true => self.executor.flush_with(inode, Durability::Visible, WaitLimit::Slice),
            false => self.executor.release_leases_with(inode, WaitLimit::Slice),
        };
        if let Err(error) = sent {
            tracing::debug!(inode = %inode.id, %error, "failed to send a deferred commit; write-back will retry");
        }
        self.deferred_commits.enter().finish(inode.id);
        self.deferred_commits.send_ready_acks();
    }
}
