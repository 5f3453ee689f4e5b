//! The root of a namespace that is confined to an export.

use std::sync::Arc;

use mooseng_types::{CellId, Export, InodeId};

use super::Namespace;
use crate::Result;
use crate::library::operations::root_in;

impl Namespace {
    /// Returns the export to which the client's certificate confines it.
    #[must_use]
    pub fn export(&self) -> Option<Arc<Export>> {
        self.resources.export.get().map(|confinement| confinement.export())
    }

    /// Returns the root directory: that of the export, in the cell that serves it now, or else [`InodeId::ROOT`]. Fails
    /// with `ESTALE` if the export's cell has been removed.
    pub fn root(&self) -> Result<InodeId> {
        self.export().map_or(Ok(InodeId::ROOT), |export| self.root_of(&export))
    }

    pub(crate) fn root_of(&self, export: &Export) -> Result<InodeId> {
        if export.cell == CellId::ROOT {
            return Ok(export.root);
        }
        self.find(|map| {
            // The members of a shared directory number their inodes independently.
            if map.is_shared(export.cell) && export.root != export.cell.root() {
                return Some(export.root);
            }
            // A junction has the number of its first cell, which may have been removed since.
            let junction =
                map.junction_of(export.cell).map_or(export.cell.raw().into(), |junction| junction.id);
            Some(root_in(export, self.cell_at(map, junction)?))
        })
    }
}
