//! Attributes, plain and extended.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{AclKind, Attr, FsError, InodeFlags, InodeId, SetAttr, SetTime, XATTR_VALUE_MAX};

use super::Client;
use super::executor::WAIT_MAX;
use super::inode::Inode;
use crate::file::Truncate;
use crate::runtime::master::MasterClient;
use crate::types::XattrMode;
use crate::writeback::Needs;
use crate::{ClientError, Result};

/// The extended attribute with the capabilities of a program.
const CAPABILITIES: &[u8] = b"security.capability";

impl Client {
    /// Makes all methods return [extra attributes](mooseng_types::attr_extra): flags and allocated space. The field
    /// `generation` is then constant only after [`Attr::without_extra`].
    pub fn report_extra_attributes(&self) {
        self.reports_extra.store(true, Ordering::Relaxed);
    }

    /// Returns attributes as a public method returns them.
    pub(super) fn exported(&self, attr: Attr) -> Attr {
        if self.reports_extra.load(Ordering::Relaxed) { attr } else { attr.without_extra() }
    }

    /// Returns an object's attributes, including this client's uncommitted writes.
    pub fn getattr(&self, inode: InodeId) -> Result<Attr> {
        let inode = self.rooted(inode);
        self.fetch_attr(inode).map(|attr| self.exported(attr))
    }

    /// Like `getattr`, always with the extra attributes.
    pub(crate) fn fetch_attr(&self, inode: InodeId) -> Result<Attr> {
        let requested_at = self.meta_cache.stamp();
        let reply = self.masters.get_attr(inode)?;
        self.meta_cache.insert_attr(&reply, requested_at);
        Ok(self.visible(reply.attr, requested_at.stamp))
    }

    /// Like `getattr`, for callers that cache the result. Also returns how long it may be cached, if less than
    /// configured. The result is as current as the client's consistency level requires.
    pub fn getattr_cached(&self, inode: InodeId) -> Result<(Attr, Duration)> {
        let inode = self.rooted(inode);
        let (attr, ttl) = self.follower_getattr(inode)?.map_or_else(|| self.getattr_current(inode), Ok)?;
        Ok((self.exported(attr), ttl))
    }

    /// Like `getattr_cached`, but never from a follower.
    pub(crate) fn getattr_current(&self, inode: InodeId) -> Result<(Attr, Duration)> {
        match self.cached_attr(inode) {
            Some(loaded) => Ok(loaded),
            None => Ok((self.fetch_attr(inode)?, Duration::MAX)),
        }
    }

    /// Returns cached attributes, if no request is needed.
    pub(crate) fn cached_attr(&self, inode: InodeId) -> Option<(Attr, Duration)> {
        self.meta_cache.attr(inode, |attr, requested_at| self.visible(attr, requested_at))
    }

    /// Changes attributes. A size change first flushes and commits written data and releases the leases.
    pub fn setattr(self: &Arc<Self>, inode: InodeId, change: SetAttr) -> Result<Attr> {
        let inode = self.rooted(inode);
        if change.atime.is_some() {
            self.cancel_read(inode);
        }
        self.change_attributes(inode, change).map(|attr| self.exported(attr))
    }

    fn change_attributes(self: &Arc<Self>, inode: InodeId, change: SetAttr) -> Result<Attr> {
        let _change = self.writable()?;
        if change.size.is_some() {
            self.flush_closed(Some(inode))?;
        }
        let Some(loaded) = self.loaded_inode(inode) else {
            let (attr, _) = self.set_attributes(inode, change)?;
            if change.size == Some(0) {
                crate::lock(&self.kept_losses).emptied(inode);
            }
            return Ok(attr);
        };
        if self.waits_for_content(&loaded, change)? {
            return loaded.enter(self).visible().ok_or_else(|| FsError::Stale.into());
        }
        if let Some(size) = change.size {
            // The truncation would discard the buffered data that gives such a lease its commit.
            if size > 0 && loaded.enter(self).file.has_holes_under_lease() {
                self.flush_and_commit(&loaded, false)?;
            }
            let truncate = Truncate::new(&mut loaded.enter(self).file, change, self.clock.monotonic());
            let truncated = self.run(&loaded, truncate);
            self.meta_cache.invalidate([inode]);
            truncated?;
            return loaded.enter(self).visible().ok_or_else(|| FsError::Stale.into());
        }
        // The commit of an earlier write must not override a time that a program sets.
        if change.mtime.is_some() && !loaded.enter(self).file.is_clean() {
            self.flush_and_commit(&loaded, false)?;
        }
        let (attr, requested_at) = self.set_attributes(inode, change)?;
        Ok(self.visible(attr, requested_at))
    }

    /// Removes a file's capabilities on write (`capabilities(7)`). The kernel does so only for writes through its page
    /// cache.
    pub(crate) fn drop_capabilities(&self, file: &Inode) -> Result<()> {
        let is_changed_elsewhere = self.opens().written(file.id);
        if !file.may_be_capable.swap(false, Ordering::AcqRel) && !is_changed_elsewhere {
            return Ok(());
        }
        match self.getxattr(file.id, CAPABILITIES).and_then(|_| self.removexattr(file.id, CAPABILITIES)) {
            Err(error) if !error.is(FsError::NoAttribute) => {
                file.may_be_capable.store(true, Ordering::Release);
                Err(error)
            }
            _ => Ok(()),
        }
    }

    /// Whether a new file's attribute change is deferred to be sent with its content. If not, deferred changes are
    /// flushed first.
    fn waits_for_content(self: &Arc<Self>, loaded: &Arc<Inode>, change: SetAttr) -> Result<bool> {
        let is_queued = self.dirty_files.is_ordered(loaded.id);
        let mut core = loaded.enter(self);
        let may_wait = core.file.visible().is_some_and(|reply| match is_queued {
            true => core.attrs.may_defer_while_queued(&change, &reply),
            false => core.attrs.may_defer(&change, &reply),
        });
        if may_wait && self.meta_cache.are_leased() && self.may_defer_changes() {
            let now = self.clock.wall();
            core.attrs.add(change, now);
            match change.mtime {
                Some(SetTime::At(mtime)) => core.file.set_mtime(mtime),
                Some(SetTime::Now) => core.file.set_mtime(now),
                None => {}
            }
            return Ok(true);
        }
        let is_sent = core.attrs.is_sent();
        drop(core);
        if !is_sent {
            self.flush_and_commit(loaded, false)?;
        }
        Ok(false)
    }

    /// Sends a new file's deferred attributes and defers no further ones.
    pub(crate) fn publish_attributes(&self, loaded: &Inode) -> Result<()> {
        loaded.enter(self).attrs.publish();
        self.send_attributes(loaded)
    }

    /// Sends a new file's deferred attributes.
    pub(crate) fn send_attributes(&self, loaded: &Inode) -> Result<()> {
        let change = {
            let mut core = loaded.enter(self);
            while core.attrs.is_sending() {
                crate::interrupt::check()?;
                self.masters.op_queue().expedite(|queued| queued == loaded.id);
                core.wait(WAIT_MAX);
            }
            let Some(change) = core.attrs.begin() else { return Ok(()) };
            change
        };
        let sent = MasterClient::passing(Needs::File(loaded.id), || self.set_attributes(loaded.id, change));
        let mut core = loaded.enter(self);
        // A refused change is not retried, because it would be refused again.
        core.attrs.end(!matches!(&sent, Err(error) if !matches!(error, ClientError::Refused(_))));
        loaded.wake();
        match sent {
            Ok((attr, requested_at)) => core.file.apply_attr(attr, requested_at, self.next_stamp()),
            // The file was removed meanwhile.
            Err(error) if error.is(FsError::NotFound) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Like `send_attributes`, but ignores a refusal, so that the content that follows is still saved.
    pub(crate) fn send_attributes_once(&self, loaded: &Inode) -> Result<()> {
        match self.send_attributes(loaded) {
            Err(ClientError::Refused(refusal)) => {
                tracing::warn!(inode = %loaded.id, %refusal, "the masters refused the attributes of a new file; dropping them");
                Ok(())
            }
            sent => sent,
        }
    }

    /// Changes attributes. Returns the new attributes and the stamp of the request.
    fn set_attributes(&self, inode: InodeId, change: SetAttr) -> Result<(Attr, u64)> {
        if let Some(changed) = self.set_delegated_attributes(inode, change)? {
            return Ok(changed);
        }
        let begun = self.meta_cache.stamp();
        let changed = self.masters.set_attr(inode, change);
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
        let reply = self.masters.get_attr_delegated(object)?;
        self.meta_cache.apply_delegation(&reply, requested_at);
        Ok(reply.delegated)
    }

    /// Changes attributes locally if the object is delegated. Files in use are excluded, because their writes in flight
    /// could not be distinguished from another client's change.
    fn set_delegated_attributes(&self, inode: InodeId, change: SetAttr) -> Result<Option<(Attr, u64)>> {
        if change.size.is_some() || self.loaded_inode(inode).is_some() || !self.may_defer_changes() {
            return Ok(None);
        }
        match self.masters.op_queue().set(inode, change) {
            None if self.request_delegation(inode)? => Ok(self.masters.op_queue().set(inode, change)),
            changed => Ok(changed),
        }
    }

    /// Sets an extended attribute.
    pub fn setxattr(&self, inode: InodeId, name: &[u8], value: &[u8], mode: XattrMode) -> Result<()> {
        let inode = self.rooted(inode);
        let _change = self.writable()?;
        if value.len() > XATTR_VALUE_MAX {
            return Err(FsError::AttributeTooBig.into());
        }
        let changed = self.masters.set_xattr(inode, name, value, mode);
        self.meta_cache.invalidate([inode]);
        if let Some(loaded) = self.loaded_inode(inode).filter(|_| name == CAPABILITIES) {
            loaded.may_be_capable.store(true, Ordering::Release);
        }
        changed
    }

    /// The value of an extended attribute.
    pub fn getxattr(&self, inode: InodeId, name: &[u8]) -> Result<Bytes> {
        let inode = self.rooted(inode);
        // The kernel asks for `security.capability` before it writes, and `ls -l` for `security.selinux` of every file.
        let acl = AclKind::of_attribute(name).map_or(InodeFlags::NONE, AclKind::flag);
        if self.is_bare(inode, acl) {
            return Err(FsError::NoAttribute.into());
        }
        match self.ask_follower(inode, || self.masters.follower_get_xattr(inode, name))? {
            Some(found) => Ok(found.value),
            None => self.masters.get_xattr(inode, name),
        }
    }

    /// Whether an object is known to have no ordinary extended attributes, and none of these ACLs.
    fn is_bare(&self, inode: InodeId, acls: InodeFlags) -> bool {
        self.meta_cache
            .attr(inode, |attr, _| attr)
            .is_some_and(|(attr, _)| attr.bare && !attr.flags().has(acls))
    }

    /// The names of all extended attributes.
    pub fn listxattr(&self, inode: InodeId) -> Result<Vec<Bytes>> {
        let inode = self.rooted(inode);
        if self.is_bare(inode, InodeFlags::ACLS) {
            return Ok(Vec::new());
        }
        match self.ask_follower(inode, || self.masters.follower_list_xattr(inode))? {
            Some(found) => Ok(found.value),
            None => self.masters.list_xattr(inode),
        }
    }

    /// Removes an extended attribute.
    pub fn removexattr(&self, inode: InodeId, name: &[u8]) -> Result<()> {
        let inode = self.rooted(inode);
        let _change = self.writable()?;
        let changed = self.masters.remove_xattr(inode, name);
        self.meta_cache.invalidate([inode]);
        changed
    }
}
