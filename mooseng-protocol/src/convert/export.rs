//! Conversions of exports.

use mooseng_types::export::EXPORT_NETWORKS_MAX;
use mooseng_types::{CellId, Export, ExportError, ExportId, InodeId, Squash};

use crate::pb;

impl From<Squash> for pb::Squash {
    fn from(squash: Squash) -> Self {
        match squash {
            Squash::None => Self::None,
            Squash::Root => Self::Root,
            Squash::All => Self::All,
        }
    }
}

impl From<pb::Squash> for Squash {
    fn from(squash: pb::Squash) -> Self {
        match squash {
            pb::Squash::None => Self::None,
            pb::Squash::Root => Self::Root,
            pb::Squash::All => Self::All,
        }
    }
}

impl From<&Export> for pb::Export {
    fn from(export: &Export) -> Self {
        Self {
            id: export.id.raw(),
            name: export.name.clone(),
            path: export.path.clone().into(),
            root: export.root.raw(),
            cell: export.cell.raw().into(),
            read_only: export.read_only,
            squash: pb::Squash::from(export.squash).into(),
            anon_uid: export.anon_uid,
            anon_gid: export.anon_gid,
            networks: export.networks.iter().map(ToString::to_string).collect(),
            generation: export.generation,
        }
    }
}

impl From<&Export> for pb::ExportAccess {
    fn from(export: &Export) -> Self {
        let networks = export.networks.iter().map(ToString::to_string).collect();
        Self { export: export.id.raw(), read_only: export.read_only, networks }
    }
}

/// Validates all fields. An unknown squash mode is an error, never the absence of squashing.
impl TryFrom<&pb::Export> for Export {
    type Error = ExportError;

    fn try_from(wire: &pb::Export) -> Result<Self, ExportError> {
        let bad = |field: &str| ExportError::Field(format!("the export has an invalid {field}"));
        if wire.networks.len() > EXPORT_NETWORKS_MAX {
            return Err(ExportError::Networks);
        }
        let networks = wire.networks.iter().map(|text| text.parse().map_err(ExportError::Field));
        let export = Self {
            id: ExportId::from_raw(wire.id),
            name: wire.name.clone(),
            path: wire.path.to_vec(),
            root: InodeId::from_raw(wire.root),
            cell: CellId::from_raw(wire.cell.try_into().map_err(|_| bad("cell"))?),
            read_only: wire.read_only,
            squash: pb::Squash::try_from(wire.squash).map_err(|_| bad("squash mode"))?.into(),
            anon_uid: wire.anon_uid,
            anon_gid: wire.anon_gid,
            networks: networks.collect::<Result<_, _>>()?,
            generation: wire.generation,
        };
        export.check().map(|()| export)
    }
}
