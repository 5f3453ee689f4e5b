//! Administrative requests: cluster status and upgrades.

pub(crate) mod balance;
pub(crate) mod cells;
pub(crate) mod classes;
pub(crate) mod conflicts;
pub(crate) mod event_log;
pub(super) mod eviction;
pub(crate) mod exports;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod masters;
pub(crate) mod quotas;
pub(crate) mod regions;
pub(crate) mod rescue;
pub(super) mod s3;
pub(crate) mod servers;
pub(crate) mod sessions;
pub(crate) mod settings;
pub(crate) mod snapshots;
pub(crate) mod topology;
mod totals;
pub(crate) mod trash;
pub(crate) mod tree_jobs;
pub(crate) mod usage;

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{Member, ServerMode, StoreCache, TableCounts};
use mooseng_protocol::pb;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::status::CallError;
use mooseng_types::{FormatVersion, MasterId, ServerId};

use super::action::{Action, Context, respond};
use super::overview::Overview;
use super::scans::Scans;
use super::storage::StorageReports;
use crate::group::{Group, Groups, Now};
use crate::registry::KnownServer;
use crate::registry::chunkserver::problems::DiskProblem;
use crate::worker::WorkerStatus;

/// The maximum number of orphans counted. Counting more would take too long between two heartbeats.
const ORPHANS_COUNTED: usize = 10_000;

/// Returns the status of a cell's group and of the chunkservers, as seen by this master. Any master replies: a
/// follower knows the masters and the servers connected to it, and the leader knows everything.
pub(super) fn cluster_status(
    view: Overview<'_>,
    storage: &StorageReports,
    scans: &Scans,
    metrics: &RpcMetrics,
    groups: &Groups,
    group: &Group,
    Now { mono: now, wall }: Now,
) -> Result<Action, CallError> {
    let cell = view.cells.get(group.cell());
    let state = group.state();
    let totals = state.totals();
    let servers =
        view.cluster.registry.iter().map(|server| server_status(view, groups, now, server)).collect();
    let (total_bytes, free_bytes) = view.cluster.registry.capacity(now);
    let sessions = if group.leads() {
        cell.map_or(0, |cell| cell.sessions.len())
    } else {
        state.session_table().sessions().len()
    };
    respond(&pb::ClusterStatusReply {
        cluster_id: Bytes::copy_from_slice(&view.cluster.config.cluster.bytes()),
        masters: masters(view, storage, groups.root(), group, now),
        backup: view.cluster.backup.clone(),
        total_bytes: Some(total_bytes),
        free_bytes: Some(free_bytes),
        wall_ns: Some(wall.raw()),
        security: super::security::summary(view.cluster, groups.root(), Now { mono: now, wall }),
        servers,
        sessions: sessions as u64,
        inodes: totals.inodes,
        used_bytes: totals.used_bytes,
        chunks: totals.chunks,
        orphans: state.namespace().orphans(ORPHANS_COUNTED).len() as u64,
        epoch: group.members().epoch,
        joining: joining(group, now),
        master_number: group.config().id.number(),
        daemons: view.cluster.daemons(groups.root()),
        gateways: view.cluster.daemons.gateways(now),
        mount_versions: view.cluster.count_versions(cell.iter().flat_map(|cell| cell.sessions.conns())),
        level: state.format_version().raw().into(),
        workers: cell.iter().flat_map(|cell| cell.workers.status()).map(worker).collect(),
        scan: scans.progress(group.cell()),
        cells: groups.iter().map(cell_status).collect(),
        door: Some((&metrics.snapshot()).into()),
        cache: state.cache().map(StoreCache::counts).unwrap_or_default().into_iter().map(cache).collect(),
    })
}

fn server_status(
    view: Overview<'_>,
    groups: &Groups,
    now: Duration,
    (id, server): (ServerId, &KnownServer),
) -> pb::ServerStatus {
    let (total_bytes, free_bytes) = server.capacity();
    pb::ServerStatus {
        id: id.raw(),
        name: server.name.clone(),
        address: server.address.clone(),
        labels: server.place.labels.iter().map(ToString::to_string).collect(),
        region: server.place.region.clone(),
        rack: server.place.rack.clone(),
        state: if server.is_up(now) { "up" } else { "down" }.into(),
        total_bytes,
        free_bytes,
        clock_skew_ms: server.clock_skew_ms,
        slow_link_ms: if server.is_up(now) { server.slow_link_ms() } else { 0 },
        disk_problems: if server.is_up(now) {
            server.disk_problems().into_iter().map(disk).collect()
        } else {
            Vec::new()
        },
        chunks: server.disks.iter().map(|disk| disk.copies).fold(0, u64::saturating_add),
        disks: server.disks.len() as u64,
        disks_failed: server.disks.iter().filter(|disk| disk.failed).count() as u64,
        door: server.door.as_ref().map(Into::into),
        mode: match server.mode {
            ServerMode::Normal => pb::ServerMode::Normal,
            ServerMode::Draining => pb::ServerMode::Draining,
            ServerMode::Maintenance { .. } => pb::ServerMode::Maintenance,
        }
        .into(),
        maintenance_until_ns: match server.mode {
            ServerMode::Maintenance { until } => until.raw(),
            ServerMode::Normal | ServerMode::Draining => 0,
        },
        empty: servers::is_empty(view, groups, id, now),
        scrub: Some(pb::ScrubStatus {
            period_s: server.scrubbed.period_s,
            since_unix_s: server.scrubbed.since_unix_s,
            complete: server.scrubbed.complete,
        }),
    }
}

fn disk(DiskProblem { path, full, slow_ms, skipped_containers }: DiskProblem) -> pb::DiskProblem {
    pb::DiskProblem { path, full, slow_ms, skipped_containers }
}

fn cache(counts: TableCounts) -> pb::CacheStatus {
    let TableCounts { table, hits, misses, evictions, bytes, capacity_bytes, load_us } = counts;
    pb::CacheStatus { table: table.into(), hits, misses, evictions, bytes, capacity_bytes, load_us }
}

fn cell_status(group: &Group) -> pb::CellStatus {
    pb::CellStatus {
        cell: group.cell().raw().into(),
        role: group.node().role().name().into(),
        leader: group.node().leader().map_or(0, MasterId::number),
        term: group.node().term(),
        applied_index: group.state().applied_index(),
        voters: u32::try_from(group.members().voters().len()).unwrap_or(u32::MAX),
    }
}

fn worker(status: &WorkerStatus) -> pb::WorkerStatus {
    let WorkerStatus { name, pending, applied, commands_sent, refused, last_error } = status;
    pb::WorkerStatus {
        name: (*name).to_owned(),
        under_way: *pending,
        applied: *applied,
        ordered: *commands_sent,
        refused: *refused,
        trouble: last_error.clone(),
    }
}

fn masters(
    view: Overview<'_>,
    storage: &StorageReports,
    root: &Group,
    group: &Group,
    now: Duration,
) -> Vec<pb::MasterStatus> {
    let leader = group.node().leader();
    let leads = group.leads();
    let status = |member: &Member| {
        let id = member.id;
        let is_own = id == group.config().id;
        let role = match id {
            _ if is_own && group.membership().removed => "removed",
            _ if Some(id) == leader => "leader",
            _ if leads && !is_own && !group.node().is_active(id) => "unreachable",
            _ if !member.voter => "learner",
            _ if is_own => group.node().role().name(),
            _ => "follower",
        };
        let (disk_total_bytes, disk_free_bytes) = root.region_manager().disk_space(id.number(), now);
        let led_cell = if leads { view.cells.get(group.cell()) } else { None };
        let lag = match led_cell {
            Some(cell) if !is_own => cell.commits.lag(now, group.node().matched(id)),
            _ => Duration::ZERO,
        };
        pb::MasterStatus {
            id: id.number(),
            name: member.name.clone(),
            address: member.address.clone(),
            role: role.into(),
            term: group.node().term(),
            commit_index: group.node().commit_index(),
            applied_index: if is_own { group.state().applied_index() } else { group.node().matched(id) },
            voter: member.voter,
            slow_log_ms: led_cell.map_or(0, |cell| cell.log_probes.slow_ms(id)),
            disk_total_bytes,
            disk_free_bytes,
            storage: storage.of(id).cloned(),
            lag_ms: u64::try_from(lag.as_millis()).unwrap_or(u64::MAX),
            region: root.state().regions().of_master(id.number()).to_owned(),
        }
    };
    group.members().members.iter().map(status).collect()
}

/// Returns the masters with a pending join request, including this one if applicable.
fn joining(group: &Group, now: Duration) -> Vec<pb::MasterStatus> {
    let status = |id: MasterId, name: &str, address: &str| pb::MasterStatus {
        id: id.number(),
        name: name.into(),
        address: address.into(),
        role: "joining".into(),
        ..Default::default()
    };
    let is_joining = group.members().members.is_empty();
    let own = is_joining.then(|| status(group.config().id, &group.config().name, &group.config().address));
    let joining =
        group.membership().pending_joins(now).filter(|request| group.members().get(request.id).is_none());
    own.into_iter()
        .chain(joining.map(|request| status(request.id, &request.name, &request.address)))
        .collect()
}

/// Raises the cluster's format version to the highest that all nodes support.
pub(super) fn upgrade(
    view: Overview<'_>,
    groups: &Groups,
    now: Duration,
    request: &pb::UpgradeRequest,
) -> Result<Action, CallError> {
    let group = groups.root();
    group.must_serve_reads(now)?;
    let survey = view.survey_cluster(groups, now);
    let command = survey.raise_level()?;
    let reply = upgraded(survey.level, survey.highest);
    if request.dry_run {
        respond(&reply)
    } else {
        let command = Box::new(command.into());
        let context = Context::Upgraded(reply);
        Ok(Action::Propose { cell: group.cell(), request: None, command, context })
    }
}

fn upgraded(before: FormatVersion, level: FormatVersion) -> pb::UpgradeReply {
    pb::UpgradeReply { level_before: before.raw().into(), level: level.raw().into() }
}
