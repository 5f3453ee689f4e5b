//! Attributes, plain and extended.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Attr, FsError, InodeId, SetAttr, SetTime, XATTR_VALUE_MAX};

use super::XattrMode;
use crate::client::Client;
use crate::edge::inode::Inode;
use crate::edge::operate::WAIT_MAX;
use crate::file::Truncate;
use crate::{ClientError, Result};

/// The extended attribute with the capabilities of a program.
const CAPABILITIES: &[u8] = b"security.capability";

impl Client {
    /// Returns an object's attributes, including this client's uncommitted writes.
    pub fn getattr(&self, inode: InodeId) -> Result<Attr> {
        let asked = self.beliefs.ask();
        let told = self.masters.get_attr(inode)?;
        self.beliefs.learn(&told, asked);
        Ok(self.seen(told.attr, asked.stamp))
    }

    /// Like `getattr`, for callers that cache the result. Also returns how long it may be cached, if less than
    /// configured.
    pub fn getattr_believed(&self, inode: InodeId) -> Result<(Attr, Duration)> {
        match self.attr_from_memory(inode) {
            Some(known) => Ok(known),
            None => Ok((self.getattr(inode)?, Duration::MAX)),
        }
    }

    /// Returns cached attributes, if no request is needed.
    pub(crate) fn attr_from_memory(&self, inode: InodeId) -> Option<(Attr, Duration)> {
        self.beliefs.attr(inode, |attr, asked| self.seen(attr, asked))
    }

    /// Changes attributes. A size change first flushes and commits written data and releases the leases.
    pub fn setattr(self: &Arc<Self>, inode: InodeId, change: SetAttr) -> Result<Attr> {
        self.writable()?;
        if change.size.is_some() {
            self.settle_closed(Some(inode));
        }
        let Some(known) = self.known(inode) else {
            let (attr, _) = self.set_attributes(inode, change)?;
            if change.size == Some(0) {
                crate::lock(&self.kept_losses).emptied(inode);
            }
            return Ok(attr);
        };
        if self.waits_for_content(&known, change)? {
            return known.enter(self).seen().ok_or_else(|| FsError::Stale.into());
        }
        if change.size.is_some() {
            let truncate = Truncate::new(&mut known.enter(self).file, change, self.clock.monotonic());
            let truncated = self.run(&known, truncate);
            self.beliefs.forget([inode]);
            truncated?;
            return known.enter(self).seen().ok_or_else(|| FsError::Stale.into());
        }
        // The commit of an earlier write must not override a time that a program sets.
        if change.mtime.is_some() && !known.enter(self).file.is_clean() {
            self.flush_and_commit(&known, false)?;
        }
        let (attr, asked) = self.set_attributes(inode, change)?;
        Ok(self.seen(attr, asked))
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
    fn waits_for_content(self: &Arc<Self>, known: &Arc<Inode>, change: SetAttr) -> Result<bool> {
        let mut core = known.enter(self);
        let may_wait = core.file.seen().is_some_and(|told| core.new.takes(&change, &told));
        if may_wait && self.beliefs.are_leased() {
            let now = self.clock.wall();
            core.new.add(change, now);
            match change.mtime {
                Some(SetTime::At(mtime)) => core.file.set_mtime(mtime),
                Some(SetTime::Now) => core.file.set_mtime(now),
                None => {}
            }
            return Ok(true);
        }
        let is_told = core.new.is_told();
        drop(core);
        if !is_told {
            self.flush_and_commit(known, false)?;
        }
        Ok(false)
    }

    /// Sends a new file's deferred attributes and defers no further ones.
    pub(crate) fn show_attributes(&self, known: &Inode) -> Result<()> {
        known.enter(self).new.shown();
        self.send_attributes(known)
    }

    /// Sends a new file's deferred attributes.
    pub(crate) fn send_attributes(&self, known: &Inode) -> Result<()> {
        let change = {
            let mut core = known.enter(self);
            while core.new.is_sending() {
                crate::interrupt::check()?;
                core.wait(WAIT_MAX);
            }
            let Some(change) = core.new.begin() else { return Ok(()) };
            change
        };
        let sent = self.set_attributes(known.id, change);
        let mut core = known.enter(self);
        // A refused change is not retried, because it would be refused again.
        core.new.end(!matches!(&sent, Err(error) if !matches!(error, ClientError::Refused(_))));
        known.wake();
        match sent {
            Ok((attr, asked)) => core.file.learn(attr, asked, self.next_stamp()),
            // The file was removed meanwhile.
            Err(error) if error.is(FsError::NotFound) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Like `send_attributes`, but ignores a refusal, so that the content that follows is still saved.
    pub(crate) fn send_attributes_once(&self, known: &Inode) -> Result<()> {
        match self.send_attributes(known) {
            Err(ClientError::Refused(refusal)) => {
                tracing::warn!(inode = %known.id, %refusal, "attributes of a new file were refused");
                Ok(())
            }
            sent => sent,
        }
    }

    /// Changes attributes. Returns the new attributes and the stamp of the request.
    fn set_attributes(&self, inode: InodeId, change: SetAttr) -> Result<(Attr, u64)> {
        if let Some(changed) = self.set_own_attributes(inode, change)? {
            return Ok(changed);
        }
        let begun = self.beliefs.ask();
        let changed = self.masters.set_attr(inode, change);
        self.beliefs.changed(inode, changed.as_ref().ok(), begun);
        Ok((changed?.attr, begun.stamp))
    }

    /// Requests a delegation for a file or directory, and returns whether it was granted.
    pub(super) fn ask_to_own(&self, object: InodeId) -> Result<bool> {
        // Take the stamp before checking for pending operations, so that later changes are newer than the reply.
        let asked = self.beliefs.ask();
        if !self.masters.teller().wants_to_own(object, asked.at) {
            return Ok(false);
        }
        let told = self.masters.own_attr(object)?;
        self.beliefs.left_object(&told, asked);
        Ok(told.delegated)
    }

    /// Changes attributes locally if the object is delegated. Files in use are excluded, because their writes in flight
    /// could not be distinguished from another client's change.
    fn set_own_attributes(&self, inode: InodeId, change: SetAttr) -> Result<Option<(Attr, u64)>> {
        if change.size.is_some() || self.known(inode).is_some() {
            return Ok(None);
        }
        match self.masters.teller().set(inode, change) {
            None if self.ask_to_own(inode)? => Ok(self.masters.teller().set(inode, change)),
            changed => Ok(changed),
        }
    }

    /// Sets an extended attribute.
    pub fn setxattr(&self, inode: InodeId, name: &[u8], value: &[u8], mode: XattrMode) -> Result<()> {
        self.writable()?;
        if value.len() > XATTR_VALUE_MAX {
            return Err(FsError::AttributeTooBig.into());
        }
        let changed = self.masters.set_xattr(inode, name, value, mode);
        self.beliefs.forget([inode]);
        if let Some(known) = self.known(inode).filter(|_| name == CAPABILITIES) {
            known.may_be_capable.store(true, Ordering::Release);
        }
        changed
    }

    /// The value of an extended attribute.
    pub fn getxattr(&self, inode: InodeId, name: &[u8]) -> Result<Bytes> {
        // The kernel asks for `security.capability` before it writes, and `ls -l` for `security.selinux` of every file.
        if self.is_bare(inode) {
            return Err(FsError::NoAttribute.into());
        }
        self.masters.get_xattr(inode, name)
    }

    /// Whether an object is known to have no extended attributes.
    fn is_bare(&self, inode: InodeId) -> bool {
        self.beliefs.attr(inode, |attr, _| attr).is_some_and(|(attr, _)| attr.bare)
    }

    /// The names of all extended attributes.
    pub fn listxattr(&self, inode: InodeId) -> Result<Vec<Bytes>> {
        if self.is_bare(inode) {
            return Ok(Vec::new());
        }
        self.masters.list_xattr(inode)
    }

    /// Removes an extended attribute.
    pub fn removexattr(&self, inode: InodeId, name: &[u8]) -> Result<()> {
        self.writable()?;
        let changed = self.masters.remove_xattr(inode, name);
        self.beliefs.forget([inode]);
        changed
    }
}
