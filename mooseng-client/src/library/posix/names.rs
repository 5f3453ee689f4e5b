//! Operations on names: create, link, remove and rename.

use mooseng_types::{Attributes, FileName, FsError, InodeId};

use super::{CellFs, Ids};
use crate::Result;
use crate::common::types::{Caller, NewNode, RenameMode};
use crate::runtime::master::gateway::Replacement;

/// A directory, and a name in it.
pub(crate) type Name<'a> = (InodeId, &'a FileName);

impl CellFs {
    /// Returns the object that has a name, if any.
    pub(crate) fn target(&self, (parent, name): Name<'_>) -> Result<Option<Attributes>> {
        match self.client.dirs.lookup_current(parent, name) {
            Err(error) if error.is(FsError::NotFound) => Ok(None),
            found => Ok(Some(found?.0)),
        }
    }

    /// Creates an object without opening it.
    pub(crate) fn make(&self, ids: Ids<'_>, name: Name<'_>, node: NewNode, umask: u16) -> Result<Attributes> {
        let (parent, name) = name;
        self.client.names.make(parent, name, &self.check_create(ids, parent, node)?, umask)
    }

    pub(crate) fn link(&self, ids: Ids<'_>, source: InodeId, name: Name<'_>) -> Result<Attributes> {
        let (parent, name) = name;
        self.check_link(ids, source, parent)?;
        self.client.names.link(source, parent, name)
    }

    pub(crate) fn unlink(&self, ids: Ids<'_>, name: Name<'_>) -> Result<()> {
        self.check_remove(ids, name)?;
        let (parent, file_name) = name;
        self.remove_checked(ids, &[name], |remover| self.client.names.unlink(parent, file_name, remover))
    }

    pub(crate) fn replace(&self, ids: Ids<'_>, name: Name<'_>, replacement: &Replacement) -> Result<()> {
        self.check_remove(ids, name)?;
        if let Some(new) = replacement.new {
            let (parent, _) = name;
            self.check_link(ids, new, parent)?;
        }
        self.remove_checked(ids, &[name], |remover| self.client.names.replace(name, replacement, remover))
    }

    pub(crate) fn rmdir(&self, ids: Ids<'_>, name: Name<'_>) -> Result<()> {
        self.check_remove(ids, name)?;
        let (parent, file_name) = name;
        self.remove_checked(ids, &[name], |remover| self.client.names.rmdir(parent, file_name, remover))
    }

    /// Renames. With `whiteout`, the old name then refers to a whiteout of that owner.
    pub(crate) fn rename(
        &self,
        ids: Ids<'_>,
        from: Name<'_>,
        to: Name<'_>,
        mode: RenameMode,
        whiteout: Option<Caller>,
    ) -> Result<()> {
        self.check_rename(ids, [from, to], mode)?;
        let whiteout = whiteout.map(|owner| ids.owner(owner));
        self.rename_checked(ids, to, mode, |mode| {
            self.remove_checked(ids, &[from, to], |remover| {
                self.client.names.rename(from, to, mode, whiteout, remover)
            })
        })
    }
}
