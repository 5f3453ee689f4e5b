//! Builds the report of each cell that this master leads, and converts reports to and from the schema.

use std::time::Duration;

use mooseng_meta::Member;
use mooseng_protocol::pb;
use mooseng_types::{AclKind, CellId, MasterId};
use prost::Message as _;

use super::cell_messages::{CellMessages, Recipient};
use super::overview::Overview;
use crate::group::{CellMaster, CellReport, Group, Groups, Now, REPORT_EVERY};

/// A root directory with a longer ACL is not reported, since every mount reads all reports once a second.
const ACL_BYTES_MAX: usize = 4096;

/// The last report that this master sent for a cell.
#[derive(Debug)]
pub(super) struct Sent {
    at: Duration,
    /// Its term, whether it was ready, its number of members and its role. A change is reported at once.
    summary: (u64, bool, usize, mooseng_meta::RoleState),
}

impl CellMessages {
    /// Sends the reports that are due. Only a leader that holds its lease reports.
    pub(super) fn send_reports(&mut self, view: Overview<'_>, groups: &Groups, now: Now) {
        for group in groups.iter().filter(|group| group.leads() && group.node().may_serve_reads(now.mono)) {
            let summary =
                (group.node().term(), is_ready(group), group.members().members.len(), group.state().role());
            let is_current = |sent: &Sent| sent.summary == summary && now.mono < sent.at + REPORT_EVERY;
            if self.reported.get(&group.cell()).is_some_and(is_current) {
                continue;
            }
            self.reported.insert(group.cell(), Sent { at: now.mono, summary });
            let report = build(view, groups, group, now);
            let report = pb::CellReport { root: root_directory(group), ..to_wire(&report) };
            self.send(Recipient::All, mooseng_protocol::schema::cell_message::Body::Report(report));
        }
    }

    /// Keeps a report unless a later one is known.
    pub(super) fn record_report(&mut self, groups: &mut Groups, now: Duration, mut wire: pb::CellReport) {
        let root = wire.root.take();
        let Some(report) = from_wire(wire) else { return };
        let cell = report.cell;
        let roots = &mut self.roots;
        if groups.reports_mut().record(report, now) {
            roots.retain(|other, _| *other != cell && groups.reports().latest(*other).is_some());
            roots.extend(root.map(|root| (cell, root)));
        }
    }
}

/// Builds the report of a group that this master leads.
pub(super) fn build(view: Overview<'_>, groups: &Groups, group: &Group, now: Now) -> CellReport {
    let state = group.state();
    let regions = groups.root().state().regions();
    let totals = state.totals();
    let master = |member: &Member| CellMaster {
        number: member.id.number(),
        name: member.name.clone(),
        address: member.address.clone(),
        region: regions.of_master(member.id.number()).into(),
        voter: member.voter,
    };
    CellReport {
        cell: group.cell(),
        epoch: group.members().epoch,
        term: group.node().term(),
        applied_index: state.applied_index(),
        leader: group.config().id,
        leader_address: group.config().address.clone(),
        masters: group.members().members.iter().map(master).collect(),
        ready: is_ready(group),
        level: state.format_version().raw().into(),
        inodes: totals.inodes,
        chunks: totals.chunks,
        used_bytes: totals.used_bytes,
        dependencies: view.dependencies(group),
        chunk_health: super::report::chunk_summary(view, group, now),
        sources: super::rounds::source_statuses(view.cells.get(group.cell()), group, groups.root(), now),
        shared: super::rounds::shared_status(state, groups.reports(), now)
            .map(|status| status.encode_to_vec().into()),
        unreachable: super::report::unreachable_members(group),
        is_sealed: state.cell_state().is_sealed,
        answered_attempt: state.cell_state().answered_attempt,
        role: super::role_reports::build(state),
    }
}

/// Describes a cell's root directory, which mounts show at its junction while the cell is lost.
fn root_directory(group: &Group) -> Option<pb::PinnedDirectory> {
    let state = group.state();
    let root = (group.cell() != CellId::ROOT).then(|| group.cell().root())?;
    let attr = Some(state.attributes(root).ok()?.into());
    let access_acl = state.getxattr(root, AclKind::Access.attribute()).unwrap_or_default();
    (access_acl.len() <= ACL_BYTES_MAX).then(|| pb::PinnedDirectory {
        attr,
        access_acl,
        ..Default::default()
    })
}

/// Whether a cell has its root directory.
fn is_ready(group: &Group) -> bool {
    group.state().settings().is_some()
}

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
