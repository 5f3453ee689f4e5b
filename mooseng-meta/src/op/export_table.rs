//! Creates, changes and removes exports.

use std::sync::Arc;

use mooseng_types::export::{EXPORT_NETWORKS_TOTAL_MAX, EXPORTS_MAX};
use mooseng_types::{CellId, Export, ExportId, FormatVersion, FsError};

use crate::codec::v1::row::{Number, export};
use crate::key;
use crate::reply::Reply;
use crate::tables::Tables;

/// Export ids skipped on forced recovery; more than lost entries can have issued.
const IDS_SKIPPED: u64 = 1 << 16;

/// Stores an export. Repeating the command changes nothing.
pub(crate) fn put(t: &mut Tables, wanted: &Export) -> Result<Reply, FsError> {
    let export = t.plan_export(wanted)?;
    if t.exports.get(&export.id).is_some_and(|old| **old == export) {
        return Ok(Reply::Done);
    }
    if !t.exports.contains_key(&export.id) {
        t.set_next_export(u64::from(export.id.raw()) + 1);
    }
    t.rows.put(&key::export(export.id), export::encode(&export));
    t.exports.insert(export.id, Arc::new(export));
    t.raise_policy_version();
    Ok(Reply::Done)
}

pub(crate) fn remove(t: &mut Tables, id: ExportId) -> Result<Reply, FsError> {
    t.exports.remove(&id).ok_or(FsError::NotFound)?;
    t.rows.delete(&key::export(id));
    t.raise_policy_version();
    Ok(Reply::Done)
}

impl Tables {
    /// See [`crate::MetaState::plan_export`].
    pub(crate) fn plan_export(&self, wanted: &Export) -> Result<Export, FsError> {
        if !self.has_export_table() {
            return Err(FsError::NotSupported);
        }
        wanted.check().map_err(|_| FsError::Invalid)?;
        let is_new = wanted.id == ExportId::NEW;
        let old = match is_new {
            true => self.exports.values().find(|old| old.name.eq_ignore_ascii_case(&wanted.name)),
            false => Some(self.exports.get(&wanted.id).ok_or(FsError::NotFound)?),
        };
        let (id, generation) = match old {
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
            None if self.exports.len() >= EXPORTS_MAX => return Err(FsError::NoSpace),
            None => (ExportId::from_raw(self.next_export().try_into().map_err(|_| FsError::NoSpace)?), 1),
        };
        let others: usize =
            self.exports.values().filter(|export| export.id != id).map(|export| export.networks.len()).sum();
        if others + wanted.networks.len() > EXPORT_NETWORKS_TOTAL_MAX {
            return Err(FsError::NoSpace);
        }
        Ok(Export { id, generation, ..wanted.clone() })
    }

    /// Skips the ids that lost entries may have issued, so that no certificate comes to name another export.
    pub(crate) fn skip_export_ids(&mut self) {
        if self.has_export_table() {
            self.set_next_export(self.next_export() + IDS_SKIPPED);
        }
    }

    fn has_export_table(&self) -> bool {
        self.cell == CellId::ROOT && self.format_version >= FormatVersion::SECURITY
    }

    pub(super) fn next_export(&self) -> u64 {
        self.row(key::NEXT_EXPORT).map_or(1, |Number(next)| next)
    }

    pub(super) fn set_next_export(&mut self, next: u64) {
        self.rows.put(key::NEXT_EXPORT, Number(next).encode().into());
    }
}
