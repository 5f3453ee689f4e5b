//! Creates, changes and removes exports.

use std::sync::Arc;

use mooseng_types::export::{EXPORT_NETWORKS_TOTAL_MAX, EXPORTS_MAX};
use mooseng_types::{CellId, Export, ExportId, FormatVersion, FsError};

use crate::codec::v1::row::{Number, export};
use crate::key;
use crate::reply::Reply;
use crate::tables::{AccessPolicy, AccessPolicyMut, Tables};

/// Export ids skipped on forced recovery; more than lost entries can have issued.
const IDS_SKIPPED: u64 = 1 << 16;

/// Stores an export. Repeating the command changes nothing.
pub(crate) fn put(tables: &mut Tables, wanted: &Export) -> Result<Reply, FsError> {
    let export = tables.access().plan_export(wanted)?;
    if tables.exports.get(&export.id).is_some_and(|old| **old == export) {
        return Ok(Reply::Done);
    }
    if !tables.exports.contains_key(&export.id) {
        tables.access_mut().set_next_export(u64::from(export.id.raw()) + 1);
    }
    tables.rows.put(&key::export(export.id), export::encode(&export));
    tables.exports.insert(export.id, Arc::new(export));
    tables.access_mut().raise_policy_version();
    Ok(Reply::Done)
}

pub(crate) fn remove(tables: &mut Tables, id: ExportId) -> Result<Reply, FsError> {
    tables.exports.remove(&id).ok_or(FsError::NotFound)?;
    tables.rows.delete(&key::export(id));
    tables.access_mut().raise_policy_version();
    Ok(Reply::Done)
}

impl AccessPolicy<'_> {
    /// Returns the export as [`crate::ExportCommand::Put`] would store it. The errors are `Exists` for a name in use,
    /// `NotFound` for an unknown id, `Stale` for another generation, `NoSpace` at a limit, and `Invalid` for a bad field
    /// or a change of name or directory.
    pub fn plan_export(self, wanted: &Export) -> Result<Export, FsError> {
        if !self.has_export_table() {
            return Err(FsError::NotSupported);
        }
        wanted.check().map_err(|_| FsError::Invalid)?;
        let is_new = wanted.id == ExportId::NEW;
        let old = match is_new {
            true => self.tables.exports.values().find(|old| old.name.eq_ignore_ascii_case(&wanted.name)),
            false => Some(self.tables.exports.get(&wanted.id).ok_or(FsError::NotFound)?),
        };
        let (id, generation) = match old {
            // A repeated request finds the export as it wants it.
            Some(old) if **old == Export { id: old.id, generation: old.generation, ..wanted.clone() } => {
                return Ok(Export::clone(old));
            }
            Some(_) if is_new => return Err(FsError::Exists),
            Some(old) if old.generation != wanted.generation => return Err(FsError::Stale),
            // Sessions hold rights on objects of the subtree, so the subtree never changes.
            Some(old) if (&old.name, old.root, old.cell) != (&wanted.name, wanted.root, wanted.cell) => {
                return Err(FsError::Invalid);
            }
            Some(old) => (old.id, old.generation + 1),
            None if self.tables.exports.len() >= EXPORTS_MAX => return Err(FsError::NoSpace),
            None => (ExportId::from_raw(self.next_export().try_into().map_err(|_| FsError::NoSpace)?), 1),
        };
        let other_networks: usize = self
            .tables
            .exports
            .values()
            .filter(|export| export.id != id)
            .map(|export| export.networks.len())
            .sum();
        if other_networks + wanted.networks.len() > EXPORT_NETWORKS_TOTAL_MAX {
            return Err(FsError::NoSpace);
        }
        Ok(Export { id, generation, ..wanted.clone() })
    }

    fn has_export_table(self) -> bool {
        self.tables.cell == CellId::ROOT && self.tables.format_version >= FormatVersion::SECURITY
    }

    pub(super) fn next_export(self) -> u64 {
        self.tables.row(key::NEXT_EXPORT).map_or(1, |Number(next)| next)
    }
}

impl AccessPolicyMut<'_> {
    /// Skips the ids that lost entries may have issued, so that no certificate comes to name another export.
    pub(crate) fn skip_export_ids(&mut self) {
        if self.tables.access().has_export_table() {
            self.set_next_export(self.tables.access().next_export() + IDS_SKIPPED);
        }
    }

    pub(super) fn set_next_export(&mut self, next: u64) {
        self.tables.rows.put(key::NEXT_EXPORT, Number(next).encode().into());
    }
}
