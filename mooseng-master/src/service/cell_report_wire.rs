//! Converts the reports of cells to and from the schema.

use mooseng_protocol::pb;
use mooseng_types::MasterId;
use prost::Message as _;

use crate::group::{CellMaster, CellReport};

/// Converts a report to its wire form.
pub(super) fn to_wire(report: &CellReport) -> pb::CellReport {
    let master = |CellMaster { number, name, address, region, voter }| pb::CellMaster {
        number,
        name,
        address,
        region,
        voter,
    };
    pb::CellReport {
        cell: report.cell.raw().into(),
        epoch: report.epoch,
        term: report.term,
        applied_index: report.applied_index,
        leader: report.leader.raw(),
        leader_address: report.leader_address.clone(),
        masters: report.masters.iter().cloned().map(master).collect(),
        ready: report.ready,
        level: report.level,
        inodes: report.inodes,
        chunks: report.chunks,
        used_bytes: report.used_bytes,
        dependencies: report.dependencies.as_ref().map(super::dependencies::to_wire),
        chunk_health: report.chunk_health.clone(),
        sources: report
            .sources
            .iter()
            .filter_map(|source| pb::SourceStatus::decode(source.clone()).ok())
            .collect(),
        shared: report.shared.clone().and_then(|shared| pb::SharedStatus::decode(shared).ok()),
        unreachable: report.unreachable.clone(),
        root: None,
        role: super::role_reports::to_wire(report.cell, &report.role),
        is_sealed: report.is_sealed,
        answered_attempt: report.answered_attempt,
    }
}

/// Decodes a report, or returns `None` if it is invalid.
pub(super) fn from_wire(report: pb::CellReport) -> Option<CellReport> {
    let master = |pb::CellMaster { number, name, address, region, voter }| CellMaster {
        number,
        name,
        address,
        region,
        voter,
    };
    Some(CellReport {
        cell: crate::wire::read_cell(report.cell).ok()?,
        epoch: report.epoch,
        term: report.term,
        applied_index: report.applied_index,
        leader: MasterId::from_raw(report.leader),
        leader_address: report.leader_address,
        masters: report.masters.into_iter().map(master).collect(),
        ready: report.ready,
        level: report.level,
        inodes: report.inodes,
        chunks: report.chunks,
        used_bytes: report.used_bytes,
        dependencies: report.dependencies.and_then(super::dependencies::from_wire),
        chunk_health: report.chunk_health,
        sources: report.sources.iter().map(|source| source.encode_to_vec().into()).collect(),
        shared: report.shared.map(|shared| shared.encode_to_vec().into()),
        unreachable: report.unreachable,
        role: super::role_reports::from_wire(report.role)?,
        is_sealed: report.is_sealed,
        answered_attempt: report.answered_attempt,
    })
}
