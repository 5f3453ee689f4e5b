//! Sends an attribute change, once the caller has flushed any data that must precede it.
//!
//! The changes of a new file's attributes may be *deferred*: they wait in its `Inode`, to be sent with its content.

use std::sync::Arc;

use mooseng_types::{Attributes, FsError, InodeId, SetAttr};

use super::admission::Admission;
use super::base::Base;
use super::inode::Inode;
use super::inode::WAIT_MAX;
use super::inode_table::InodeTable;
use crate::pure::writeback::Needs;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::{ClientError, Result};

/// Sends attribute changes to the masters, or queues them under a delegation.
#[derive(Debug)]
pub(crate) struct AttrSender {
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    admission: Arc<Admission>,
    inodes: Arc<InodeTable>,
}

impl AttrSender {
    pub(super) fn new(base: &Base<'_>) -> Arc<Self> {
        Arc::new(Self {
            masters: Arc::clone(&base.services.masters),
            meta_cache: Arc::clone(&base.services.meta_cache),
            admission: Arc::clone(&base.admission),
            inodes: Arc::clone(&base.inodes),
        })
    }

    /// Sends a new file's deferred attributes and defers no further ones.
    pub(crate) fn publish_attributes(&self, loaded: &Inode) -> Result<()> {
        loaded.lock().attrs.publish();
        self.send_attributes(loaded)
    }

    /// Sends a new file's deferred attributes.
    pub(crate) fn send_attributes(&self, loaded: &Inode) -> Result<()> {
        let change = {
            let mut core = loaded.lock();
            while core.attrs.is_sending() {
                self.masters.check_wait()?;
                self.masters.op_queue().expedite(|queued| queued == loaded.id);
                core.wait(WAIT_MAX);
            }
            let Some(change) = core.attrs.begin() else { return Ok(()) };
            change
        };
        let sent = MasterClient::overtaking_unrelated_ops(Needs::File(loaded.id), || {
            self.set_attributes(loaded.id, change)
        });
        let mut core = loaded.lock();
        // A refused change is not retried, because it would be refused again.
        let is_done = matches!(&sent, Ok(_) | Err(ClientError::Refused(_)));
        core.attrs.end(is_done);
        loaded.wake();
        match sent {
            Ok((attr, requested_at)) => {
                core.file.apply_attributes(attr, requested_at, self.meta_cache.next_stamp())
            }
            // The file was removed meanwhile.
            Err(error) if error.is(FsError::NotFound) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Like `send_attributes`, but ignores a refusal, so that the content that follows is still saved.
    pub(crate) fn send_attributes_ignoring_refusal(&self, loaded: &Inode) -> Result<()> {
        match self.send_attributes(loaded) {
            Err(ClientError::Refused(refusal)) => {
                tracing::warn!(inode = %loaded.id, %refusal, "the masters refused the attributes of a new file; dropping them");
                Ok(())
            }
            sent => sent,
        }
    }

    /// Changes attributes. Returns the new attributes and the stamp of the request.
    pub(super) fn set_attributes(&self, inode: InodeId, change: SetAttr) -> Result<(Attributes, u64)> {
        if let Some(changed) = self.set_delegated_attributes(inode, change)? {
            return Ok(changed);
        }
        let begun = self.meta_cache.stamp();
        let changed = self.masters.namespace().set_attr(inode, change);
        self.meta_cache.changed(inode, changed.as_ref().ok(), begun);
        Ok((changed?.attr, begun.stamp))
    }

    /// Requests a delegation for a file or directory, and returns whether it was granted.
    pub(super) fn request_delegation(&self, object: InodeId) -> Result<bool> {
        // Take the stamp before checking for pending operations, so that later changes are newer than the reply.
        let requested_at = self.meta_cache.stamp();
        if !self.masters.op_queue().wants_delegation(object, requested_at.at) {
            return Ok(false);
        }
        let reply = self.masters.namespace().get_attr_delegated(object)?;
        self.meta_cache.apply_delegation(&reply, requested_at);
        Ok(reply.delegated)
    }

    /// Changes attributes locally if the object is delegated. Files in use are excluded, because their writes in flight
    /// could not be distinguished from another client's change.
    fn set_delegated_attributes(&self, inode: InodeId, change: SetAttr) -> Result<Option<(Attributes, u64)>> {
        if change.size.is_some() || self.inodes.get(inode).is_some() || !self.admission.may_defer_changes() {
            return Ok(None);
        }
        // The queue returns `None` if it cannot take the change, as without a delegation. This then requests one, and
        // tries once more.
        match self.masters.op_queue().set(inode, change) {
            None if self.request_delegation(inode)? => Ok(self.masters.op_queue().set(inode, change)),
            changed => Ok(changed),
        }
    }
}
