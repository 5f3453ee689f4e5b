//! Runs background write-back: commits and syncs expired dirty data, and releases idle write leases.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Client;
use super::executor::WaitLimit;
use super::inode::Inode;
use crate::Result;
use crate::file::WriteBack;
use crate::runtime::flusher::{Job, Lane, RETRY_PAUSE};

/// A lease that is not used for this long is released.
pub(super) const IDLE: Duration = Duration::from_secs(5);

/// Runs a job of a write-back thread.
pub(super) fn work(job: Job, client: &Weak<Client>) {
    let Some(client) = client.upgrade() else { return };
    let (id, lane) = match job {
        Job::File(id, lane) => (id, lane),
        Job::Rescue(rescue) => return client.save_to_lost_and_found(&rescue),
    };
    let next = match client.loaded_inode(id).map_or(Ok(None), |inode| client.write_back(&inode)) {
        Ok(dirty_since) => dirty_since.map(|since| (Lane::Healthy, since + client.write_back.start_age)),
        Err(error) => {
            let now = client.clock.monotonic();
            if client.write_back.should_log(now) {
                tracing::warn!(inode = %id, %error, "write-back has stalled; the client keeps retrying");
            }
            Some((Lane::Stalled, now + RETRY_PAUSE))
        }
    };
    if next.is_none_or(|(lane, _)| lane == Lane::Healthy) {
        client.finish_stalled(id);
    }
    client.write_back.done(id, lane, next);
}

impl Client {
    /// Does the write-back that is due for the file. Returns when the remaining data became dirty.
    fn write_back(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<Option<Duration>> {
        self.discard_if_deleted(inode);
        let now = self.clock.monotonic();
        let is_idle = now.saturating_sub(inode.enter(self).last_used) >= IDLE;
        if self.dirty_files.is_stalled(inode.id) {
            self.retry_stalled(inode)?;
        } else if is_idle {
            self.flush_with(inode, false, WaitLimit::Slice)?;
        }
        if is_idle {
            self.release_leases_with(inode, WaitLimit::Slice)?;
        }
        let expired = WriteBack::of_expired(&mut inode.enter(self).file, self.write_back.start_age, now);
        if let Some(expired) = expired {
            self.publish_attributes(inode)?;
            self.run_with(inode, expired, WaitLimit::Slice)?;
        }
        let mut core = inode.enter(self);
        let since = core.file.dirty_since();
        core.is_scheduled = since.is_some();
        Ok(since)
    }
}

/// Commits data recently written through memory mappings.
pub(super) fn commit_mapped(client: &Arc<Client>, now: Duration) {
    for inode in client.take_mapped(now) {
        let for_job = Arc::clone(client);
        // If the queue is full, the next scan for idle files finds the file.
        client.cleaners.try_submit(move || {
            if let Err(error) = for_job.flush_with(&inode, false, WaitLimit::Slice) {
                tracing::debug!(inode = %inode.id, %error, "failed to commit mapped pages; write-back will retry");
            }
        });
    }
}

/// Flushes idle files and releases their leases. Attributes of new files wait for their content only until the next
/// scan.
pub(super) fn release_idle(client: &Arc<Client>, now: Duration) {
    for inode in client.loaded_inodes() {
        let (idle, has_unsent_attrs) = {
            let core = inode.enter(client);
            let idle = now.saturating_sub(core.last_used) >= IDLE && core.file.holds_anything();
            (idle, !core.attrs.is_sent())
        };
        if idle {
            client.write_back.submit(inode.id);
        } else if has_unsent_attrs && !client.dirty_files.is_ordered(inode.id) {
            let for_job = Arc::clone(client);
            // If the queue is full, the next tick finds the file.
            client.cleaners.try_submit(move || {
                if let Err(error) = for_job.publish_attributes(&inode) {
                    tracing::warn!(inode = %inode.id, %error, "failed to save the attributes of a new file");
                }
            });
        }
    }
}
