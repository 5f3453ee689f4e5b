//! `fdatasync`, which defers its commit while the file is delegated (see docs/design/small-files.md).

use mooseng_client::file::Flush;
use mooseng_client::lease::DelegationId;
use mooseng_client::messages::names::attr_reply;
use mooseng_protocol::pb;
use mooseng_types::InodeId;

use super::process::{Process, Result};
use super::write_back::Job;
use crate::bug::Bug;

impl Process {
    fn file_delegation(&self, inode: InodeId) -> Option<DelegationId> {
        match self.bug {
            Some(Bug::DeferUndelegated) => Some(DelegationId(1)),
            _ => self.memory().cache.file_delegation(inode, self.port.now()).map(|(held, _)| held),
        }
    }

    /// Makes the written data durable and part of the file.
    pub(super) async fn sync_data(&self, inode: InodeId) -> Result<()> {
        if self.memory().delegated_ops.orders_contents() {
            let (held, now) = (self.file_delegation(inode), self.port.now());
            let remaining = self.memory().cache.file_delegation(inode, now).map(|(_, remaining)| remaining);
            if self.with(inode, |file| file.wants_delegation(remaining.unwrap_or_default(), now)) {
                self.memory().jobs.push(Job::Delegate(inode));
            }
            if let Some(flush) = self.with(inode, |file| Flush::of_data(file, held, now)) {
                self.run(inode, flush).await?;
                let held = self.file_delegation(inode);
                let is_deferred = self.with(inode, |file| file.defer_commit(held));
                if self.memory().commits.defer(inode, self.port.now(), || is_deferred) {
                    self.oracle.borrow_mut().deferred_commits += 1;
                    return Ok(());
                }
            }
        }
        self.run(inode, self.with(inode, |file| Flush::new(file, true, self.port.now()))).await
    }

    /// Requests a file's delegation. If that fails, `fdatasync` goes on committing.
    pub(super) async fn request_file_delegation(&self, inode: InodeId) {
        let asked = self.timestamp();
        let request = |session| pb::GetAttrRequest { inode: inode.raw(), session, delegate: true };
        let reply = self.query("getattr", request).await.ok().and_then(|reply| attr_reply(&reply).ok());
        if let Some(reply) = reply.filter(|reply| reply.delegated) {
            let now = self.timestamp();
            self.memory().cache.insert_delegation(&reply, asked, now.stamp, now.at);
        }
    }

    /// Sends a commit that was deferred, unless another flush has sent it.
    pub(super) async fn send_deferred_commit(&self, inode: InodeId) {
        if self.known().contains(&inode) && self.with(inode, |file| file.has_deferred_commit()) {
            let flush = self.with(inode, |file| Flush::new(file, false, self.port.now()));
            // Write-back retries after a failure.
            drop(self.run(inode, flush).await);
        }
        self.memory().commits.finish(inode);
    }
}
