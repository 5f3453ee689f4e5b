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
    /// The attributes of an object, with what this client has written to it and not committed yet.
    pub fn getattr(&self, inode: InodeId) -> Result<Attr> {
        let asked = self.beliefs.ask();
        let told = self.masters.get_attr(inode)?;
        self.beliefs.learn(&told, asked);
        Ok(self.seen(told.attr, asked.stamp))
    }

    /// The same for whoever believes the answer for a while, and for how long it may be believed, if that is less than the configuration says.
    pub fn getattr_believed(&self, inode: InodeId) -> Result<(Attr, Duration)> {
        match self.attr_from_memory(inode) {
            Some(known) => Ok(known),
            None => Ok((self.getattr(inode)?, Duration::MAX)),
        }
    }

    /// The same if nobody has to be asked.
    pub(crate) fn attr_from_memory(&self, inode: InodeId) -> Option<(Attr, Duration)> {
        self.beliefs.attr(inode, |attr, asked| self.seen(attr, asked))
    }

    /// Changes attributes. A new size first sends and commits what was written, and gives the leases back.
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
        // A time that a program sets must not be overtaken by the commit of an earlier write.
        if change.mtime.is_some() && !known.enter(self).file.is_clean() {
            self.flush_and_commit(&known, false)?;
        }
        let (attr, asked) = self.set_attributes(inode, change)?;
        Ok(self.seen(attr, asked))
    }

    /// A file that is written loses its capabilities (`capabilities(7)`). The kernel sees to that only for writes through its cache.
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

    /// Whether the change of a new file's attributes goes to the masters with its content. If it does not, what waits for that goes first.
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

    /// The attributes of a new file wait for its content no longer, and none will.
    pub(crate) fn show_attributes(&self, known: &Inode) -> Result<()> {
        known.enter(self).new.shown();
        self.send_attributes(known)
    }

    /// Sends the attributes of a new file that wait for its content.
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
        // What the masters refuse they refuse again.
        core.new.end(!matches!(&sent, Err(error) if !matches!(error, ClientError::Refused(_))));
        known.wake();
        match sent {
            Ok((attr, asked)) => core.file.learn(attr, asked, self.next_stamp()),
            // Removed meanwhile.
            Err(error) if error.is(FsError::NotFound) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// The same, for content that is to follow: that is saved, though the attributes are refused.
    pub(crate) fn send_attributes_once(&self, known: &Inode) -> Result<()> {
        match self.send_attributes(known) {
            Err(ClientError::Refused(refusal)) => {
                tracing::warn!(inode = %known.id, %refusal, "attributes of a new file were refused");
                Ok(())
            }
            sent => sent,
        }
    }

    /// Has the masters change them; what they are then, and when that was asked for.
    fn set_attributes(&self, inode: InodeId, change: SetAttr) -> Result<(Attr, u64)> {
        if let Some(changed) = self.set_own_attributes(inode, change)? {
            return Ok(changed);
        }
        let begun = self.beliefs.ask();
        let changed = self.masters.set_attr(inode, change);
        self.beliefs.changed(inode, changed.as_ref().ok(), begun);
        Ok((changed?.attr, begun.stamp))
    }

    /// Has the masters ask this client before they tell anybody else of a file or directory, if they do so.
    pub(super) fn ask_to_own(&self, object: InodeId) -> Result<bool> {
        // Before the look at what waits: what is changed from here on is newer than the answer.
        let asked = self.beliefs.ask();
        if !self.masters.teller().wants_to_own(object, asked.at) {
            return Ok(false);
        }
        let told = self.masters.own_attr(object)?;
        self.beliefs.left_object(&told, asked);
        Ok(told.delegated)
    }

    /// The same here, if the masters have left the object to this client. Not of a file that is in use: what is on its way of its content could not be told
    /// from a change of somebody else's.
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
