//! Namespace operations: lookup, create, link, remove and rename.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::permission::Actor;
use mooseng_types::{Accessor, Attr, FileKind, FileName, FsError, InodeId};

use super::Client;
use crate::cache::prefetch::Wanted;
use crate::cache::{AttrReply, Dentry, LookupResult, PostOpAttrs, Target};
use crate::runtime::write_gate::Admitted;
use crate::types::{Caller, NewNode, RenameMode};
use crate::{ClientError, Result};

/// Lookups in a directory within this time count as one series.
const SERIES_WINDOW: Duration = Duration::from_secs(1);

/// The result of a namespace change.
pub(super) struct Changed {
    /// The changed dentries.
    pub(super) names: Vec<Dentry>,
    /// Post-operation attributes; `None` if the masters do not send them.
    pub(super) post_op: Option<PostOpAttrs>,
    /// The object that was created or linked.
    pub(super) created: Option<AttrReply>,
}

impl Client {
    /// Looks up `name` in `parent` at the masters, bypassing the cache.
    pub fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attr> {
        let parent = self.rooted(parent);
        let requested_at = self.meta_cache.stamp();
        let found = self.masters.lookup(parent, name);
        let now = self.meta_cache.stamp();
        let insert_name = |target, leased| {
            let name = (parent, bytes(name), target);
            self.meta_cache.enter().insert_name(name, leased, requested_at, now.stamp, now.at);
        };
        match found {
            Ok((reply, parent_leased)) => {
                insert_name(Target::To(reply.attr.inode), parent_leased);
                self.meta_cache.insert_attr(&reply, requested_at);
                Ok(self.exported(self.visible(reply.attr, requested_at.stamp)))
            }
            Err(error) => {
                if error.is(FsError::NotFound) {
                    insert_name(Target::Nowhere, false);
                }
                Err(error)
            }
        }
    }

    /// Like `lookup`, for callers that cache the result. Also returns how long it may be cached, if less than
    /// configured. The result is as current as the client's consistency level requires.
    pub fn lookup_cached(&self, parent: InodeId, name: &FileName) -> Result<(Attr, Duration)> {
        let parent = self.rooted(parent);
        let (attr, ttl) =
            self.follower_lookup(parent, name)?.map_or_else(|| self.lookup_current(parent, name), Ok)?;
        Ok((self.exported(attr), ttl))
    }

    /// Like `lookup_cached`, but never from a follower.
    pub(crate) fn lookup_current(&self, parent: InodeId, name: &FileName) -> Result<(Attr, Duration)> {
        if let Some(cached) = self.cached_lookup(parent, name) {
            self.dir_prefetch().hit(parent);
            return cached;
        }
        let now = self.meta_cache.now();
        while let Some(wanted) = self.wanted_of(parent, now) {
            let page = match self.readdir_current(parent, wanted.cookie, wanted.entries_max, true) {
                Ok(page) => page,
                // The single lookup below reports the error, if there is one.
                Err(ClientError::Refused(_)) => break,
                // Do not wait a second time for masters that do not reply.
                Err(error) => return Err(error),
            };
            let next = page.entries.last().map(|last| last.cookie).filter(|_| !page.end);
            let until = now + self.config.cache_ttl().max(SERIES_WINDOW);
            self.dir_prefetch().fetched(parent, page.entries.len(), next, until);
            if let Some(cached) = self.cached_lookup(parent, name) {
                return cached;
            }
        }
        let found = self.lookup(parent, name);
        if found.is_ok() || found.as_ref().is_err_and(|error| error.is(FsError::NotFound)) {
            self.dir_prefetch().record_lookup(
                parent,
                found.is_ok(),
                now,
                self.config.cache_ttl().max(SERIES_WINDOW),
            );
        }
        Ok((found?, Duration::MAX))
    }

    /// Returns the page of a directory worth prefetching before the next lookup in it.
    fn wanted_of(&self, parent: InodeId, now: Duration) -> Option<Wanted> {
        if self.config.cache_ttl().is_zero() && !self.meta_cache.enter().has_lease(parent, now) {
            // None of the page would be cached.
            return None;
        }
        let names = self.meta_cache.enter().names_in(parent, now);
        self.dir_prefetch().wanted(parent, names, now)
    }

    fn cached_lookup(&self, parent: InodeId, name: &FileName) -> Option<Result<(Attr, Duration)>> {
        let lookup = self.meta_cache.enter().lookup(parent, name.as_bytes(), self.meta_cache.now());
        match lookup {
            LookupResult::Found(cached) => {
                // Files that are open here may have been written to.
                let (attr, remaining) = self
                    .meta_cache
                    .attr(cached.attr.inode, |attr, requested_at| self.visible(attr, requested_at))?;
                Some(Ok((attr, remaining.min(cached.left))))
            }
            LookupResult::Absent => Some(Err(FsError::NotFound.into())),
            LookupResult::Unknown => None,
        }
    }

    /// Changes names in these directories and updates the cache.
    pub(super) fn change_names(
        &self,
        directories: [InodeId; 2],
        change: impl FnOnce() -> Result<Changed>,
    ) -> Result<Option<Attr>> {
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
    pub(super) fn change_name(
        &self,
        parent: InodeId,
        name: &FileName,
        change: impl FnOnce() -> Result<(AttrReply, Option<PostOpAttrs>)>,
    ) -> Result<Attr> {
        let created = self.change_names([parent; 2], || {
            let (reply, post_op) = change()?;
            let names = vec![(parent, bytes(name), Target::To(reply.attr.inode))];
            Ok(Changed { names, post_op, created: Some(reply) })
        });
        created?.ok_or_else(|| FsError::Io.into())
    }

    /// Creates a directory, link, device, pipe, socket, or a regular file without opening it.
    pub fn make(&self, parent: InodeId, name: &FileName, node: &NewNode) -> Result<Attr> {
        self.make_masked(parent, name, node, 0)
    }

    /// Like `make`, and applies `umask` unless the directory has a default ACL.
    pub(crate) fn make_masked(
        &self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        umask: u16,
    ) -> Result<Attr> {
        let parent = self.rooted(parent);
        let _change = self.writable()?;
        let (node, umasked) = self.new_node(node, umask);
        if let Some(created) = self.make_delegated((parent, name), (&node, umasked), None)? {
            return Ok(self.exported(created));
        }
        let created =
            self.change_name(parent, name, || self.masters.create(parent, name, &node, None, umasked))?;
        if created.kind == FileKind::Directory {
            self.meta_cache.enter().mark_empty(created.inode);
        }
        Ok(self.exported(created))
    }

    /// Creates a hard link.
    pub fn link(self: &Arc<Self>, inode: InodeId, parent: InodeId, name: &FileName) -> Result<Attr> {
        let parent = self.rooted(parent);
        let _change = self.writable()?;
        self.flush_closed(None)?;
        self.complete_unnamed(inode)?;
        let stamp = self.next_stamp();
        let linked = self.change_name(parent, name, || self.masters.link(inode, parent, name))?;
        Ok(self.exported(self.visible(linked, stamp)))
    }

    /// Removes a name of anything but a directory.
    pub fn unlink(self: &Arc<Self>, parent: InodeId, name: &FileName) -> Result<()> {
        self.unlink_as(parent, name, None)
    }

    /// Like `unlink`, but fails if the sticky bit protects the name from the user `remover`.
    pub(crate) fn unlink_as(
        self: &Arc<Self>,
        parent: InodeId,
        name: &FileName,
        remover: Option<u32>,
    ) -> Result<()> {
        let parent = self.rooted(parent);
        let change = self.removable()?;
        let (target, is_ordered) = (self.cached_target(parent, name), self.are_closed_ordered());
        if !is_ordered {
            self.flush_closed(target)?;
        }
        self.remove((parent, name), false, remover, change, || {
            if is_ordered {
                self.flush_closed(target)?;
            }
            self.masters.unlink(parent, name, remover)
        })
    }

    /// Removes an empty directory.
    pub fn rmdir(&self, parent: InodeId, name: &FileName) -> Result<()> {
        self.rmdir_as(parent, name, None)
    }

    /// Like `rmdir`, with the check of `unlink_as`.
    pub(crate) fn rmdir_as(&self, parent: InodeId, name: &FileName, remover: Option<u32>) -> Result<()> {
        let parent = self.rooted(parent);
        let change = self.removable()?;
        self.remove((parent, name), true, remover, change, || self.masters.rmdir(parent, name, remover))
    }

    fn remove(
        &self,
        (parent, name): (InodeId, &FileName),
        is_directory: bool,
        remover: Option<u32>,
        change: Option<Admitted<'_>>,
        remove: impl FnOnce() -> Result<Option<PostOpAttrs>>,
    ) -> Result<()> {
        let (names, of) = (vec![(parent, bytes(name), Target::Nowhere)], self.cached_target(parent, name));
        let _removal = self.begin_removal(of)?;
        let remove_here = || {
            self.are_cached_as_visible([of; 2])
                && self.may_remove_cached((parent, name), remover)
                && self.masters.op_queue().remove(parent, name, is_directory).is_some()
        };
        let may_queue = change.is_some() && self.may_defer_changes();
        if may_queue && (remove_here() || self.request_delegation(parent)? && remove_here()) {
            return Ok(());
        }
        let directory = of.filter(|_| is_directory).and_then(|of| self.cached_attr(of));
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
    fn may_remove_cached(&self, (parent, name): (InodeId, &FileName), remover: Option<u32>) -> bool {
        let Some(uid) = remover else { return true };
        let (mut cache, now) = (self.meta_cache.enter(), self.meta_cache.now());
        let object = match cache.lookup(parent, name.as_bytes(), now) {
            LookupResult::Found(cached) => cached.attr,
            LookupResult::Absent => return true,
            LookupResult::Unknown => return false,
        };
        let actor = Actor::One(Accessor { uid, groups: &[] });
        cache.attr(parent, now).is_some_and(|it| actor.check_sticky(&it.attr, &object).is_ok())
    }

    /// Returns the inode that a name refers to in the cache.
    fn cached_target(&self, directory: InodeId, name: &FileName) -> Option<InodeId> {
        match self.meta_cache.enter().lookup(directory, name.as_bytes(), self.meta_cache.now()) {
            LookupResult::Found(cached) => Some(cached.attr.inode),
            LookupResult::Absent | LookupResult::Unknown => None,
        }
    }

    /// Whether the cached attributes of these objects match what programs see. The cache lacks writes made since a file
    /// was opened.
    pub(super) fn are_cached_as_visible(&self, inodes: [Option<InodeId>; 2]) -> bool {
        inodes.into_iter().flatten().all(|inode| {
            let visible = self.loaded_attr(inode);
            let cached = self.meta_cache.enter().attr(inode, self.meta_cache.now());
            visible.is_none_or(|visible| {
                cached.is_some_and(|cached| cached.attr.content_version == visible.content_version)
            })
        })
    }

    /// Prepares to remove a name of this object. Local opens of it that the masters do not know are reported first,
    /// because this may be its last name. If that fails, the name must stay.
    fn begin_removal(&self, of: Option<InodeId>) -> Result<Removal<'_>> {
        let unreported = self.opens().begin_removal(of);
        let removal = Removal(self);
        for inode in unreported {
            let number = self.opens().begin(inode);
            let reply = self.masters.open(inode, number);
            let mut opens = self.opens();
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

    /// Renames an entry.
    pub fn rename(
        self: &Arc<Self>,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        mode: RenameMode,
    ) -> Result<()> {
        self.rename_with(from, to, mode, None, None)
    }

    /// Like `rename`. With `whiteout`, the old name then refers to a whiteout of that owner (`RENAME_WHITEOUT`).
    pub(crate) fn rename_with(
        self: &Arc<Self>,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        mode: RenameMode,
        whiteout: Option<Caller>,
        remover: Option<u32>,
    ) -> Result<()> {
        let [from, to] = [from, to].map(|(directory, name)| (self.rooted(directory), name));
        let _change = self.writable()?;
        let may_queue = mode != RenameMode::Exchange
            && whiteout.is_none()
            && self.may_defer_changes()
            && !self.masters.cell().may_reserve(to.1);
        let targets = || [from, to].map(|(directory, name)| self.cached_target(directory, name));
        let queue = |objects, may_replace| {
            self.are_cached_as_visible(objects)
                && [from, to].into_iter().all(|name| self.may_remove_cached(name, remover))
                && self.masters.op_queue().rename(from, to, may_replace).is_some()
        };
        // A program that renames a finished file into place relies on its content, and the old file is gone.
        if may_queue && self.are_closed_ordered() {
            let [moved, there] = targets();
            let may_replace = match moved.filter(|_| there.is_some() && mode == RenameMode::Replace) {
                Some(moved) => self.secure_content(moved)?,
                None => false,
            };
            let _removal = self.begin_removal(there)?;
            if queue([moved, there], may_replace) {
                return Ok(());
            }
        }
        self.flush_closed(None)?;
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

    /// The target of a symbolic link.
    pub fn readlink(&self, inode: InodeId) -> Result<Bytes> {
        match self.ask_follower(inode, || self.masters.follower_readlink(inode))? {
            Some(found) => Ok(found.value),
            None => self.masters.readlink(inode),
        }
    }
}

/// A guard for a removal in progress.
struct Removal<'a>(&'a Client);

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        self.0.opens().end_removal();
    }
}

fn bytes(name: &FileName) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}
