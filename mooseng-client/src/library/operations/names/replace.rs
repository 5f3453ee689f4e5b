//! Secures the content of a file before it replaces another, or gets its first name.

use mooseng_types::{Attributes, FileName, FsError, InodeFlags, InodeId};

use super::Names;
use crate::Result;
use crate::common::types::RenameMode;
use crate::library::operations::dirs::lookup::bytes;
use crate::library::operations::executor::Durability;
use crate::pure::cache::{NameChange, Target};
use crate::runtime::master::gateway::Replacement;

impl Names {
    /// Takes a name from its file, and gives it to an unnamed one, in one log entry.
    pub(crate) fn replace(
        &self,
        (parent, name): (InodeId, &FileName),
        replacement: &Replacement,
        remover: Option<u32>,
    ) -> Result<()> {
        let _change = if replacement.new.is_some() {
            Some(self.admission.writable()?)
        } else {
            self.admission.removable()?
        };
        self.closed_files.flush_closed(None)?;
        if let Some(new) = replacement.new {
            self.complete_unnamed(new)?;
        }
        let _spent = replacement.new.map(|new| self.quotas.for_link(new, parent)).transpose()?;
        let _removal = self.begin_removal(self.cached_target(parent, name))?;
        let replaced = self.change_names([parent; 2], || {
            let names = vec![(parent, bytes(name), replacement.new.map_or(Target::Nowhere, Target::To))];
            Ok(NameChange {
                names,
                post_op: self.masters.gateway().replace((parent, name), replacement, remover)?,
                created: None,
            })
        });
        replaced.map(drop)
    }

    /// Before an unnamed file gets its name, commits its content and attributes, and fails if it has lost data.
    pub(super) fn complete_unnamed(&self, inode: InodeId) -> Result<()> {
        let is_unnamed = |attr: Attributes| attr.flags().has(InodeFlags::LINKABLE);
        let loaded = self.inodes.get(inode).filter(|file| file.lock().visible().is_some_and(is_unnamed));
        let Some(file) = loaded else { return Ok(()) };
        file.lock().attrs.publish();
        self.executor.flush_and_commit(&file, Durability::Visible)?;
        let damage = file.lock().file.damage();
        match damage {
            Some(error) => {
                tracing::error!(%inode, %error, "refusing to link an unnamed file that has lost data");
                Err(error)
            }
            None => Ok(()),
        }
    }

    /// Before a rename destroys the file at `to`, waits until the file at `from` is durable, and fails if it has lost
    /// data.
    pub(super) fn secure_replacement(
        &self,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        mode: RenameMode,
    ) -> Result<()> {
        match mode {
            // No file of this client has dirty or lost data.
            _ if self.inodes.is_empty() => Ok(()),
            RenameMode::NoReplace => Ok(()),
            RenameMode::Replace => self.secure(from, to),
            RenameMode::Exchange => self.secure(from, to).and_then(|()| self.secure(to, from)),
        }
    }

    fn secure(&self, from: (InodeId, &FileName), to: (InodeId, &FileName)) -> Result<()> {
        let Some(moved) = self.resolve(from)? else { return Ok(()) };
        let loaded = self.inodes.get(moved);
        let damage = || match &loaded {
            Some(inode) => inode.lock().file.damage(),
            None => self.inodes.kept_losses().damage(moved),
        };
        let dirty = loaded.as_ref().filter(|inode| !inode.lock().file.is_durable());
        let is_intact_and_durable = dirty.is_none() && damage().is_none();
        // If nothing is at `to`, the rename destroys nothing.
        if is_intact_and_durable || self.resolve(to)?.is_none() {
            return Ok(());
        }
        if let Some(inode) = dirty {
            self.executor.flush_and_commit(inode, Durability::Synced)?;
        }
        match damage() {
            Some(error) => {
                tracing::error!(inode = %moved, %error, "refusing to replace a file with one that has lost data");
                Err(error)
            }
            None => Ok(()),
        }
    }

    fn resolve(&self, (directory, name): (InodeId, &FileName)) -> Result<Option<InodeId>> {
        match self.dirs.lookup_current(directory, name) {
            Ok((attr, _)) => Ok(Some(attr.inode)),
            Err(error) if error.is(FsError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
