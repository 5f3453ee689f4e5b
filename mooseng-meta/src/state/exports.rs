//! Loads the export table, and answers queries about it. Only the root cell has one.

use std::collections::BTreeMap;
use std::sync::Arc;

use mooseng_types::{Export, ExportId};

use super::{FormatError, cells};
use crate::key;
use crate::overlay::Overlay;
use crate::tables::AccessPolicy;

pub(super) fn load(rows: &Overlay) -> Result<BTreeMap<ExportId, Arc<Export>>, FormatError> {
    Ok(cells::all::<Export>(rows, key::EXPORTS)?
        .into_iter()
        .map(|export| (export.id, Arc::new(export)))
        .collect())
}

impl<'a> AccessPolicy<'a> {
    /// Returns the export with this id, from memory.
    #[must_use]
    pub fn export_by_id(self, id: ExportId) -> Option<&'a Arc<Export>> {
        self.tables.exports.get(&id)
    }

    /// Returns the export with this name.
    #[must_use]
    pub fn export_by_name(self, name: &str) -> Option<&'a Arc<Export>> {
        self.exports().find(|export| export.name == name)
    }

    /// Returns all exports, oldest first.
    pub fn exports(self) -> impl Iterator<Item = &'a Arc<Export>> {
        self.tables.exports.values()
    }
}
