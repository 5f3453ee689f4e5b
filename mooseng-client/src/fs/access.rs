//! ACLs, and the immutable and append-only flags (docs/design/access-control.md).

use std::sync::Arc;

use mooseng_types::{Acl, AclKind, Attr, FileName, FsError, InodeFlags, InodeId, SetAttr};

use super::Client;
use super::inode::OpenFile;
use crate::cache::AttrReply;
use crate::types::NewNode;
use crate::{ClientError, Result};

const SET_GID: u16 = 0o2000;

impl Client {
    /// Returns an open file's attributes. Asks the masters only after another client has changed the file.
    pub(crate) fn file_attr(&self, file: &OpenFile) -> Result<Attr> {
        self.revalidate(&file.inode);
        let known = file.inode.enter(self).visible();
        known.map_or_else(|| self.fetch_attr(file.inode()), Ok)
    }

    /// Returns an object's current attributes, if no request is needed.
    pub(crate) fn known_attr(&self, inode: InodeId) -> Option<Attr> {
        self.cached_attr(inode).map(|(attr, _)| attr).or_else(|| {
            let is_unchanged = {
                let opens = self.opens();
                opens.is_open(inode) && opens.changes(inode).is_none()
            };
            self.loaded_inode(inode).filter(|_| is_unchanged)?.enter(self).visible()
        })
    }

    /// Returns an object's current attributes.
    pub(crate) fn current_attr(&self, inode: InodeId) -> Result<Attr> {
        self.known_attr(inode).map_or_else(|| self.fetch_attr(inode), Ok)
    }

    /// Returns an ACL of the object with these attributes.
    pub(crate) fn acl(&self, attr: &Attr, kind: AclKind) -> Result<Option<Acl>> {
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

    fn fetch_acl(&self, inode: InodeId, kind: AclKind) -> Result<Option<Arc<Acl>>> {
        let name = kind.attribute();
        // Under a read lease the kernel keeps the reply, so it must be the leader's.
        if !self.meta_cache.is_leased(inode)
            && let Some(found) = self.ask_follower(inode, || self.masters.follower_get_xattr(inode, name))?
        {
            return Ok(Acl::parse(&found.value)?.map(Arc::new));
        }
        let requested_at = self.meta_cache.stamp();
        let acl = Acl::parse(&self.masters.get_xattr(inode, name)?)?.map(Arc::new);
        if let Some(acl) = acl.clone() {
            self.meta_cache.enter().insert_acl((inode, kind), acl, requested_at, self.meta_cache.now());
        }
        Ok(acl)
    }

    /// Sets an ACL, or removes it if `value` has no entries. An access ACL clears set-group-ID unless the caller
    /// `may_set_gid` for the object's group.
    pub(crate) fn set_acl(
        self: &Arc<Self>,
        (inode, kind): (InodeId, AclKind),
        value: &[u8],
        may_set_gid: impl FnOnce(u32) -> bool,
    ) -> Result<()> {
        let _change = self.writable()?;
        let (acl, attr) = (Acl::parse(value)?, self.current_attr(inode)?);
        attr.flags().check_unrestricted()?;
        let access = acl.as_ref().filter(|_| kind == AclKind::Access);
        let clears_set_gid = access.is_some() && attr.mode & SET_GID != 0 && !may_set_gid(attr.gid);
        // `cp -a` and `mv` set the mode of every file through its ACL, which must cost no more than `chmod`.
        if !attr.flags().has(kind.flag()) {
            if let Some(minimal) = access.filter(|acl| acl.is_minimal()) {
                let mode = minimal.applied_to_mode(attr.mode) & !if clears_set_gid { SET_GID } else { 0 };
                return self.setattr(inode, SetAttr { mode: Some(mode), ..SetAttr::default() }).map(drop);
            }
            if acl.is_none() {
                return Ok(());
            }
        }
        // A deferred `chmod` must not arrive after the ACL, whose mask it would replace.
        if let Some(loaded) = self.loaded_inode(inode).filter(|loaded| !loaded.enter(self).attrs.is_sent()) {
            self.flush_and_commit(&loaded, false)?;
        }
        self.change_at_masters(inode, || self.masters.set_acl((inode, kind), acl.as_ref(), clears_set_gid))
    }

    /// Replaces an object's immutable and append-only flags, after storing what has been written to it.
    pub(crate) fn set_flags(self: &Arc<Self>, inode: InodeId, flags: InodeFlags) -> Result<()> {
        let _change = self.writable()?;
        if let Some(loaded) = self.loaded_inode(inode) {
            loaded.enter(self).attrs.publish();
            self.flush_and_commit(&loaded, true)?;
            self.release_leases(&loaded)?;
        }
        self.change_at_masters(inode, || self.masters.set_flags(inode, flags))
    }

    fn change_at_masters(&self, inode: InodeId, change: impl FnOnce() -> Result<AttrReply>) -> Result<()> {
        let begun = self.meta_cache.stamp();
        let changed = change();
        self.meta_cache.changed(inode, changed.as_ref().ok(), begun);
        self.visible(changed?.attr, begun.stamp);
        Ok(())
    }

    /// Creates an object locally if the directory is delegated. Fetches the directory's default ACL if only that is
    /// missing.
    pub(super) fn make_delegated(
        &self,
        (parent, name): (InodeId, &FileName),
        node: (&NewNode, u16),
        open: Option<u64>,
    ) -> Result<Option<Attr>> {
        if self.masters.cell().may_reserve(name) || !self.may_defer_changes() {
            return Ok(None);
        }
        let make = || self.masters.op_queue().make(parent, name, node, open);
        if let Some(created) = make() {
            return Ok(Some(created));
        }
        let lacks_acl = {
            let (mut cache, now) = (self.meta_cache.enter(), self.meta_cache.now());
            cache.attr(parent, now).is_some_and(|known| known.attr.flags().has(InodeFlags::DEFAULT_ACL))
                && cache.is_delegated(parent, now)
                && cache.acl(parent, AclKind::Default, now).is_none()
        };
        if !lacks_acl {
            return Ok(None);
        }
        match self.fetch_acl(parent, AclKind::Default) {
            // The masters report a refusal again, for the create itself.
            Ok(_) | Err(ClientError::Refused(_)) => Ok(make()),
            Err(error) => Err(error),
        }
    }
}
