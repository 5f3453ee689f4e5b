//! Changes of names: create, link, remove and rename.

mod replace;

use std::sync::Arc;

use mooseng_types::permission::Actor;
use mooseng_types::{Accessor, AclKind, Attributes, FileKind, FileName, FsError, InodeFlags, InodeId};

use super::admission::Admission;
use super::attr_reader::AttrReader;
use super::attr_sender::AttrSender;
use super::closed_files::ClosedFiles;
use super::dirs::Directories;
use super::dirs::lookup::bytes;
use super::executor::Executor;
use super::inode_table::InodeTable;
use super::quotas::Quotas;
use super::services::Base;
use crate::cache::{AttrReply, Dentry, LookupResult, PostOpAttrs, Target};
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::write_gate::Admitted;
use crate::types::{Caller, NewNode, RenameMode};
use crate::{ClientError, Result};

/// The result of a namespace change.
pub(super) struct Changed {
    /// The changed dentries.
    pub(super) names: Vec<Dentry>,
    /// Post-operation attributes; `None` if the masters do not send them.
    pub(super) post_op: Option<PostOpAttrs<Attributes>>,
    /// The object that was created or linked.
    pub(super) created: Option<AttrReply<Attributes>>,
}

/// Creates, links, removes and renames names.
#[derive(Debug)]
pub(crate) struct Names {
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    admission: Arc<Admission>,
    inodes: Arc<InodeTable>,
    attrs: Arc<AttrReader>,
    dirs: Arc<Directories>,
    attr_sender: Arc<AttrSender>,
    executor: Arc<Executor>,
    closed_files: Arc<ClosedFiles>,
    quotas: Arc<Quotas>,
}

impl Names {
    pub(super) fn new(
        base: &Base<'_>,
        attrs: &Arc<AttrReader>,
        dirs: &Arc<Directories>,
        attr_sender: &Arc<AttrSender>,
        executor: &Arc<Executor>,
        closed_files: &Arc<ClosedFiles>,
        quotas: &Arc<Quotas>,
    ) -> Arc<Self> {
        Arc::new(Self {
            masters: Arc::clone(&base.services.masters),
            meta_cache: Arc::clone(&base.services.meta_cache),
            admission: Arc::clone(&base.admission),
            inodes: Arc::clone(&base.inodes),
            attrs: Arc::clone(attrs),
            dirs: Arc::clone(dirs),
            attr_sender: Arc::clone(attr_sender),
            executor: Arc::clone(executor),
            closed_files: Arc::clone(closed_files),
            quotas: Arc::clone(quotas),
        })
    }

    /// Changes names in these directories and updates the cache.
    fn change_names(
        &self,
        directories: [InodeId; 2],
        change: impl FnOnce() -> Result<Changed>,
    ) -> Result<Option<Attributes>> {
        let begun = self.meta_cache.stamp();
        match change() {
            Ok(Changed { names, post_op, created }) => {
                match post_op {
                    Some(post_op) => self.meta_cache.names_changed(names, &post_op, created.as_ref(), begun),
                    // Anything may have changed.
                    None => self.meta_cache.enter().new_epoch(),
                }
                Ok(created.map(|created| created.attr))
            }
            Err(error) => {
                // The outcome may be unknown, and the cached names may have been wrong.
                self.meta_cache.invalidate(directories);
                Err(error)
            }
        }
    }

    /// Like `change_names`, for a change that adds a name for an object.
    fn change_name(
        &self,
        parent: InodeId,
        name: &FileName,
        change: impl FnOnce() -> Result<(AttrReply<Attributes>, Option<PostOpAttrs<Attributes>>)>,
    ) -> Result<Attributes> {
        let created = self.change_names([parent; 2], || {
            let (reply, post_op) = change()?;
            let names = vec![(parent, bytes(name), Target::To(reply.attr.inode))];
            Ok(Changed { names, post_op, created: Some(reply) })
        });
        created?.ok_or_else(|| FsError::Io.into())
    }

    /// Creates an object without opening it. Applies `umask` unless the directory has a default ACL.
    pub(crate) fn make(
        &self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        umask: u16,
    ) -> Result<Attributes> {
        let _change = self.admission.writable()?;
        let (node, umasked) = self.admission.new_node(node, umask);
        self.create(parent, name, &node, umasked, None)
    }

    /// Creates an object, locally if possible. `open` is the number under which a file stays open.
    pub(super) fn create(
        &self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        umasked: u16,
        open: Option<u64>,
    ) -> Result<Attributes> {
        let spent = self.quotas.for_create(parent, node.caller)?;
        let created = if spent.is_some()
            && let Some(created) = self.make_delegated(parent, name, node, umasked, open)?
        {
            created
        } else {
            let created =
                self.change_name(parent, name, || self.masters.create(parent, name, node, open, umasked))?;
            if created.kind == FileKind::Directory {
                self.meta_cache.enter().mark_empty(created.inode);
            }
            created
        };
        self.masters.credits.lock().created(parent, created.inode);
        Ok(created)
    }

    /// Implements [`Client::link`](crate::Client::link).
    pub(crate) fn link(&self, inode: InodeId, parent: InodeId, name: &FileName) -> Result<Attributes> {
        let _change = self.admission.writable()?;
        self.closed_files.flush_closed(None)?;
        self.complete_unnamed(inode)?;
        let _spent = self.quotas.for_link(inode, parent)?;
        let stamp = self.meta_cache.next_stamp();
        let linked = self.change_name(parent, name, || self.masters.link(inode, parent, name))?;
        Ok(self.inodes.visible(linked, stamp))
    }

    /// Removes a name of anything but a directory. Fails if the sticky bit protects the name from the user `remover`.
    pub(crate) fn unlink(&self, parent: InodeId, name: &FileName, remover: Option<u32>) -> Result<()> {
        let change = self.admission.removable()?;
        let (target, is_ordered) = (self.cached_target(parent, name), self.closed_files.are_closed_ordered());
        if !is_ordered {
            self.closed_files.flush_closed(target)?;
        }
        self.remove(parent, name, false, remover, change, || {
            if is_ordered {
                self.closed_files.flush_closed(target)?;
            }
            self.masters.unlink(parent, name, remover)
        })
    }

    /// Removes an empty directory, with the check of `unlink`.
    pub(crate) fn rmdir(&self, parent: InodeId, name: &FileName, remover: Option<u32>) -> Result<()> {
        let change = self.admission.removable()?;
        self.remove(parent, name, true, remover, change, || self.masters.rmdir(parent, name, remover))
    }

    fn remove(
        &self,
        parent: InodeId,
        name: &FileName,
        is_directory: bool,
        remover: Option<u32>,
        change: Option<Admitted<'_>>,
        remove: impl FnOnce() -> Result<Option<PostOpAttrs<Attributes>>>,
    ) -> Result<()> {
        let (names, of) = (vec![(parent, bytes(name), Target::Nowhere)], self.cached_target(parent, name));
        let _removal = self.begin_removal(of)?;
        let remove_here = || {
            self.are_cached_as_visible([of; 2])
                && self.may_remove_cached(parent, name, remover)
                && self.masters.op_queue().remove(parent, name, is_directory).is_some()
        };
        let may_queue = change.is_some() && self.admission.may_defer_changes();
        if may_queue && (remove_here() || self.attr_sender.request_delegation(parent)? && remove_here()) {
            return Ok(());
        }
        let directory = of.filter(|_| is_directory).and_then(|of| self.inodes.cached_attr(of));
        let removed = self.change_names([parent; 2], || {
            let post_op = remove()?.filter(|post_op| !post_op.others.is_empty());
            Ok(Changed { names, post_op, created: None })
        });
        if let (Ok(_), Some((directory, _))) = (&removed, directory) {
            // A program that has it open may still stat it after the masters have dropped it.
            self.meta_cache.removed(directory);
        }
        removed.map(drop)
    }

    /// Whether the cache shows that the sticky bit does not protect a name from `remover`.
    fn may_remove_cached(&self, parent: InodeId, name: &FileName, remover: Option<u32>) -> bool {
        let Some(uid) = remover else { return true };
        let (mut cache, now) = (self.meta_cache.enter(), self.meta_cache.now());
        let object = match cache.resolve(parent, name.as_bytes(), now) {
            LookupResult::Found(cached) => cached.attr,
            LookupResult::Absent => return true,
            LookupResult::Unknown => return false,
        };
        let actor = Actor::One(Accessor { uid, groups: &[] });
        cache.attributes(parent, now).is_some_and(|it| actor.check_sticky(&it.attr, &object).is_ok())
    }

    /// Returns the inode that a name refers to in the cache.
    fn cached_target(&self, directory: InodeId, name: &FileName) -> Option<InodeId> {
        match self.meta_cache.enter().resolve(directory, name.as_bytes(), self.meta_cache.now()) {
            LookupResult::Found(cached) => Some(cached.attr.inode),
            LookupResult::Absent | LookupResult::Unknown => None,
        }
    }

    /// Whether the cached attributes of these objects match what programs see. The cache lacks writes made since a file
    /// was opened.
    fn are_cached_as_visible(&self, inodes: [Option<InodeId>; 2]) -> bool {
        inodes.into_iter().flatten().all(|inode| {
            let visible = self.inodes.loaded_attr(inode);
            let cached = self.meta_cache.enter().attributes(inode, self.meta_cache.now());
            visible.is_none_or(|visible| {
                cached.is_some_and(|cached| cached.attr.content_version == visible.content_version)
            })
        })
    }

    /// Prepares to remove a name of this object. Local opens of it that the masters do not know are reported first,
    /// because this may be its last name. If that fails, the name must stay.
    fn begin_removal(&self, of: Option<InodeId>) -> Result<Removal<'_>> {
        let unreported = self.inodes.opens().begin_removal(of);
        let removal = Removal(&self.inodes);
        for inode in unreported {
            let number = self.inodes.opens().begin(inode);
            let reply = self.masters.open(inode, number);
            let mut opens = self.inodes.opens();
            opens.end(inode, reply.is_ok());
            if reply.is_ok() {
                // That request opened no new handle.
                opens.closed(inode);
            }
            drop(opens);
            match reply {
                // Another client has removed it, or this client may not open it, so there is nothing to preserve.
                Ok(_) | Err(ClientError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(removal)
    }

    /// Renames an entry. With `whiteout`, the old name then refers to a whiteout of that owner (`RENAME_WHITEOUT`).
    pub(crate) fn rename(
        &self,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        mode: RenameMode,
        whiteout: Option<Caller>,
        remover: Option<u32>,
    ) -> Result<()> {
        let _change = self.admission.writable()?;
        let may_queue = mode != RenameMode::Exchange
            && whiteout.is_none()
            && self.admission.may_defer_changes()
            && !self.masters.cell().may_reserve(to.1)
            && self.quotas.are_alike(from.0, to.0)?;
        let _spent = whiteout.map(|owner| self.quotas.for_create(from.0, owner)).transpose()?;
        let targets = || [from, to].map(|(directory, name)| self.cached_target(directory, name));
        let queue = |objects, may_replace| {
            self.are_cached_as_visible(objects)
                && [from, to].into_iter().all(|(parent, name)| self.may_remove_cached(parent, name, remover))
                && self.masters.op_queue().rename(from, to, may_replace).is_some()
        };
        // A program that renames a finished file into place relies on its content, and the old file is gone.
        if may_queue && self.closed_files.are_closed_ordered() {
            let [moved, there] = targets();
            let may_replace = match moved.filter(|_| there.is_some() && mode == RenameMode::Replace) {
                Some(moved) => self.closed_files.secure_content(moved)?,
                None => false,
            };
            let _removal = self.begin_removal(there)?;
            if queue([moved, there], may_replace) {
                return Ok(());
            }
        }
        self.closed_files.flush_closed(None)?;
        self.secure_replacement(from, to, mode)?;
        let [moved, there] = targets();
        let _removal = self.begin_removal(there)?;
        if may_queue && queue([moved, there], mode == RenameMode::Replace) {
            return Ok(());
        }
        let renamed = self.change_names([from.0, to.0], || {
            let post_op = match whiteout {
                Some(owner) => self.masters.whiteout(from, to, mode, owner, remover)?,
                None => self.masters.rename(from, to, mode, remover)?,
            };
            let post_op = post_op.filter(|post_op| !post_op.others.is_empty());
            let target = |to: Option<InodeId>| {
                let is_right =
                    to.filter(|to| post_op.as_ref().is_some_and(|post_op| post_op.others.contains(to)));
                is_right.map_or(Target::Somewhere, Target::To)
            };
            let old = match mode {
                RenameMode::Exchange => target(there),
                _ if whiteout.is_some() => Target::Somewhere,
                _ => Target::Nowhere,
            };
            let names = vec![(from.0, bytes(from.1), old), (to.0, bytes(to.1), target(moved))];
            Ok(Changed { names, post_op, created: None })
        });
        renamed.map(drop)
    }

    /// Implements [`Client::sync_directory`](crate::Client::sync_directory).
    pub(crate) fn sync_directory(&self, directory: InodeId) -> Result<()> {
        self.masters.flush_ops()?;
        self.masters.op_queue().check_rejections(Some(directory))
    }

    /// Creates an object locally if the directory is delegated. Fetches the directory's default ACL if only that is
    /// missing.
    fn make_delegated(
        &self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        umasked: u16,
        open: Option<u64>,
    ) -> Result<Option<Attributes>> {
        if self.masters.cell().may_reserve(name) || !self.admission.may_defer_changes() {
            return Ok(None);
        }
        let make = || self.masters.op_queue().make(parent, name, node, umasked, open);
        if let Some(created) = make() {
            return Ok(Some(created));
        }
        let lacks_acl = {
            let (mut cache, now) = (self.meta_cache.enter(), self.meta_cache.now());
            cache.attributes(parent, now).is_some_and(|known| known.attr.flags().has(InodeFlags::DEFAULT_ACL))
                && cache.is_delegated(parent, now)
                && cache.acl(parent, AclKind::Default, now).is_none()
        };
        if !lacks_acl {
            return Ok(None);
        }
        match self.attrs.fetch_acl(parent, AclKind::Default) {
            // The masters report a refusal again, for the create itself.
            Ok(_) | Err(ClientError::Refused(_)) => Ok(make()),
            Err(error) => Err(error),
        }
    }

    /// Implements [`Client::sync_names`](crate::Client::sync_names).
    pub(crate) fn sync_names(&self) -> Result<()> {
        self.masters.flush_ops()?;
        self.masters.op_queue().check_rejections(None)
    }
}

/// A guard for a removal in progress.
struct Removal<'a>(&'a InodeTable);

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        self.0.opens().end_removal();
    }
}
