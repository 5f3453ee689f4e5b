//! Routes requests to their handlers. Generated protocol types do not go beyond the service.
//!
//! [`dispatch`] replies to reads immediately, and turns changes into a command to propose.

use bytes::Bytes;
use mooseng_protocol::rpc::{self, Rpc};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, InodeId, ServerId};

use super::action::{Action, Envelope, respond};
use super::admin::{self, balance, classes, health, regions, rescue, servers, settings, topology, trash};
use super::binding::must_host;
use super::chunkserver::{self, registration, reports};
use super::decoding::{at_most, decode, rejected};
use super::metadata::call::Call;
use super::rounds::await_round;
use super::scan::{PATHS_MAX, Scan};
use super::scans::Requester;
use super::{Service, cell_reports, join, locks, metadata};
use crate::group::{Group, Groups, Now, Unready};

/// Replies to a request, or returns the command to propose for it.
pub(super) fn dispatch(
    service: &mut Service,
    groups: &mut Groups,
    envelope: Envelope<'_>,
    body: Bytes,
) -> Result<Action, CallError> {
    let Envelope { from, conn, header, cell, now } = envelope;
    if header.kind == pb::GetExportRequest::KIND {
        return admin::exports::get(groups.root().state(), from);
    }

    // Request kinds are numbered by subject. The clients' metadata requests are 0x0100 to 0x01ff, and each range in the
    // match below belongs to the module that it calls.
    let is_metadata_request = header.kind & 0xff00 == 0x0100;
    if is_metadata_request || is_in_cell(header.kind) {
        must_host(groups, cell, &*service.cluster.entropy, now.mono)?;
    }
    if is_metadata_request {
        super::roles::must_know_role(&service.cluster, groups, cell, now.mono)?;
    }
    let view = service.overview();
    match header.kind {
        kind if is_in_cell(kind) => dispatch_in_cell(service, groups, envelope, body),
        pb::UpgradeRequest::KIND => admin::upgrade(view, groups, now.mono, &decode(body)?),
        kind if (0x0520..=0x052f).contains(&kind) => classes::dispatch(view, groups, now.mono, kind, body),
        kind if (0x0530..=0x053f).contains(&kind) => servers::dispatch(view, groups, now, kind, body),
        kind if (0x0550..=0x055f).contains(&kind) => {
            settings::dispatch(view.cluster, groups.root(), now.mono, kind, body)
        }
        kind if (0x0560..=0x056f).contains(&kind) => {
            topology::dispatch(view.cluster, groups.root(), now.mono, kind, body)
        }
        kind if (0x0570..=0x057f).contains(&kind) => {
            let ledger = view.cells.led(CellId::ROOT).map(|root| &root.ledger);
            regions::dispatch(view.cluster, ledger, groups.root(), now, kind, body)
        }
        pb::ListCellsRequest::KIND => {
            cell_reports::list(view, &service.cell_messages, groups, now, &decode(body)?)
        }
        0x05d1..=0x05d7 | 0x05e4..=0x05e5 => {
            let leases = &mut service.cells.state(CellId::ROOT).leases;
            admin::cells::dispatch(&service.cluster, leases, groups, now, header.kind, body)
        }
        0x05a0..=0x05a7 => super::security::dispatch(view, groups, now, from, header.kind, body),
        0x05a8..=0x05aa => {
            admin::exports::dispatch(&mut service.cell(CellId::ROOT).leases, groups, now, header.kind, body)
        }
        0x05ac..=0x05af => admin::s3::dispatch(&mut service.cluster, groups.root(), now, header.kind, body),
        0x05c8..=0x05c9 => super::rate_limits::dispatch(view, groups.root(), now.mono, header.kind, body),
        0x05b0..=0x05b7 => join::dispatch(groups.root(), now, from, header.kind, body),
        pb::RestartRequest::KIND => {
            let instance = decode::<pb::RestartRequest>(body)?.instance;
            service.audit.restart(&mut service.out, groups.root(), envelope, instance);
            Ok(Action::Later(CellId::ROOT))
        }
        pb::ScrubRequest::KIND => {
            service.storage.start_scrub(&mut service.audit, groups.root(), from, &decode(body)?)
        }
        pb::HeartbeatRequest::KIND => {
            let Service { cluster, audit, timelines, .. } = service;
            chunkserver::heartbeat(cluster, audit, timelines, groups, now, conn, decode(body)?)
        }
        schema::ExchangePathsRequest::KIND => {
            service.exchange_paths(groups.root(), from, decode(body)?, now.mono)
        }
        pb::ChunkReportRequest::KIND => receive_report(service, groups, now, &decode(body)?),
        pb::RegisterServerRequest::KIND => {
            let request: schema::RegisterServerRequest = decode(body)?;
            service.timelines.witness(conn, &request.marks)?;
            registration::register(&mut service.cluster, groups.root(), now.mono, conn, request)
        }
        0x0100..=0x01ff => {
            let Service { cluster, cells, pending, out, metrics, .. } = service;
            let mut call = Call { cluster, cells, pending, out, metrics, groups, from, conn, now };
            metadata::dispatch(&mut call, header.kind, body)
        }
        kind => rejected(format!("a master does not serve {} ({kind:#x})", rpc::name(kind))),
    }
}

/// Routes the requests that refer to the cell of their connection, except for the namespace and locks.
fn dispatch_in_cell(
    service: &mut Service,
    groups: &mut Groups,
    envelope: Envelope<'_>,
    body: Bytes,
) -> Result<Action, CallError> {
    let Envelope { conn, header, cell, now, .. } = envelope;
    let group = groups.of(cell)?;
    let mut paths = Vec::new();
    let scan = match header.kind {
        pb::CheckRequest::KIND => Scan::Check,
        pb::FindNamesRequest::KIND => Scan::for_names(cell, &decode(body)?)?,
        pb::ListTrashRequest::KIND => {
            let request: schema::ListTrashRequest = decode(body)?;
            at_most(request.paths.len(), PATHS_MAX, "paths")?;
            paths = request.paths;
            Scan::Trash(InodeId::from_raw(request.from))
        }
        pb::TransferLeaderRequest::KIND => {
            let group = groups.get_mut(cell).ok_or(Unready::OtherCell(cell))?;
            return admin::masters::transfer_leader(group, now.mono, &decode(body)?);
        }
        _ => return ask_group(service, groups, group, envelope, body),
    };
    let group = groups.get_mut(cell).ok_or(Unready::OtherCell(cell))?;
    service.scans.request(group, now.mono, Requester { conn, header, paths }, scan, &mut service.out)?;
    Ok(Action::Later(cell))
}

/// Routes the requests that only read the group of their connection's cell.
fn ask_group(
    service: &mut Service,
    groups: &Groups,
    group: &Group,
    envelope: Envelope<'_>,
    body: Bytes,
) -> Result<Action, CallError> {
    let Envelope { conn, header, cell, now, .. } = envelope;
    let view = service.overview();
    match header.kind {
        pb::ClusterStatusRequest::KIND => admin::cluster_status(
            view,
            &service.storage,
            &service.scans,
            &service.metrics,
            groups,
            group,
            now,
        ),
        pb::RestoreTrashRequest::KIND => trash::restore(group, now.mono, &decode(body)?),
        schema::RestoreTrashBatchRequest::KIND => trash::restore_batch(group, now.mono, &decode(body)?),
        pb::FindDirectoryRequest::KIND => {
            admin::exports::find_directory(&mut service.cell(cell).leases, group, now, &decode(body)?)
        }
        schema::TreeJobRequest::KIND => {
            admin::tree_jobs::serve(service.cell(cell), group, envelope, &decode(body)?)
        }
        0x0588..=0x058f => admin::snapshots::dispatch(service.cell(cell), group, now, header.kind, body),
        0x0580..=0x0586 => {
            let cell = service.cell(cell);
            admin::usage::dispatch((&mut cell.leases, &cell.sessions), group, now, header.kind, body)
        }
        pb::PurgeTrashRequest::KIND => trash::purge(group, decode(body)?),
        pb::ListConflictsRequest::KIND => admin::conflicts::list(group, now.mono, &decode(body)?),
        pb::ResolveConflictRequest::KIND => admin::conflicts::resolve(group, now.mono, &decode(body)?),
        pb::AddMasterRequest::KIND => admin::masters::add_master(groups, group, now.mono, &decode(body)?),
        pb::RemoveMasterRequest::KIND => {
            admin::masters::remove_master(view.cluster, groups, group, now.mono, &decode(body)?)
        }
        pb::ChunkHealthRequest::KIND => health::chunk_health(view, group, now),
        pb::RescueChunkRequest::KIND => {
            rescue::accept(&service.cluster.registry, &mut service.cells, group, now, &decode(body)?)
        }
        pb::BalanceStatusRequest::KIND => balance::status(view, group, now, &decode(body)?),
        pb::ListChunksRequest::KIND => health::list_chunks(view, group, now, &decode(body)?),
        pb::ListSessionsRequest::KIND => admin::sessions::list(view, group, now.mono, &decode(body)?),
        pb::EvictSessionRequest::KIND => super::admin::eviction::begin(
            &mut service.cells,
            groups,
            now.mono,
            (conn, header),
            &decode(body)?,
        ),
        pb::RestoreReportRequest::KIND => super::restore::report::page(view, group, now.mono, &decode(body)?),
        pb::ConfirmRestoreRequest::KIND => super::restore::confirm(group, now.mono),
        pb::ListEventsRequest::KIND => admin::event_log::list(group, now.mono, &decode(body)?),
        schema::ListHistoryRequest::KIND => {
            admin::history::list(service.cell(cell), group, now.mono, &decode(body)?, None)
        }
        pb::PromoteRequest::KIND => super::roles::promote(groups, group, now, &decode(body)?),
        pb::GetRoleRequest::KIND => super::roles::get(&service.cell(cell).ledger, group, now.mono),
        pb::ListLocksRequest::KIND => {
            let mut locks = service.cells.state(cell).locks(&mut service.out);
            locks::admin::list(&mut locks, group, now, &decode(body)?)
        }
        pb::BreakLocksRequest::KIND => locks::admin::break_locks(groups, now.mono, &decode(body)?),
        pb::AwaitRoundRequest::KIND => {
            let rounds = &mut service.cells.state(cell).rounds;
            respond(&await_round(rounds, &mut service.cell_messages, groups, group, now, &decode(body)?)?)
        }
        pb::FollowerReadRequest::KIND => {
            let reads = &mut service.cells.state(cell).follower_reads;
            reads.read(&service.metrics, group, envelope, decode(body)?, None)
        }
        kind => classes::dispatch_for_objects(view.cluster, group, now.mono, kind, body),
    }
}

/// Passes a chunkserver's report to the registry and the cells.
fn receive_report(
    service: &mut Service,
    groups: &Groups,
    now: Now,
    report: &schema::ChunkReportRequest,
) -> Result<Action, CallError> {
    let scope = reports::record_in_registry(&mut service.cluster.registry, groups, now.mono, report)?;
    service.cells.chunks_reported(now.mono, ServerId::from_raw(report.server), &scope);
    super::restore::chunks::record_encodings(&mut service.cells, now.mono, &report.described);
    reports::record_tail_lengths(&mut service.cells, groups, report);
    respond(&pb::ChunkReportReply {})
}

/// Whether [`dispatch_in_cell`] routes a request.
fn is_in_cell(kind: u16) -> bool {
    matches!(
        kind,
        pb::CheckRequest::KIND
            | pb::FindNamesRequest::KIND
            | pb::FindDirectoryRequest::KIND
            | pb::ListTrashRequest::KIND
            | pb::TransferLeaderRequest::KIND
            | pb::ClusterStatusRequest::KIND
            | pb::RestoreTrashRequest::KIND
            | schema::RestoreTrashBatchRequest::KIND
            | pb::PurgeTrashRequest::KIND
            | pb::ListConflictsRequest::KIND
            | pb::ResolveConflictRequest::KIND
            | pb::AddMasterRequest::KIND
            | pb::RemoveMasterRequest::KIND
            | pb::ChunkHealthRequest::KIND
            | pb::RescueChunkRequest::KIND
            | pb::BalanceStatusRequest::KIND
            | pb::ListChunksRequest::KIND
            | pb::ListSessionsRequest::KIND
            | pb::EvictSessionRequest::KIND
            | pb::RestoreReportRequest::KIND
            | pb::ConfirmRestoreRequest::KIND
            | pb::ListEventsRequest::KIND
            | schema::ListHistoryRequest::KIND
            | pb::ListLocksRequest::KIND
            | pb::PromoteRequest::KIND
            | pb::GetRoleRequest::KIND
            | pb::BreakLocksRequest::KIND
            | pb::FollowerReadRequest::KIND
            | pb::AwaitRoundRequest::KIND
            | 0x0580..=0x058f | pb::SetClassRequest::KIND | pb::ExplainClassRequest::KIND
    )
}
