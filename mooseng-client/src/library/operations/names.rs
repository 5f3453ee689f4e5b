//! Changes of names: create, link, remove and rename.

mod replace;

use std::sync::Arc;

use mooseng_types::permission::Actor;
use mooseng_types::{Accessor, AclKind, Attributes, FileKind, FileName, FsError, InodeFlags, InodeId};

use super::admission::Admission;
use super::attr_reader::AttrReader;
use super::attr_sender::AttrSender;
use super::base::Base;
use super::closed_files::ClosedFiles;
use super::dirs::Directories;
use super::executor::Executor;
use super::inode_table::InodeTable;
use super::quotas::Quotas;
use crate::common::types::{Caller, NewNode, RenameMode};
use crate::pure::cache::{AttrReply, LookupResult, NameChange, OldName, PostOpAttrs};
use crate::pure::writeback::name_order::{RemoveOrder, RemoveStep, RenameOrder, RenameStep};
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::write_gate::Admitted;
use crate::{ClientError, Result};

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
        change: impl FnOnce() -> Result<NameChange>,
    ) -> Result<Option<Attributes>> {
        let begun = self.meta_cache.stamp();
        match change() {
            Ok(change) => {
                let created = change.created.map(|created| created.attr);
                self.meta_cache.names_changed(change, begun);
                Ok(created)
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
            Ok(NameChange::added((parent, name), reply, post_op))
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
        // Only the masters can decide without quota credit: a local create could exceed the quota.
        let credit = self.quotas.for_create(parent, node.caller)?;
        let delegated =
            if credit.is_some() { self.make_delegated(parent, name, node, umasked, open)? } else { None };
        let created = match delegated {
            Some(created) => created,
            None => self.make_at_masters(parent, name, node, umasked, open)?,
        };
        self.masters.credits.lock().created(parent, created.inode);
        Ok(created)
    }

    /// Has the leader create an object. Its reply may delegate the directory, so that later creates are local.
    fn make_at_masters(
        &self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        umasked: u16,
        open: Option<u64>,
    ) -> Result<Attributes> {
        let request = || self.masters.namespace().create(parent, name, node, open, umasked);
        let created = self.change_name(parent, name, request)?;
        if created.kind == FileKind::Directory {
            self.meta_cache.enter().mark_empty(created.inode);
        }
        Ok(created)
    }

    /// Implements [`Client::link`](crate::Client::link).
    pub(crate) fn link(&self, inode: InodeId, parent: InodeId, name: &FileName) -> Result<Attributes> {
        let _change = self.admission.writable()?;
        self.closed_files.flush_closed(None)?;
        self.complete_unnamed(inode)?;
        let _spent = self.quotas.for_link(inode, parent)?;
        let stamp = self.meta_cache.next_stamp();
        let linked = self.change_name(parent, name, || self.masters.namespace().link(inode, parent, name))?;
        Ok(self.inodes.visible(linked, stamp))
    }

    /// Removes a name of anything but a directory. Fails if the sticky bit protects the name from the user `remover`.
    pub(crate) fn unlink(&self, parent: InodeId, name: &FileName, remover: Option<u32>) -> Result<()> {
        let change = self.admission.removable()?;
        let order = RemoveOrder::File { is_ordered: self.closed_files.are_closed_ordered() };
        self.remove(parent, name, order, remover, change, || {
            self.masters.namespace().unlink(parent, name, remover)
        })
    }

    /// Removes an empty directory, with the check of `unlink`.
    pub(crate) fn rmdir(&self, parent: InodeId, name: &FileName, remover: Option<u32>) -> Result<()> {
        let change = self.admission.removable()?;
        self.remove(parent, name, RemoveOrder::Directory, remover, change, || {
            self.masters.namespace().rmdir(parent, name, remover)
        })
    }

    /// Queues the removal of a name under a delegation if possible, and otherwise sends it with `remove`. Without
    /// `admitted` the cell is a mirror, whose leader must decide.
    fn remove(
        &self,
        parent: InodeId,
        name: &FileName,
        order: RemoveOrder,
        remover: Option<u32>,
        admitted: Option<Admitted<'_>>,
        remove: impl FnOnce() -> Result<Option<PostOpAttrs<Attributes>>>,
    ) -> Result<()> {
        let is_directory = order == RemoveOrder::Directory;
        // The flush of closed files leaves out the file that is being removed.
        let unflushed = if is_directory { None } else { self.cached_target(parent, name) };
        let try_queue = |target| {
            self.are_cached_as_visible([target; 2])
                && self.may_remove_cached(parent, name, remover)
                && self.masters.op_queue().remove(parent, name, is_directory).is_some()
        };
        let mut target = None;
        let mut _removal = None;
        for step in order.steps() {
            match step {
                RemoveStep::FlushClosed => self.closed_files.flush_closed(unflushed)?,
                RemoveStep::ReportOpens => {
                    target = self.cached_target(parent, name);
                    _removal = Some(self.begin_removal(target)?);
                }
                RemoveStep::Queue => {
                    let may_queue = admitted.is_some() && self.admission.may_defer_changes();
                    if !may_queue {
                        continue;
                    }
                    if try_queue(target) {
                        return Ok(());
                    }
                    // The queue may have refused only because the directory is not delegated.
                    let is_delegated = self.attr_sender.request_delegation(parent)?;
                    if is_delegated && try_queue(target) {
                        return Ok(());
                    }
                }
            }
        }
        let directory = match target {
            Some(inode) if is_directory => self.inodes.cached_attr(inode),
            _ => None,
        };
        let removed = self.change_names([parent; 2], || {
            if order.flushes_before_request() {
                self.closed_files.flush_closed(unflushed)?;
            }
            Ok(NameChange::removed((parent, name), remove()?))
        });
        if removed.is_ok()
            && let Some((directory, _)) = directory
        {
            // A program that has the directory open may still stat it after the masters have dropped it, so the cache
            // keeps its attributes.
            self.meta_cache.removed(directory);
        }
        removed.map(drop)
    }

    /// Whether the cache shows that the sticky bit does not protect a name from `remover`.
    fn may_remove_cached(&self, parent: InodeId, name: &FileName, remover: Option<u32>) -> bool {
        let Some(uid) = remover else { return true };
        let mut cache = self.meta_cache.enter();
        let now = self.meta_cache.now();
        let object = match cache.resolve(parent, name.as_bytes(), now) {
            LookupResult::Found(cached) => cached.attr,
            LookupResult::Absent => return true,
            LookupResult::Unknown => return false,
        };
        let actor = Actor::One(Accessor { uid, groups: &[] });
        cache.attributes(parent, now).is_some_and(|cached| actor.check_sticky(&cached.attr, &object).is_ok())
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

    /// Prepares to remove a name of this object, or with `None` of an unknown one. Local opens of it that the masters
    /// do not know are reported first, because this may be its last name. If that fails, the name must stay.
    fn begin_removal(&self, of: Option<InodeId>) -> Result<Removal<'_>> {
        let unreported = self.inodes.opens().begin_removal(of);
        let removal = Removal(&self.inodes);
        for inode in unreported {
            let number = self.inodes.opens().begin(inode);
            let reply = self.masters.files().report_open(inode, number);
            self.inodes.opens().end_report(inode, reply)?;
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
        let (old_parent, _) = from;
        let (new_parent, new_name) = to;
        // Only the masters make an exchange or a whiteout, and only they can judge a name that may be reserved, or a
        // move between different quotas.
        let may_queue = mode != RenameMode::Exchange
            && whiteout.is_none()
            && self.admission.may_defer_changes()
            && !self.masters.cell().may_reserve(new_name)
            && self.quotas.are_alike(old_parent, new_parent)?;
        let _spent = whiteout.map(|owner| self.quotas.for_create(old_parent, owner)).transpose()?;
        let targets = || [from, to].map(|(directory, name)| self.cached_target(directory, name));
        let try_queue = |objects, may_replace| {
            self.are_cached_as_visible(objects)
                && [from, to].into_iter().all(|(parent, name)| self.may_remove_cached(parent, name, remover))
                && self.masters.op_queue().rename(from, to, may_replace).is_some()
        };
        let order = match may_queue {
            true => RenameOrder::Queueable { is_ordered: self.closed_files.are_closed_ordered() },
            false => RenameOrder::AtMasters,
        };
        // `moved` and `existing` are the objects at the old name and at the new one, as far as the cache knows them.
        let mut moved = None;
        let mut existing = None;
        let mut _removal = None;
        for step in order.steps() {
            match step {
                RenameStep::QueueBehindContents => {
                    let [moved, existing] = targets();
                    let may_replace = match moved {
                        Some(moved) if existing.is_some() && mode == RenameMode::Replace => {
                            self.closed_files.secure_content(moved)?
                        }
                        _ => false,
                    };
                    let _removal = self.begin_removal(existing)?;
                    if try_queue([moved, existing], may_replace) {
                        return Ok(());
                    }
                }
                RenameStep::FlushClosed => self.closed_files.flush_closed(None)?,
                RenameStep::SecureReplacement => self.secure_replacement(from, to, mode)?,
                RenameStep::ReportOpens => {
                    [moved, existing] = targets();
                    _removal = Some(self.begin_removal(existing)?);
                }
                RenameStep::Queue => {
                    if try_queue([moved, existing], mode == RenameMode::Replace) {
                        return Ok(());
                    }
                }
            }
        }
        let renamed = self.change_names([old_parent, new_parent], || {
            let post_op = match whiteout {
                Some(owner) => self.masters.namespace().whiteout(from, to, mode, owner, remover)?,
                None => self.masters.namespace().rename(from, to, mode, remover)?,
            };
            let old_name = match mode {
                RenameMode::Exchange => OldName::Exchanged(existing),
                _ if whiteout.is_some() => OldName::Whiteout,
                _ => OldName::Removed,
            };
            Ok(NameChange::renamed(from, to, moved, old_name, post_op))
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
        let queue_create = || self.masters.op_queue().make(parent, name, node, umasked, open);
        if let Some(created) = queue_create() {
            return Ok(Some(created));
        }

        // The new object's permissions depend on the default ACL, so the queue refuses while that is not cached.
        if !self.lacks_default_acl(parent) {
            return Ok(None);
        }
        match self.attrs.fetch_acl(parent, AclKind::Default) {
            // The masters report a refusal again, for the create itself.
            Ok(_) | Err(ClientError::Refused(_)) => Ok(queue_create()),
            Err(error) => Err(error),
        }
    }

    /// Whether a directory is delegated and has a default ACL that is not cached.
    fn lacks_default_acl(&self, directory: InodeId) -> bool {
        let mut cache = self.meta_cache.enter();
        let now = self.meta_cache.now();
        cache.attributes(directory, now).is_some_and(|known| known.attr.flags().has(InodeFlags::DEFAULT_ACL))
            && cache.is_delegated(directory, now)
            && cache.acl(directory, AclKind::Default, now).is_none()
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
