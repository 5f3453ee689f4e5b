//! Attribute reads: plain and extended attributes, ACLs and link targets.

pub(super) mod followers;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Acl, AclKind, Attributes, FsError, InodeFlags, InodeId};

use super::base::Base;
use super::inode::WAIT_MAX;
use super::inode::{Inode, OpenFile};
use super::inode_table::InodeTable;
use crate::common::config::ClientConfig;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::{ClientError, Result};

/// Reads attributes, extended attributes, ACLs and link targets, from the caches if possible.
#[derive(Debug)]
pub(crate) struct AttrReader {
    config: Arc<ClientConfig>,
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    inodes: Arc<InodeTable>,
}

impl AttrReader {
    pub(super) fn new(base: &Base<'_>) -> Arc<Self> {
        Arc::new(Self {
            config: Arc::clone(&base.services.config),
            masters: Arc::clone(&base.services.masters),
            meta_cache: Arc::clone(&base.services.meta_cache),
            inodes: Arc::clone(&base.inodes),
        })
    }

    /// Implements [`Client::readlink`](crate::Client::readlink).
    pub(crate) fn readlink(&self, inode: InodeId) -> Result<Bytes> {
        match self.ask_follower(inode, || self.masters.followers().readlink(inode))? {
            Some(found) => Ok(found.value),
            None => self.masters.namespace().readlink(inode),
        }
    }

    /// Fetches an object's attributes from the leader, and adds this client's uncommitted writes.
    pub(crate) fn fetch_attr(&self, inode: InodeId) -> Result<Attributes> {
        let requested_at = self.meta_cache.stamp();
        let reply = self.masters.namespace().get_attr(inode)?;
        self.meta_cache.insert_attr(&reply, requested_at);
        Ok(self.inodes.visible(reply.attr, requested_at.stamp))
    }

    /// Like `fetch_attr` for an open file, but does not wait for chunkservers that may know a greater length. The file is
    /// revalidated before its next read.
    pub(crate) fn fetch_committed_attr(&self, inode: InodeId) -> Result<Attributes> {
        let requested_at = self.meta_cache.stamp();
        let attr = self.masters.namespace().get_attr_without_session(inode)?.attr;
        self.inodes.opens().mark_stale(inode);
        Ok(self.inodes.visible(attr, requested_at.stamp))
    }

    /// Fails with `ESTALE` if the snapshot that has this file was removed. Its chunks may have changed since then.
    pub(crate) fn confirm_snapshot(&self, file: InodeId) -> Result<()> {
        self.fetch_attr(file).map(drop).map_err(|error| error.stale_in_snapshot(file))
    }

    /// Implements [`Client::getattr_cached`](crate::Client::getattr_cached).
    pub(crate) fn getattr_cached(&self, inode: InodeId) -> Result<(Attributes, Duration)> {
        self.follower_getattr(inode)?.map_or_else(|| self.getattr_current(inode), Ok)
    }

    /// Like `getattr_cached`, but never from a follower.
    pub(crate) fn getattr_current(&self, inode: InodeId) -> Result<(Attributes, Duration)> {
        self.past_own_change(inode, || match self.inodes.cached_attr(inode) {
            Some(loaded) => Ok(loaded),
            None => Ok((self.fetch_attr(inode)?, Duration::MAX)),
        })
    }

    /// Implements [`Client::getxattr`](crate::Client::getxattr).
    pub(crate) fn getxattr(&self, inode: InodeId, name: &[u8]) -> Result<Bytes> {
        // The kernel asks for `security.capability` before it writes, and `ls -l` for `security.selinux` of every file.
        let acl = AclKind::of_attribute(name).map_or(InodeFlags::NONE, AclKind::flag);
        if self.has_no_xattrs(inode, acl) {
            return Err(FsError::NoAttribute.into());
        }
        match self.ask_follower(inode, || self.masters.followers().get_xattr(inode, name))? {
            Some(found) => Ok(found.value),
            None => self.masters.namespace().get_xattr(inode, name),
        }
    }

    /// Whether an object is known to have no ordinary extended attributes, and none of these ACLs.
    fn has_no_xattrs(&self, inode: InodeId, acls: InodeFlags) -> bool {
        self.meta_cache
            .attr(inode, |attr, _| attr)
            .is_some_and(|(attr, _)| attr.no_xattrs && !attr.flags().has(acls))
    }

    /// Implements [`Client::listxattr`](crate::Client::listxattr).
    pub(crate) fn listxattr(&self, inode: InodeId) -> Result<Vec<Bytes>> {
        if self.has_no_xattrs(inode, InodeFlags::ACLS) {
            return Ok(Vec::new());
        }
        match self.ask_follower(inode, || self.masters.followers().list_xattr(inode))? {
            Some(found) => Ok(found.value),
            None => self.masters.namespace().list_xattr(inode),
        }
    }

    /// Revalidates the file if the masters have reported a change by another client. Without a read lease, later
    /// changes would not be reported, so every read revalidates. While no master replies, the cached state remains in
    /// use.
    ///
    /// Returns `false` if no master replied.
    pub(crate) fn revalidate(&self, inode: &Inode) -> bool {
        matches!(self.try_revalidate(inode), Ok(()) | Err(ClientError::Refused(_)))
    }

    /// Like `revalidate`, with the reason for a failure.
    pub(crate) fn try_revalidate(&self, inode: &Inode) -> Result<()> {
        // `None` means that the file needs no revalidation.
        let changes = self.inodes.opens().changes(inode.id);
        let Some(changes) = changes else { return Ok(()) };
        // A local change in flight may hide another client's change from this reply. If there is one before or after
        // the request, the file stays due for revalidation.
        let may_hide = || inode.lock().file.may_hide_changes();
        let may_have_hidden = may_hide();
        let result = self.fetch_attr(inode.id);
        match &result {
            Ok(_) if self.meta_cache.is_leased(inode.id) && !may_have_hidden && !may_hide() => {
                self.inodes.opens().revalidated(inode.id, changes)
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(inode = %inode.id, %error, "revalidation failed; reading with the cached state")
            }
        }
        // The caller may go on to read or write, after which the kernel may have pages of the file again.
        self.inodes.opens().gets_pages_as_of(inode.id, changes);
        result.map(drop).map_err(|error| error.stale_in_snapshot(inode.id))
    }

    /// Runs `refresh`, which fetches a file's attributes, so that no local change in flight hides another client's change.
    ///
    /// While its own change awaits a reply, a file sets aside attributes that could result from that change. So this
    /// first waits for such a change, and repeats `refresh` if another one was in flight afterwards.
    pub(crate) fn past_own_change<T>(&self, inode: InodeId, refresh: impl Fn() -> Result<T>) -> Result<T> {
        let is_changed = self.inodes.opens().changes(inode).is_some();
        if !is_changed {
            return refresh();
        }
        let Some(loaded) = self.inodes.get(inode) else { return refresh() };
        self.await_own_change(&loaded)?;
        let refreshed = refresh()?;
        let had_own_change = self.await_own_change(&loaded)?;
        if had_own_change { refresh() } else { Ok(refreshed) }
    }

    /// Waits for a local change that may hide another client's. Returns whether there was one.
    fn await_own_change(&self, inode: &Inode) -> Result<bool> {
        let mut core = inode.lock();
        let has_change = core.file.may_hide_changes();
        while core.file.may_hide_changes() {
            self.masters.check_wait()?;
            core.wait(WAIT_MAX);
        }
        Ok(has_change)
    }

    /// Brings a loaded file's attributes up to date, which needs no request under a read lease. Returns whether it did.
    pub(super) fn make_current(&self, inode: InodeId) -> bool {
        (self.meta_cache.is_leased(inode) && self.inodes.cached_attr(inode).is_some())
            || self.fetch_attr(inode).is_ok()
    }

    /// Returns an open file's attributes. Asks the masters only after another client has changed the file.
    pub(crate) fn file_attr(&self, file: &OpenFile) -> Result<Attributes> {
        self.revalidate(&file.inode);
        let known = file.inode.lock().visible();
        known.map_or_else(|| self.fetch_attr(file.inode()), Ok)
    }

    /// Returns an object's current attributes, if no request is needed.
    pub(crate) fn known_attr(&self, inode: InodeId) -> Option<Attributes> {
        self.inodes.cached_attr(inode).map(|(attr, _)| attr).or_else(|| {
            let is_unchanged = {
                let opens = self.inodes.opens();
                opens.is_open(inode) && opens.changes(inode).is_none()
            };
            if is_unchanged { self.inodes.loaded_attr(inode) } else { None }
        })
    }

    /// Returns an object's current attributes.
    pub(crate) fn current_attr(&self, inode: InodeId) -> Result<Attributes> {
        self.known_attr(inode).map_or_else(|| self.fetch_attr(inode), Ok)
    }

    /// Returns an ACL of the object with these attributes.
    pub(crate) fn acl(&self, attr: &Attributes, kind: AclKind) -> Result<Option<Acl>> {
        if !attr.flags().has(kind.flag()) {
            return Ok(None);
        }
        let cached = self.meta_cache.enter().acl(attr.inode, kind, self.meta_cache.now());
        let acl = match cached {
            Some(acl) => Some(acl),
            None => match self.fetch_acl(attr.inode, kind) {
                Err(error) if error.is(FsError::NoAttribute) => None,
                fetched => fetched?,
            },
        };
        // The masters may not have this client's last `chmod` yet.
        let with_mode = |acl: Acl| if kind == AclKind::Access { acl.with_mode(attr.mode) } else { acl };
        Ok(acl.map(Arc::unwrap_or_clone).map(with_mode))
    }

    pub(super) fn fetch_acl(&self, inode: InodeId, kind: AclKind) -> Result<Option<Arc<Acl>>> {
        let name = kind.attribute();
        // Under a read lease the kernel keeps the reply, so it must be the leader's.
        if !self.meta_cache.is_leased(inode)
            && let Some(found) =
                self.ask_follower(inode, || self.masters.followers().get_xattr(inode, name))?
        {
            return Ok(Acl::parse(&found.value)?.map(Arc::new));
        }
        let requested_at = self.meta_cache.stamp();
        let acl = Acl::parse(&self.masters.namespace().get_xattr(inode, name)?)?.map(Arc::new);
        if let Some(acl) = acl.clone() {
            self.meta_cache.enter().insert_acl(inode, kind, acl, requested_at, self.meta_cache.now());
        }
        Ok(acl)
    }
}
