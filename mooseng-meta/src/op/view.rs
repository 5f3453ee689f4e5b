//! The namespace as a confined session sees it.

use std::cell::RefCell;
use std::collections::BTreeMap;

use mooseng_types::permission::{Actor, READ, SEARCH, WRITE};
use mooseng_types::{Acl, AclKind, Attr, Attributes, ChunkIndex, ExportId, FsError, InodeId, SessionId};

use super::{acl, lost_found, reserve};
use crate::confinement::rows::Deleted;
use crate::confinement::{Confinement, DEPTH_MAX, rows};
use crate::inode::InodeRow;
use crate::tables::Tables;

/// The objects and permissions of one session, at one position of the log.
///
/// An object is *visible* if the session can reach it from the export's root, or from the export's part of `lost+found`.
/// Every check of another object gives `ENOENT`.
#[derive(Debug)]
pub struct View<'a> {
    pub(crate) tables: &'a Tables,
    pub(crate) confinement: Confinement,
    pub(crate) session: Option<SessionId>,
    /// The results of [`View::enters`], so that no directory is examined twice.
    entered: RefCell<BTreeMap<InodeId, bool>>,
}

impl<'a> View<'a> {
    pub(crate) fn new(tables: &'a Tables, confinement: Confinement, session: Option<SessionId>) -> Self {
        Self { tables, confinement, session, entered: RefCell::default() }
    }

    /// Returns the confinement.
    #[must_use]
    pub fn confinement(&self) -> &Confinement {
        &self.confinement
    }

    /// Whether an object exists and is visible.
    #[must_use]
    pub fn sees(&self, inode: InodeId) -> bool {
        self.need(inode).is_ok()
    }

    /// Whether an inode number is unused and reserved for the export's delegated creates.
    #[must_use]
    pub fn has_reserved(&self, inode: InodeId) -> bool {
        reserve::reservation_for(self.tables, inode, Some(self.confinement.export)).is_ok()
    }

    /// Whether the session holds the write lease of one of these chunks of a file.
    pub fn holds_lease(&self, inode: InodeId, indexes: impl IntoIterator<Item = ChunkIndex>) -> bool {
        let holder = |index| self.tables.chunk_at(inode, index).and_then(|(_, row)| row.lease);
        indexes.into_iter().filter_map(holder).any(|holder| Some(holder) == self.session)
    }

    /// Whether an entry's object can be located by its number. If not, a
    /// [back-reference](crate::ConfineCommand::RecordLinks) must be recorded before a client learns of it.
    #[must_use]
    pub fn is_recorded(&self, inode: InodeId, directory: InodeId, name: &[u8]) -> bool {
        is_recorded(self.tables, inode, directory, name)
    }

    /// Checks a visible object against a rule, which gets its attributes and access ACL. Without squash no rule applies.
    pub fn check(
        &self,
        inode: InodeId,
        rule: impl FnOnce(Actor<'_>, &Attr, Option<&Acl>) -> Result<(), FsError>,
    ) -> Result<(), FsError> {
        self.check_rule(inode, |actor, attr, acl| rule(actor, &Attr::from(*attr), acl))
    }

    /// Like [`View::check`], with all attributes.
    #[doc(hidden)]
    pub fn check_rule(
        &self,
        inode: InodeId,
        rule: impl FnOnce(Actor<'_>, &Attributes, Option<&Acl>) -> Result<(), FsError>,
    ) -> Result<(), FsError> {
        self.apply_rule(inode, &self.need(inode)?, rule).unwrap_or(Ok(()))
    }

    /// Checks that mode and ACL grant the `wanted` permissions.
    pub fn check_access(&self, inode: InodeId, wanted: u16) -> Result<(), FsError> {
        self.check_rule(inode, |actor, attr, acl| granted(actor.permits(attr, acl, wanted)))
    }

    /// Checks that the session may list a directory.
    pub fn check_list(&self, directory: InodeId) -> Result<(), FsError> {
        self.check_access(directory, READ)
    }

    /// Checks that the session may look up names in a directory.
    pub fn check_search(&self, directory: InodeId) -> Result<(), FsError> {
        if !self.need(directory)?.is_dir() {
            return Err(FsError::NotDirectory);
        }
        self.check_access(directory, SEARCH)
    }

    /// Checks that the session may read a file's data.
    pub fn check_read(&self, inode: InodeId) -> Result<(), FsError> {
        self.check_rule(inode, |actor, attr, acl| granted(actor.may_read_data(attr, acl)))
    }

    /// Checks that the session may write a file's data.
    pub fn check_write(&self, inode: InodeId) -> Result<(), FsError> {
        self.check_writable()?;
        self.check_rule(inode, |actor, attr, acl| granted(actor.may_write_data(attr, acl)))
    }

    /// Checks that the session may change an object as its owner.
    pub fn check_owner(&self, inode: InodeId) -> Result<(), FsError> {
        self.check_writable()?;
        self.check_rule(
            inode,
            |actor, attr, _| {
                if actor.has_uid(attr.uid) { Ok(()) } else { Err(FsError::NotPermitted) }
            },
        )
    }

    /// Checks that the session may change the entries of a directory.
    pub fn check_entries(&self, directory: InodeId) -> Result<(), FsError> {
        self.check_writable()?;
        if !self.need(directory)?.is_dir() {
            return Err(FsError::NotDirectory);
        }
        self.check_access(directory, WRITE | SEARCH)
    }

    /// Checks that the export accepts changes.
    pub fn check_writable(&self) -> Result<(), FsError> {
        if self.confinement.read_only { Err(FsError::ReadOnly) } else { Ok(()) }
    }

    /// Evaluates a rule for an object, visible or not. Returns `None` without squash.
    pub(crate) fn apply_rule<T>(
        &self,
        inode: InodeId,
        row: &InodeRow,
        rule: impl FnOnce(Actor<'_>, &Attributes, Option<&Acl>) -> T,
    ) -> Option<T> {
        let actor = self.confinement.actor()?;
        Some(rule(actor, &row.attr(inode), acl::get(self.tables, (inode, row), AclKind::Access).as_ref()))
    }

    /// Returns a visible object.
    pub(crate) fn need(&self, inode: InodeId) -> Result<InodeRow, FsError> {
        let row = self.tables.need(inode)?;
        let is_visible = match row.parent {
            _ if row.nlink == 0 => self.keeps_deleted(inode),
            _ if self.is_root(inode) => true,
            // The inode records no directory, so its back-references decide.
            parent if parent.raw() == 0 => self.has_visible_link(inode) || self.keeps_deleted(inode),
            parent => self.enters(parent),
        };
        if is_visible { Ok(row) } else { Err(FsError::NotFound) }
    }

    /// Whether an object is the export's root, now or in a snapshot.
    fn is_root(&self, inode: InodeId) -> bool {
        self.tables.rows.trees.original(inode).map_or(inode, |(_, original)| original)
            == self.confinement.root
    }

    /// Whether this session may have had an object open when it lost its names in the export, and so still sees it.
    fn keeps_deleted(&self, inode: InodeId) -> bool {
        self.session.is_some_and(|session| is_kept_for(self.tables, inode, self.confinement.export, session))
    }

    fn has_visible_link(&self, inode: InodeId) -> bool {
        let directory = |key: &[u8], _: &[u8]| rows::directory_in_link(key);
        // An object may have 65,000 names, so this reads one row per directory and stops at the first visible one.
        let first_from = |raw| {
            let from = rows::link(inode, InodeId::from_raw(raw), b"");
            self.tables.rows.collect(&rows::links(inode), &from, 1, directory).pop()
        };
        std::iter::successors(first_from(0), |at| first_from(at.raw() + 1)).any(|at| self.enters(at))
    }

    /// Whether the entries of a directory are visible: it and the directories above it, up to the root, can be searched.
    /// An owner passes regardless of the mode, which it could change, so that its open files stay usable.
    pub(crate) fn enters(&self, directory: InodeId) -> bool {
        let mut entered = self.entered.borrow_mut();
        let mut path = Vec::new();
        let mut at = directory;
        let reaches_root = loop {
            if let Some(known) = entered.get(&at) {
                break *known;
            }
            path.push(at);
            let Some(row) = self.tables.inode(at).filter(|row| row.is_dir() && row.nlink > 0) else {
                break false;
            };
            // `None` means that the export has no squash, so that no permissions apply.
            let passes = self.apply_rule(at, &row, |actor, attr, acl| {
                actor.has_uid(attr.uid) || actor.permits(attr, acl, SEARCH)
            });
            match row.parent {
                _ if passes == Some(false) || path.len() > DEPTH_MAX => break false,
                _ if self.is_root(at) => break true,
                parent if parent == at => break false,
                parent => at = parent,
            }
        };
        // This is the number of directories, from the start of `path`, that can be entered. A walk that misses the root
        // may still have passed the export's part of `lost+found`.
        let enterable_count = if reaches_root || path.is_empty() {
            path.len()
        } else {
            let rescued = lost_found::find_for(self.tables, self.confinement.export).ok().flatten();
            path.iter().position(|at| Some(*at) == rescued).map_or(0, |position| position + 1)
        };
        entered.extend(path.into_iter().enumerate().map(|(position, at)| (at, position < enterable_count)));
        reaches_root || enterable_count > 0
    }
}

fn granted(is_granted: bool) -> Result<(), FsError> {
    if is_granted { Ok(()) } else { Err(FsError::AccessDenied) }
}

/// Whether a session of an export may have had an object open when it lost its names there.
pub(crate) fn is_kept_for(tables: &Tables, inode: InodeId, export: ExportId, session: SessionId) -> bool {
    tables
        .row::<Deleted>(&rows::deleted(inode))
        .is_some_and(|row| session.count() < row.next_session && row.exports.contains(&export))
}

/// Whether an entry needs no further back-reference: its object is missing, records its parent or lies in a snapshot,
/// or has a back-reference for this name or for an unknown name in this directory.
pub(crate) fn is_recorded(tables: &Tables, inode: InodeId, directory: InodeId, name: &[u8]) -> bool {
    tables.inode(inode).is_none_or(|row| row.parent.raw() != 0)
        || tables.rows.trees.shows(inode)
        || tables.rows.contains(&rows::link(inode, directory, name))
        || tables.rows.contains(&rows::link(inode, directory, b""))
}
