//! Attribute changes: plain and extended attributes, ACLs and flags (docs/design/access-control.md).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mooseng_env::Clock;
use mooseng_types::permission::CAPABILITIES;
use mooseng_types::{
    Acl, AclKind, Attributes, FsError, InodeFlags, InodeId, SetAttr, SetTime, XATTR_VALUE_MAX,
};

use super::access_times::AccessTimeWriter;
use super::admission::Admission;
use super::attr_reader::AttrReader;
use super::attr_sender::AttrSender;
use super::base::Base;
use super::closed_files::ClosedFiles;
use super::executor::{Durability, Executor};
use super::inode::Inode;
use super::inode_table::InodeTable;
use super::quotas::Quotas;
use crate::Result;
use crate::common::types::XattrMode;
use crate::pure::cache::AttrReply;
use crate::pure::file::{Truncate, seek};
use crate::runtime::dirty_files::DirtyFileQueue;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;

const SET_GID: u16 = 0o2000;

/// Changes attributes, extended attributes, ACLs and flags, in order with written data.
#[derive(Debug)]
pub(crate) struct AttrWriter {
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    dirty_files: Arc<DirtyFileQueue>,
    admission: Arc<Admission>,
    inodes: Arc<InodeTable>,
    attrs: Arc<AttrReader>,
    access_times: Arc<AccessTimeWriter>,
    attr_sender: Arc<AttrSender>,
    executor: Arc<Executor>,
    closed_files: Arc<ClosedFiles>,
    quotas: Arc<Quotas>,
}

impl AttrWriter {
    pub(super) fn new(
        base: &Base<'_>,
        attrs: &Arc<AttrReader>,
        access_times: &Arc<AccessTimeWriter>,
        attr_sender: &Arc<AttrSender>,
        executor: &Arc<Executor>,
        closed_files: &Arc<ClosedFiles>,
        quotas: &Arc<Quotas>,
    ) -> Arc<Self> {
        Arc::new(Self {
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            meta_cache: Arc::clone(&base.services.meta_cache),
            dirty_files: Arc::clone(&base.services.queues.dirty_files),
            admission: Arc::clone(&base.admission),
            inodes: Arc::clone(&base.inodes),
            attrs: Arc::clone(attrs),
            access_times: Arc::clone(access_times),
            attr_sender: Arc::clone(attr_sender),
            executor: Arc::clone(executor),
            closed_files: Arc::clone(closed_files),
            quotas: Arc::clone(quotas),
        })
    }

    /// Implements [`Client::setattr`](crate::Client::setattr).
    pub(crate) fn setattr(&self, inode: InodeId, change: SetAttr) -> Result<Attributes> {
        if change.atime.is_some() {
            self.access_times.cancel_read(inode);
        }

        let _change = self.admission.writable()?;
        let _spent = self.quotas.for_change(inode, &change)?;
        if change.size.is_some() {
            self.closed_files.flush_closed(Some(inode))?;
        }
        let Some(loaded) = self.inodes.get(inode) else {
            let (attr, _) = self.attr_sender.set_attributes(inode, change)?;
            if change.size == Some(0) {
                self.inodes.kept_losses().emptied(inode);
            }
            return Ok(attr);
        };
        let is_deferred = self.defer_or_flush(&loaded, change)?;
        if is_deferred {
            return loaded.lock().visible().ok_or_else(|| FsError::Stale.into());
        }
        if let Some(size) = change.size {
            // The masters doubt a chunk's holes if its write lease ends without a commit. The truncation could discard
            // the buffered data that leads to that commit, so the data is committed first.
            if size > 0 && seek::has_holes_under_lease(&loaded.lock().file) {
                self.executor.flush_and_commit(&loaded, Durability::Visible)?;
            }
            let truncate = Truncate::new(&mut loaded.lock().file, change, self.clock.monotonic());
            let truncated = self.executor.run(&loaded, truncate);
            self.meta_cache.invalidate([inode]);
            truncated?;
            return loaded.lock().visible().ok_or_else(|| FsError::Stale.into());
        }
        // The commit of an earlier write must not override a time that a program sets.
        if change.mtime.is_some() && !loaded.lock().file.is_clean() {
            self.executor.flush_and_commit(&loaded, Durability::Visible)?;
        }
        let (attr, requested_at) = self.attr_sender.set_attributes(inode, change)?;
        Ok(self.inodes.visible(attr, requested_at))
    }

    /// Removes a file's capabilities on write (`capabilities(7)`). The kernel does so only for writes through its page
    /// cache. A file that is known to have none costs no request.
    pub(crate) fn remove_capabilities_on_write(&self, file: &Inode) -> Result<()> {
        let is_changed_elsewhere = self.inodes.opens().written(file.id);
        let may_be_capable = file.may_be_capable.swap(false, Ordering::AcqRel);
        let must_check = may_be_capable || is_changed_elsewhere;
        if !must_check {
            return Ok(());
        }
        // After a failure the next write must try again, or changed content would keep its privileges.
        self.remove_capabilities(file.id).inspect_err(|_| file.may_be_capable.store(true, Ordering::Release))
    }

    /// Removes a file's capabilities, if it has any.
    pub(crate) fn remove_capabilities(&self, inode: InodeId) -> Result<()> {
        let removed =
            self.attrs.getxattr(inode, CAPABILITIES).and_then(|_| self.removexattr(inode, CAPABILITIES));
        match removed {
            Err(error) if error.is(FsError::NoAttribute) => Ok(()),
            removed => removed,
        }
    }

    /// Defers a new file's attribute change, to be sent with its content, and returns `true`. If the change cannot be
    /// deferred, this flushes the earlier deferred ones and returns `false`.
    fn defer_or_flush(&self, loaded: &Arc<Inode>, change: SetAttr) -> Result<bool> {
        let is_queued = self.dirty_files.is_ordered(loaded.id);
        let mut core = loaded.lock();
        let may_wait = core.file.attributes().is_some_and(|reply| match is_queued {
            true => core.attrs.may_defer_while_queued(&change, &reply),
            false => core.attrs.may_defer(&change, &reply),
        });
        let now = self.clock.wall();
        // A pending modification time also raises the change time, which must not lie in the future.
        let is_future = matches!(change.mtime, Some(SetTime::At(mtime)) if mtime > now);
        if may_wait && !is_future && self.meta_cache.are_leased() && self.admission.may_defer_changes() {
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
            self.executor.flush_and_commit(loaded, Durability::Visible)?;
        }
        Ok(false)
    }

    /// Implements [`Client::setxattr`](crate::Client::setxattr).
    pub(crate) fn setxattr(&self, inode: InodeId, name: &[u8], value: &[u8], mode: XattrMode) -> Result<()> {
        let _change = self.admission.writable()?;
        if value.len() > XATTR_VALUE_MAX {
            return Err(FsError::AttributeTooBig.into());
        }
        let changed = self.masters.namespace().set_xattr(inode, name, value, mode);
        self.meta_cache.invalidate([inode]);
        if name == CAPABILITIES
            && let Some(loaded) = self.inodes.get(inode)
        {
            loaded.may_be_capable.store(true, Ordering::Release);
        }
        changed
    }

    /// Implements [`Client::removexattr`](crate::Client::removexattr).
    pub(crate) fn removexattr(&self, inode: InodeId, name: &[u8]) -> Result<()> {
        let _change = self.admission.writable()?;
        let changed = self.masters.namespace().remove_xattr(inode, name);
        self.meta_cache.invalidate([inode]);
        changed
    }

    /// Sets an ACL, or removes it if `value` has no entries. An access ACL clears set-group-ID unless the caller
    /// `may_set_gid` for the object's group.
    pub(crate) fn set_acl(
        &self,
        inode: InodeId,
        kind: AclKind,
        value: &[u8],
        may_set_gid: impl FnOnce(&Attributes) -> bool,
    ) -> Result<()> {
        let _change = self.admission.writable()?;
        let acl = Acl::parse(value)?;
        let attr = self.attrs.current_attr(inode)?;
        attr.flags().check_unrestricted()?;
        let access = if kind == AclKind::Access { acl.as_ref() } else { None };
        let clears_set_gid = access.is_some() && attr.mode & SET_GID != 0 && !may_set_gid(&attr);
        // `cp -a` and `mv` set the mode of every file through a minimal ACL, one that says no more than a mode does.
        // That must cost no more than `chmod`, so on an object without an ACL it becomes one.
        if !attr.flags().has(kind.flag()) {
            if let Some(minimal) = access.filter(|acl| acl.is_minimal()) {
                let cleared = if clears_set_gid { SET_GID } else { 0 };
                let mode = minimal.applied_to_mode(attr.mode) & !cleared;
                return self.setattr(inode, SetAttr { mode: Some(mode), ..SetAttr::default() }).map(drop);
            }
            if acl.is_none() {
                return Ok(());
            }
        }
        // A deferred `chmod` must not arrive after the ACL, whose mask it would replace.
        if let Some(loaded) = self.inodes.get(inode).filter(|loaded| !loaded.lock().attrs.is_sent()) {
            self.executor.flush_and_commit(&loaded, Durability::Visible)?;
        }
        self.change_at_masters(inode, || {
            self.masters.namespace().set_acl(inode, kind, acl.as_ref(), clears_set_gid)
        })
    }

    /// Replaces an object's immutable and append-only flags, after storing what has been written to it.
    pub(crate) fn set_flags(&self, inode: InodeId, flags: InodeFlags) -> Result<()> {
        let _change = self.admission.writable()?;
        if let Some(loaded) = self.inodes.get(inode) {
            loaded.lock().attrs.publish();
            self.executor.flush_and_commit(&loaded, Durability::Synced)?;
            self.executor.release_leases(&loaded)?;
        }
        self.change_at_masters(inode, || self.masters.namespace().set_flags(inode, flags))
    }

    fn change_at_masters(
        &self,
        inode: InodeId,
        change: impl FnOnce() -> Result<AttrReply<Attributes>>,
    ) -> Result<()> {
        let begun = self.meta_cache.stamp();
        let changed = change();
        self.meta_cache.changed(inode, changed.as_ref().ok(), begun);
        // The result is not needed, but the call passes the new attributes to the file's local state.
        self.inodes.visible(changed?.attr, begun.stamp);
        Ok(())
    }
}
