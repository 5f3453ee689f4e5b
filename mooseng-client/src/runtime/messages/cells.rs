//! Decodes the cell map.

use std::time::Duration;

use mooseng_protocol::convert::{self, BadMessage};
use mooseng_protocol::pb;
use mooseng_types::{CellId, InodeId};

use crate::pure::cell_map::roles::{Reported, Role, millis};
use crate::pure::cell_map::{Cell, CellMap, CellMaster, Junction, PinnedDirectory};

fn cell_id(raw: u32) -> Result<CellId, BadMessage> {
    u16::try_from(raw).map(CellId::from_raw).map_err(|_| BadMessage { field: "cell" })
}

/// Decodes a cell's last report, if it has made one. Ages become times by counting back from `asked_at`.
fn reported(cell: &pb::CellInfo, asked_at: Duration) -> Result<Option<Reported>, BadMessage> {
    let (Some(report), Some(age_ms)) = (&cell.report, cell.report_age_ms) else { return Ok(None) };
    let at_ms = millis(asked_at).saturating_sub_unsigned(age_ms);
    let role = |role: &pb::CellRole| {
        Ok::<_, BadMessage>(Role {
            generation: role.generation,
            primary: cell_id(role.primary)?,
            is_complete: role.has_data && cell.phase() == pb::CellPhase::Active,
            is_writable: !role.read_only,
            flush_attempt: Some(role.flush_attempt).filter(|attempt| *attempt != 0),
        })
    };
    let role = report.role.as_ref().map(role).transpose()?;
    let source = report
        .sources
        .iter()
        .find(|source| role.is_some_and(|role| source.source == u32::from(role.primary.raw())));
    Ok(Some(Reported {
        position: (report.epoch, report.term, report.applied_index),
        at_ms,
        role,
        recovery_point_ms: source
            .and_then(|source| source.recovery_point_age_ms)
            .map(|age| at_ms.saturating_sub_unsigned(age)),
    }))
}

fn directory(wire: pb::PinnedDirectory) -> Result<PinnedDirectory, BadMessage> {
    let pb::PinnedDirectory { attr, parent, name, access_acl } = wire;
    Ok(PinnedDirectory { attr: convert::attr(attr)?, parent: InodeId::from_raw(parent), name, access_acl })
}

impl CellMap {
    /// Decodes the reply to a request that was sent at `asked_at`.
    pub(crate) fn from_wire(wire: pb::CellMap, asked_at: Duration) -> Result<Self, BadMessage> {
        let mut map = Self { version: (wire.epoch, wire.index), ..Self::default() };
        for pb::Junction { id, inode, path, primary, generation, .. } in wire.junctions {
            // A shared junction has no primary. The wire has 0 for that, which is the id of the root cell.
            let primary = Some(cell_id(primary)?).filter(|primary| *primary != CellId::ROOT);
            let inode = InodeId::from_raw(inode);
            map.junctions.insert(id, Junction { id, inode, path, primary, generation });
        }
        for cell in wire.cells {
            let reported = reported(&cell, asked_at)?;
            let (leader, root) =
                cell.report.map(|report| (report.leader_address, report.root)).unwrap_or_default();
            if let Some(root) = root {
                map.roots.insert(cell_id(cell.cell)?, directory(root)?);
            }
            let listed = cell.masters.into_iter().filter(|master| !master.address.is_empty());
            let mut masters: Vec<CellMaster> = listed
                .map(|master| CellMaster {
                    address: master.address,
                    region: master.region,
                    is_voter: master.voter,
                })
                .collect();
            // The leader comes first, then the other voters.
            masters.sort_by_key(|master| (master.address != leader, !master.is_voter));
            map.cells.insert(
                cell_id(cell.cell)?,
                Cell { junction: cell.junction, region: cell.region, masters, reported },
            );
        }
        for pinned in wire.directories {
            let pinned = directory(pinned)?;
            map.directories.insert(pinned.attr.inode, pinned);
        }
        // With an empty map, this only updates each junction's primary from the roles that its cells have reported.
        map.absorb(&Self::default());
        Ok(map)
    }
}
