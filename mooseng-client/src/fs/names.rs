//! Names: looking up, making, linking, removing, renaming.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_types::{Attr, FileKind, FileName, FsError, InodeId};

use super::lookup_ahead::Wanted;
use super::{NewNode, RenameMode};
use crate::client::Client;
use crate::session::{Leads, Left, Looked, Name, ToldAttr};
use crate::{ClientError, Result};

/// Lookups in a directory count as one after the other within this time.
const IN_A_ROW: Duration = Duration::from_secs(1);

/// What came of a change of names.
pub(super) struct Changed {
    /// The names that it has changed.
    pub(super) names: Vec<Name>,
    /// `None` if the masters do not say.
    pub(super) left: Option<Left>,
    /// What it has made, or given a further name.
    pub(super) made: Option<ToldAttr>,
}

impl Client {
    /// What `name` in `parent` leads to now, whatever was known of it.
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

    /// The same for whoever believes the answer for a while, and for how long it may be believed, if that is less than the configuration says.
    pub fn lookup_believed(&self, parent: InodeId, name: &FileName) -> Result<(Attr, Duration)> {
        if let Some(known) = self.known_name(parent, name) {
            self.lookups_ahead().hit(parent);
            return known;
        }
        let now = self.beliefs.now();
        while let Some(wanted) = self.wanted_of(parent, now) {
            let page = match self.readdir(parent, wanted.cookie, wanted.entries_max, true) {
                Ok(page) => page,
                // Who asks for the name by itself hears what is wrong with it.
                Err(ClientError::Refused(_)) => break,
                // Masters that do not answer are not waited for a second time.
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

    /// The page of a directory that is worth fetching before one more of its names is asked for.
    fn wanted_of(&self, parent: InodeId, now: Duration) -> Option<Wanted> {
        if self.config.believed().is_zero() && !self.beliefs.enter().has_lease(parent, now) {
            // Nothing of it would be kept.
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

    /// Changes names in these directories, and keeps what is known after that.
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
                // Whether it was done is not always known; and what was believed of the names may have been wrong.
                self.beliefs.forget(directories);
                Err(error)
            }
        }
    }

    /// The same for a change that makes a name for an object.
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

    /// Makes a directory, link, device, pipe, socket, or a regular file that is not to be opened.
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

    /// Gives an object another name.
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
            // Whoever has it open may look at it, when the masters know nothing of it any more.
            self.beliefs.removed(directory);
        }
        removed.map(drop)
    }

    /// Which object a name is believed to lead to.
    fn name_leads_to(&self, directory: InodeId, name: &FileName) -> Option<InodeId> {
        match self.beliefs.enter().lookup(directory, name.as_bytes(), self.beliefs.now()) {
            Looked::Found(known) => Some(known.attr.inode),
            Looked::Absent | Looked::Unknown => None,
        }
    }

    /// Whether what is known of these objects without a look at the files that are open here is what programs see. It lacks what was written since the file was
    /// opened.
    pub(super) fn are_known_as_seen(&self, inodes: [Option<InodeId>; 2]) -> bool {
        inodes.into_iter().flatten().all(|inode| {
            let seen = self.known(inode).and_then(|known| known.enter(self).seen());
            let known = self.beliefs.enter().attr(inode, self.beliefs.now());
            seen.is_none_or(|seen| {
                known.is_some_and(|known| known.attr.content_version == seen.content_version)
            })
        })
    }

    /// A name goes that is believed to lead to this object. If programs here have that open and the masters were not told, they hear of it before:
    /// it may be its last name. If they cannot be told, the name has to stay.
    fn begin_removal(&self, of: Option<InodeId>) -> Result<Removal<'_>> {
        let untold = self.opens().begin_removal(of);
        let removal = Removal(self);
        for inode in untold {
            let number = self.opens().begin(inode);
            let told = self.masters.open(inode, number);
            let mut opens = self.opens();
            opens.end(inode, told.is_ok());
            if told.is_ok() {
                // That was no further handle.
                opens.closed(inode);
            }
            drop(opens);
            match told {
                // Somebody else has removed it, or this client may not have it open: nothing is lost that could be kept.
                Ok(_) | Err(ClientError::Refused(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(removal)
    }

    /// Moves a name.
    pub fn rename(
        self: &Arc<Self>,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        mode: RenameMode,
    ) -> Result<()> {
        self.writable()?;
        // Who moves a finished file to its place counts on it, and what was there is gone.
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

    /// Refuses on a client that is configured read-only.
    pub(super) fn writable(&self) -> Result<()> {
        if self.config.read_only { Err(FsError::ReadOnly.into()) } else { Ok(()) }
    }
}

/// A name that is being removed.
struct Removal<'a>(&'a Client);

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        self.0.opens().end_removal();
    }
}

fn bytes(name: &FileName) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}
