//! Namespace operations: lookup, create, link, remove and rename.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Attr, FileKind, FileName, FsError, InodeId};

use super::lookup_ahead::Wanted;
use super::{NewNode, RenameMode};
use crate::client::Client;
use crate::session::{Leads, Left, Looked, Name, ToldAttr};
use crate::{ClientError, Result};

/// Lookups in a directory within this time count as one series.
const IN_A_ROW: Duration = Duration::from_secs(1);

/// The result of a namespace change.
pub(super) struct Changed {
    /// The changed dentries.
    pub(super) names: Vec<Name>,
    /// Post-operation attributes; `None` if the masters do not send them.
    pub(super) left: Option<Left>,
    /// The object that was created or linked.
    pub(super) made: Option<ToldAttr>,
}

impl Client {
    /// Looks up `name` in `parent` at the masters, bypassing the cache.
    pub fn lookup(&self, parent: InodeId, name: &FileName) -> Result<Attr> {
        let asked = self.beliefs.ask();
        let found = self.masters.lookup(parent, name);
        let now = self.beliefs.ask();
        let learn_name = |leads, leased| {
            let name = (parent, bytes(name), leads);
            self.beliefs.enter().learn_name(name, leased, asked, now.stamp, now.at);
        };
        match found {
            Ok((told, parent_leased)) => {
                learn_name(Leads::To(told.attr.inode), parent_leased);
                self.beliefs.learn(&told, asked);
                Ok(self.seen(told.attr, asked.stamp))
            }
            Err(error) => {
                if error.is(FsError::NotFound) {
                    learn_name(Leads::Nowhere, false);
                }
                Err(error)
            }
        }
    }

    /// Like `lookup`, for callers that cache the result. Also returns how long it may be cached, if less than
    /// configured.
    pub fn lookup_believed(&self, parent: InodeId, name: &FileName) -> Result<(Attr, Duration)> {
        if let Some(known) = self.known_name(parent, name) {
            self.lookups_ahead().hit(parent);
            return known;
        }
        let now = self.beliefs.now();
        while let Some(wanted) = self.wanted_of(parent, now) {
            let page = match self.readdir(parent, wanted.cookie, wanted.entries_max, true) {
                Ok(page) => page,
                // The single lookup below reports the error, if there is one.
                Err(ClientError::Refused(_)) => break,
                // Do not wait a second time for masters that do not reply.
                Err(error) => return Err(error),
            };
            let next = page.entries.last().map(|last| last.cookie).filter(|_| !page.end);
            let until = now + self.config.believed().max(IN_A_ROW);
            self.lookups_ahead().fetched(parent, page.entries.len(), next, until);
            if let Some(known) = self.known_name(parent, name) {
                return known;
            }
        }
        let found = self.lookup(parent, name);
        if found.is_ok() || found.as_ref().is_err_and(|error| error.is(FsError::NotFound)) {
            self.lookups_ahead().asked(parent, found.is_ok(), now, self.config.believed().max(IN_A_ROW));
        }
        Ok((found?, Duration::MAX))
    }

    /// Returns the page of a directory worth prefetching before the next lookup in it.
    fn wanted_of(&self, parent: InodeId, now: Duration) -> Option<Wanted> {
        if self.config.believed().is_zero() && !self.beliefs.enter().has_lease(parent, now) {
            // None of the page would be cached.
            return None;
        }
        let names = self.beliefs.enter().names_in(parent, now);
        self.lookups_ahead().wanted(parent, names, now)
    }

    fn known_name(&self, parent: InodeId, name: &FileName) -> Option<Result<(Attr, Duration)>> {
        let looked = self.beliefs.enter().lookup(parent, name.as_bytes(), self.beliefs.now());
        match looked {
            Looked::Found(known) => {
                // Files that are open here may have been written to.
                let (attr, left) =
                    self.beliefs.attr(known.attr.inode, |attr, asked| self.seen(attr, asked))?;
                Some(Ok((attr, left.min(known.left))))
            }
            Looked::Absent => Some(Err(FsError::NotFound.into())),
            Looked::Unknown => None,
        }
    }

    /// Changes names in these directories and updates the cache.
    pub(super) fn change_names(
        &self,
        directories: [InodeId; 2],
        change: impl FnOnce() -> Result<Changed>,
    ) -> Result<Option<Attr>> {
        let begun = self.beliefs.ask();
        match change() {
            Ok(Changed { names, left, made }) => {
                match left {
                    Some(left) => self.beliefs.names_changed(names, &left, made.as_ref(), begun),
                    // Anything may have changed.
                    None => self.beliefs.enter().begin_anew(),
                }
                Ok(made.map(|made| made.attr))
            }
            Err(error) => {
                // The outcome may be unknown, and the cached names may have been wrong.
                self.beliefs.forget(directories);
                Err(error)
            }
        }
    }

    /// Like `change_names`, for a change that adds a name for an object.
    pub(super) fn change_name(
        &self,
        parent: InodeId,
        name: &FileName,
        change: impl FnOnce() -> Result<(ToldAttr, Option<Left>)>,
    ) -> Result<Attr> {
        let made = self.change_names([parent; 2], || {
            let (told, left) = change()?;
            let names = vec![(parent, bytes(name), Leads::To(told.attr.inode))];
            Ok(Changed { names, left, made: Some(told) })
        });
        made?.ok_or_else(|| FsError::Io.into())
    }

    /// Creates a directory, link, device, pipe, socket, or a regular file without opening it.
    pub fn make(&self, parent: InodeId, name: &FileName, node: &NewNode) -> Result<Attr> {
        self.writable()?;
        if let Some(made) = self.masters.teller().make(parent, name, node, None) {
            return Ok(made);
        }
        let made = self.change_name(parent, name, || self.masters.create(parent, name, node, None))?;
        if made.kind == FileKind::Directory {
            self.beliefs.enter().made_empty(made.inode);
        }
        Ok(made)
    }

    /// Creates a hard link.
    pub fn link(self: &Arc<Self>, inode: InodeId, parent: InodeId, name: &FileName) -> Result<Attr> {
        self.writable()?;
        self.settle_closed(None);
        let stamp = self.next_stamp();
        let linked = self.change_name(parent, name, || self.masters.link(inode, parent, name))?;
        Ok(self.seen(linked, stamp))
    }

    /// Removes a name of anything but a directory.
    pub fn unlink(self: &Arc<Self>, parent: InodeId, name: &FileName) -> Result<()> {
        self.writable()?;
        self.settle_closed(self.name_leads_to(parent, name));
        self.remove(parent, name, false, || self.masters.unlink(parent, name))
    }

    /// Removes an empty directory.
    pub fn rmdir(&self, parent: InodeId, name: &FileName) -> Result<()> {
        self.writable()?;
        self.remove(parent, name, true, || self.masters.rmdir(parent, name))
    }

    fn remove(
        &self,
        parent: InodeId,
        name: &FileName,
        is_directory: bool,
        remove: impl FnOnce() -> Result<Option<Left>>,
    ) -> Result<()> {
        let (names, of) = (vec![(parent, bytes(name), Leads::Nowhere)], self.name_leads_to(parent, name));
        let _removal = self.begin_removal(of)?;
        let remove_here = || {
            self.are_known_as_seen([of; 2])
                && self.masters.teller().remove(parent, name, is_directory).is_some()
        };
        if remove_here() || self.ask_to_own(parent)? && remove_here() {
            return Ok(());
        }
        let directory = of.filter(|_| is_directory).and_then(|of| self.attr_from_memory(of));
        let removed = self.change_names([parent; 2], || {
            let left = remove()?.filter(|left| !left.others.is_empty());
            Ok(Changed { names, left, made: None })
        });
        if let (Ok(_), Some((directory, _))) = (&removed, directory) {
            // A program that has it open may still stat it after the masters have dropped it.
            self.beliefs.removed(directory);
        }
        removed.map(drop)
    }

    /// Returns the inode that a name refers to in the cache.
    fn name_leads_to(&self, directory: InodeId, name: &FileName) -> Option<InodeId> {
        match self.beliefs.enter().lookup(directory, name.as_bytes(), self.beliefs.now()) {
            Looked::Found(known) => Some(known.attr.inode),
            Looked::Absent | Looked::Unknown => None,
        }
    }

    /// Whether the cached attributes of these objects match what programs see. The cache lacks writes made since a file
    /// was opened.
    pub(super) fn are_known_as_seen(&self, inodes: [Option<InodeId>; 2]) -> bool {
        inodes.into_iter().flatten().all(|inode| {
            let seen = self.known(inode).and_then(|known| known.enter(self).seen());
            let known = self.beliefs.enter().attr(inode, self.beliefs.now());
            seen.is_none_or(|seen| {
                known.is_some_and(|known| known.attr.content_version == seen.content_version)
            })
        })
    }

    /// Prepares to remove a name of this object. Local opens of it that the masters do not know are reported first,
    /// because this may be its last name. If that fails, the name must stay.
    fn begin_removal(&self, of: Option<InodeId>) -> Result<Removal<'_>> {
        let untold = self.opens().begin_removal(of);
        let removal = Removal(self);
        for inode in untold {
            let number = self.opens().begin(inode);
            let told = self.masters.open(inode, number);
            let mut opens = self.opens();
            opens.end(inode, told.is_ok());
            if told.is_ok() {
                // That request opened no new handle.
                opens.closed(inode);
            }
            drop(opens);
            match told {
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
        self.writable()?;
        // A program that renames a finished file into place relies on its content, and the old file is gone.
        self.settle_closed(None);
        self.secure_replacement(from, to, mode)?;
        let [moved, there] = [from, to].map(|(directory, name)| self.name_leads_to(directory, name));
        let _removal = self.begin_removal(there)?;
        let may_replace = mode == RenameMode::Replace;
        if mode != RenameMode::Exchange
            && self.are_known_as_seen([moved, there])
            && self.masters.teller().rename(from, to, may_replace).is_some()
        {
            return Ok(());
        }
        let renamed = self.change_names([from.0, to.0], || {
            let left = self.masters.rename(from, to, mode)?.filter(|left| !left.others.is_empty());
            let leads = |to: Option<InodeId>| {
                let is_right = to.filter(|to| left.as_ref().is_some_and(|left| left.others.contains(to)));
                is_right.map_or(Leads::Somewhere, Leads::To)
            };
            let old = if mode == RenameMode::Exchange { leads(there) } else { Leads::Nowhere };
            let names = vec![(from.0, bytes(from.1), old), (to.0, bytes(to.1), leads(moved))];
            Ok(Changed { names, left, made: None })
        });
        renamed.map(drop)
    }

    /// The target of a symbolic link.
    pub fn readlink(&self, inode: InodeId) -> Result<Bytes> {
        self.masters.readlink(inode)
    }

    /// Fails if the client is configured read-only.
    pub(super) fn writable(&self) -> Result<()> {
        if self.config.read_only { Err(FsError::ReadOnly.into()) } else { Ok(()) }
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
