//! Builds the report of each cell that this master leads, and lists the cells with their reports.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::Member;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{AclKind, CellId, MasterId};
use prost::Message as _;

use super::action::{Action, respond};
use super::admin::cells::map::{directories, info, junction, master, with_report};
use super::admin::health::chunk_health;
use super::cell_messages::{CellMessages, Recipient, Sent};
use super::cell_report_wire::{from_wire, to_wire};
use super::overview::Overview;
use crate::group::{CellMaster, CellReport, Group, Groups, Now, REPORT_EVERY, Unready};

/// A root directory with a longer ACL is not reported, since every mount reads all reports once a second.
const ACL_BYTES_MAX: usize = 4096;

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
        let is_kept = groups.reports_mut().record(report, now);
        if is_kept {
            // The cell's root directory is replaced, and those of cells that have no report any more are dropped.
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
        chunk_health: chunk_summary(view, group, now),
        sources: super::rounds::source_statuses(
            view.cells.get(group.cell()).map(|cell| (&cell.rounds, &cell.imports)),
            group,
            groups.root(),
            now,
        ),
        shared: super::rounds::shared_status(state, groups.reports(), now)
            .map(|status| status.encode_to_vec().into()),
        unreachable: unreachable_members(group),
        is_sealed: state.cells().cell_state().is_sealed,
        answered_attempt: state.cells().cell_state().answered_attempt,
        role: super::role_reports::build(state),
    }
}

/// Describes a cell's root directory, which mounts show at its junction while the cell is lost.
fn root_directory(group: &Group) -> Option<pb::PinnedDirectory> {
    let state = group.state();
    if group.cell() == CellId::ROOT {
        return None;
    }
    let root = group.cell().root();
    let attr = Some(state.namespace().attributes(root).ok()?.into());
    let access_acl = state.namespace().getxattr(root, AclKind::Access.attribute()).unwrap_or_default();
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

/// The most clients whose losses or held space a cell's report lists. All reports must fit in one reply.
const REPORTED_LOSSES_MAX: usize = 4;

/// Returns the encoded chunk totals for the report of a cell that this master leads.
pub(super) fn chunk_summary(view: Overview<'_>, group: &Group, now: Now) -> Option<Bytes> {
    let Ok(Action::Reply(reply)) = chunk_health(view, group, now) else { return None };
    let mut totals = schema::ChunkHealthReply::decode(&reply[..]).ok()?;
    totals.losses.truncate(REPORTED_LOSSES_MAX);
    totals.held.truncate(REPORTED_LOSSES_MAX);
    totals.paths.clear();
    Some(totals.encode_to_vec().into())
}

/// Returns the node numbers of the members that do not answer this leader.
pub(super) fn unreachable_members(group: &Group) -> Vec<u64> {
    let ids = group.members().members.iter().map(|member| member.id);
    ids.filter(|id| *id != group.config().id && !group.node().is_active(*id)).map(MasterId::number).collect()
}

/// Replies with this master's copy of the map.
pub(crate) fn list(
    view: Overview<'_>,
    messages: &CellMessages,
    groups: &Groups,
    now: Now,
    request: &pb::ListCellsRequest,
) -> Result<Action, CallError> {
    let root = groups.root();
    let state = groups.root().state();
    if request.current {
        root.must_serve_reads(now.mono)?;
    }
    // Before the bootstrap the state is empty, and the caller would mistake that for a cluster without cells.
    if state.settings().is_none() {
        return Err(Unready::Founding.into());
    }
    let members = root.members().members.iter();
    let masters = members.map(|member| master(state, member.id.number(), member.voter)).collect();
    let mut root_info =
        with_report(groups, now.mono, CellId::ROOT, pb::CellInfo { masters, ..Default::default() });
    // A cluster without cells exchanges no reports.
    if state.cell_map().is_empty() && root.leads() {
        root_info.report = Some(to_wire(&build(view, groups, root, now)));
        root_info.report_age_ms = Some(0);
    }
    let others = state.cell_map().cells.values().map(|cell| {
        let mut info = info(groups, now.mono, cell);
        if let Some(report) = &mut info.report {
            report.root = messages.roots.get(&cell.id).cloned();
        }
        info
    });
    respond(&pb::CellMap {
        epoch: root.members().epoch,
        index: state.applied_index(),
        junctions: state.cell_map().junctions.values().map(|entry| junction(groups, entry)).collect(),
        cells: std::iter::once(root_info).chain(others).collect(),
        directories: directories(state)?,
    })
}
