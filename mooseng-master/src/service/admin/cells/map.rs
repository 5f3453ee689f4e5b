//! Converts the cell map, with the latest reports, to its wire form.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{Cell, CellPhase, Junction, JunctionKind, MetaState};
use mooseng_protocol::pb;
use mooseng_types::{CellId, FsError, InodeId};

use crate::group::Groups;
use crate::service::cell_report_wire;

const ACCESS_ACL: &[u8] = b"system.posix_acl_access";

pub(in crate::service) fn master(state: &MetaState, number: u64, voter: bool) -> pb::CellMaster {
    let member = state.membership().by_number(number);
    pb::CellMaster {
        number,
        name: member.map(|member| member.name.clone()).unwrap_or_default(),
        address: member.map(|member| member.address.clone()).unwrap_or_default(),
        region: state.regions().of_master(number).into(),
        voter,
    }
}

/// Describes a cell by the map alone.
pub(super) fn unreported(state: &MetaState, cell: &Cell) -> pb::CellInfo {
    let phase = match cell.phase {
        CellPhase::Creating => pb::CellPhase::Creating,
        CellPhase::Active => pb::CellPhase::Active,
        CellPhase::Removing { .. } => pb::CellPhase::Removing,
    };
    pb::CellInfo {
        cell: cell.id.raw().into(),
        junction: cell.junction.raw().into(),
        region: cell.region.clone(),
        phase: phase.into(),
        bandwidth_limit: cell.settings.bandwidth_limit,
        interval_ms: cell.settings.interval_ms(),
        masters: cell.voters.iter().map(|number| master(state, *number, true)).collect(),
        ..Default::default()
    }
}

/// Describes a cell. Once the cell has been created, its masters are taken from a fresh report, since the map may lag.
pub(in crate::service) fn info(groups: &Groups, now: Duration, cell: &Cell) -> pb::CellInfo {
    let mut info = with_report(groups, now, cell.id, unreported(groups.root().state(), cell));
    let is_current = cell.phase != CellPhase::Creating && groups.reports().fresh(cell.id, now).is_some();
    if is_current && let Some(report) = &info.report {
        info.masters = report.masters.clone();
    }
    info
}

pub(in crate::service) fn with_report(
    groups: &Groups,
    now: Duration,
    cell: CellId,
    info: pb::CellInfo,
) -> pb::CellInfo {
    let age = groups.reports().age(cell, now);
    pb::CellInfo {
        report: groups.reports().latest(cell).map(cell_report_wire::to_wire),
        report_age_ms: age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
        ..info
    }
}

/// Describes a junction. Its primary is taken from the reports too, because they show a promotion before the map does,
/// and even while the root cell has no leader.
pub(in crate::service) fn junction(groups: &Groups, junction: &Junction) -> pb::Junction {
    let role = groups.reports().greatest_role(groups.root().state().cell_map(), junction);
    let kind = match junction.kind {
        JunctionKind::Local => pb::JunctionKind::Local,
        JunctionKind::Shared => pb::JunctionKind::Shared,
    };
    pb::Junction {
        id: junction.id.raw().into(),
        inode: junction.inode.raw(),
        path: junction.path().into(),
        kind: kind.into(),
        primary: role.map_or(0, |role| role.primary.raw().into()),
        generation: role.map_or(junction.generation, |role| role.generation),
    }
}

/// Returns the root directory and the pinned directories (the junctions and those above them), parents first.
pub(in crate::service) fn directories(state: &MetaState) -> Result<Vec<pb::PinnedDirectory>, FsError> {
    let directory = |parent: InodeId, name: &[u8], inode| -> Result<pb::PinnedDirectory, FsError> {
        Ok(pb::PinnedDirectory {
            attr: Some(state.namespace().attributes(inode)?.into()),
            parent: parent.raw(),
            name: Bytes::copy_from_slice(name),
            access_acl: state.namespace().getxattr(inode, ACCESS_ACL).unwrap_or_default(),
        })
    };
    // The paths of several junctions may lead through the same directory, which is listed only once.
    let mut seen = BTreeSet::new();
    let mut listed = vec![directory(InodeId::ROOT, b"", InodeId::ROOT)?];
    for junction in state.cell_map().junctions.values() {
        // `pinned` starts at the root, one level above `components`, so it yields the parent of each component.
        for (parent, component) in junction.pinned().zip(&junction.components) {
            if seen.insert(component.inode) {
                listed.push(directory(parent, component.name.as_bytes(), component.inode)?);
            }
        }
    }
    Ok(listed)
}
