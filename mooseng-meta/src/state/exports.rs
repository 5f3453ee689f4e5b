//! Loads the export table, and answers queries about it. Only the root cell has one.

use std::collections::BTreeMap;
use std::sync::Arc;

use mooseng_types::{Export, ExportId, FsError};

use super::{FormatError, MetaState, cells};
use crate::key;
use crate::overlay::Overlay;

pub(super) fn load(rows: &Overlay) -> Result<BTreeMap<ExportId, Arc<Export>>, FormatError> {
    Ok(cells::all::<Export>(rows, key::EXPORTS)?
        .into_iter()
        .map(|export| (export.id, Arc::new(export)))
        .collect())
}

impl MetaState {
    /// Returns the export with this id, from memory.
    #[must_use]
    pub fn export_by_id(&self, id: ExportId) -> Option<&Arc<Export>> {
        self.tables.exports.get(&id)
    }

    /// Returns the export with this name.
    #[must_use]
    pub fn export_by_name(&self, name: &str) -> Option<&Arc<Export>> {
        self.exports().find(|export| export.name == name)
    }

    /// Returns all exports, oldest first.
    pub fn exports(&self) -> impl Iterator<Item = &Arc<Export>> {
        self.tables.exports.values()
    }

    /// Returns the export as [`crate::ExportCommand::Put`] would store it. The errors are `Exists` for a name in use,
    /// `NotFound` for an unknown id, `Stale` for another generation, `NoSpace` at a limit, and `Invalid` for a bad field
    /// or a change of name or directory.
    pub fn plan_export(&self, wanted: &Export) -> Result<Export, FsError> {
        self.tables.plan_export(wanted)
    }
}
