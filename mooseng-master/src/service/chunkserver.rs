//! Handlers of chunkserver requests.

pub(super) mod commands;
pub(super) mod registration;

use std::time::Duration;

use mooseng_erasure::Sketch;
use mooseng_meta::staged_chunks::ChangedBlocks;
use mooseng_protocol::convert::replica;
use mooseng_protocol::limits::{DISKS_MAX, FETCHING_MAX, TEXT_MAX};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{ByteRanges, CellId, ChunkId, ChunkVersion, FormatVersion, ReplicaId, ServerId};

use super::audit::AuditState;
use super::cluster::Cluster;
use super::dispatch::{Action, at_most, respond};
use super::reply::{addresses, master_addresses, region_map};
use super::restore::Timelines;
use crate::conn::ConnId;
use crate::group::{Groups, Now};
use crate::registry::problems::DiskReading;
use crate::registry::{Copy, Disk, DiskLabel, Registry, Report, Scrubbed};

/// Handles a chunkserver's heartbeat.
pub(super) fn heartbeat(
    cluster: &mut Cluster,
    audit: &mut AuditState,
    timelines: &Timelines,
    groups: &mut Groups,
    Now { mono: now, wall }: Now,
    conn: ConnId,
    request: schema::HeartbeatRequest,
) -> Result<Action, CallError> {
    at_most(request.disks.len(), DISKS_MAX, "disks")?;
    at_most(request.fetching.len(), FETCHING_MAX, "fetching")?;
    let id = ServerId::from_raw(request.server);
    let is_known = cluster.registry.get(id).is_some();
    let recorded = request.actions.filter(|batch| {
        is_known && audit.record_actions(groups.root_mut(), now, format!("server/{}/audit", id.raw()), batch)
    });
    let groups = &*groups;
    let registry = &mut cluster.registry;
    let tuning = groups.root().state().tuning(cluster.config.repair.tuning);
    let leader = groups.lead_any();
    let root = groups.root();
    registry.follow_cells(root.state().cell_map(), |cell| groups.get(cell).is_some());
    let Some(server) = registry.heartbeat(id, conn, now, disks(&request.disks)) else {
        return Err(CallError::Unavailable {
            message: format!("server {id} is not known here yet: register first"),
        });
    };
    server.scrubbed = scrubbed(&request.disks);
    server.disk_labels = request.disks.iter().map(disk_label).collect();
    server.clock_skew_ms = request.clock_skew_ms;
    server.fetching = request.fetching.iter().copied().map(ChunkId::from_raw).collect();
    server.is_freeing = request.disks.iter().any(|disk| disk.freeing);
    server.has_stalled_disk = request.disks.iter().any(|disk| disk.stalled);
    let peers = request.peers.iter().map(|peer| (ServerId::from_raw(peer.server), peer.probe_ms));
    server.record_probes(request.disks.iter().map(disk_reading), peers);
    let slow_disks = server.slow_disks().collect();
    // RPC metrics are sent only occasionally; the last report is kept.
    if let Some(metrics) = request.door {
        server.door = Some(metrics.into());
    }
    let owes_report = server.owes_report();
    let can_keep_more =
        !server.has_placed && groups.root().state().format_version() >= FormatVersion::CLASSES;
    let register_again = can_keep_more && groups.root().must_lead().is_ok();
    if let Some(policy) = request.policy {
        registry.credentials.confirmed.insert(id, (policy.epoch, policy.number));
    }
    let takes_reports = leader && registry.admit_reports(id, now);
    registry.compare_probes(now);
    let all_echo = root.state().format_version() >= FormatVersion::RESILIENCE;
    let peers = if all_echo { registry.probe_peers(id, now) } else { Vec::new() };
    let masters = if leader || !root.is_removed() { master_addresses(root) } else { Vec::new() };
    let epoch = groups.root().members().epoch;
    respond(&pb::HeartbeatReply {
        policy: super::policy_version(root.state()),
        recorded_actions: recorded.map_or(0, |batch| batch.id),
        leader: takes_reports,
        want_full_report: takes_reports && owes_report,
        masters,
        epoch,
        register_again,
        fetch_bytes_per_s: tuning.repair_rate,
        fetch_gives_way: tuning.repair_gives_way,
        balance_percent: if tuning.balance { tuning.balance_percent } else { 0 },
        regions: region_map(groups.root()),
        wall_ns: Some(wall.raw()),
        cells: groups
            .others()
            .map(|group| pb::CellEpoch { cell: group.cell().raw().into(), epoch: group.members().epoch })
            .collect(),
        root_index: root.state().applied_index(),
        marks: timelines.marks(groups, now),
        holds_deletions: groups.iter().any(|group| timelines.holds_deletions(group, now)),
        follows_root: !root.leads(),
        probe_peers: addresses(cluster, root.state(), peers),
        slow_disks,
        packing: root.state().format_version() >= FormatVersion::PACKED,
    })
}

/// A replica that a server could not fetch.
#[derive(Debug)]
pub(super) struct FailedFetch {
    pub(super) chunk: ChunkId,
    /// Whether the server lacked space.
    pub(super) is_full: bool,
    /// Otherwise, the server that it was reading.
    pub(super) source: Option<ServerId>,
}

impl FailedFetch {
    fn of(failure: &pb::FetchFailure, registry: &Registry) -> Self {
        let is_full = failure.reason() == pb::FetchFailureReason::NoSpace;
        let source = if is_full { None } else { registry.server_at(&failure.source) };
        Self { chunk: ChunkId::from_raw(failure.chunk), is_full, source }
    }
}

/// The scope of a chunk report.
#[derive(Debug)]
pub(crate) struct ReportScope {
    /// Whether it covers all copies on the server.
    pub(super) everything: bool,
    /// The chunks that it covers, each with the cell that is responsible for it.
    pub(super) chunks: Vec<(CellId, ChunkId)>,
    pub(super) failed: Vec<FailedFetch>,
    /// The bytes that imports have received from other cells.
    pub(super) imported: Vec<(ChunkId, u64)>,
    /// The imports that have ended with a comparison.
    pub(super) compared: Vec<(ChunkId, ChangedBlocks)>,
    /// The holes that hold only zeros in reconciled copies of these versions.
    pub(super) holes: Vec<(ChunkId, ChunkVersion, ByteRanges)>,
}

fn confirmed_holes(
    answer: &mooseng_protocol::schema::ConfirmedHoles,
) -> Result<(ChunkId, ChunkVersion, ByteRanges), CallError> {
    let zeros = mooseng_protocol::convert::ranges(&answer.zeros)?;
    Ok((ChunkId::from_raw(answer.chunk), ChunkVersion::from_raw(answer.version), zeros))
}

fn comparison(message: &mooseng_protocol::schema::Comparison) -> Result<(ChunkId, ChangedBlocks), CallError> {
    let base = (
        ChunkId::from_raw(message.base_chunk),
        ChunkVersion::from_raw(message.base_version),
        message.base_length,
    );
    Ok((
        ChunkId::from_raw(message.chunk),
        ChangedBlocks { base, ranges: mooseng_protocol::convert::ranges(&message.changed)? },
    ))
}

/// Handles a server's report of its copies.
pub(super) fn report(
    registry: &mut Registry,
    groups: &Groups,
    now: Duration,
    request: &mooseng_protocol::schema::ChunkReportRequest,
) -> Result<ReportScope, CallError> {
    if !groups.lead_any() {
        return Err(groups.root().not_leader().into());
    }
    let copy = |copy: &pb::CopyStatus| {
        let version = ChunkVersion::from_raw(copy.version);
        let &pb::CopyStatus { in_doubt, verified, leaving, .. } = copy;
        let sketch = copy.sketch.map(|sketch| Sketch(sketch.to_le_bytes()));
        replica(copy.chunk, copy.part)
            .map(|part| (part, Copy { version, in_doubt, verified, leaving, sketch }))
    };
    let lost = request.lost.iter().map(|chunk| replica(*chunk, 0));
    let lost = lost.chain(request.lost_parts.iter().map(|lost| ReplicaId::try_from(*lost)));
    let mut report = Report {
        full: request.full,
        last: request.last,
        copies: request.chunks.iter().map(copy).collect::<Result<_, _>>()?,
        lost: lost.collect::<Result<_, _>>()?,
    };
    let damaged = |chunk: &pb::DamagedReplica| {
        replica(chunk.chunk, chunk.index)
            .map(|part| (part, (ChunkVersion::from_raw(chunk.version), chunk.bad_blocks.clone())))
    };
    let mut damaged: Vec<_> = request.damaged.iter().map(damaged).collect::<Result<_, _>>()?;
    let map = groups.root().state().cell_map();
    let is_kept = |replica: &ReplicaId| registry.keeps(replica.chunk().cell(), map);
    report.copies.retain(|(replica, _)| is_kept(replica));
    report.lost.retain(is_kept);
    damaged.retain(|(replica, _)| is_kept(replica));
    let owned =
        |chunk: ChunkId| (if map.was_removed(chunk.cell()) { CellId::ROOT } else { chunk.cell() }, chunk);
    if let Some(server) = registry.get_mut(ServerId::from_raw(request.server)) {
        server.report_damaged(&report, damaged);
    }
    let named = report.copies.iter().map(|(part, _)| part).chain(&report.lost).map(|part| part.chunk());
    let scope = ReportScope {
        everything: report.full && report.last,
        chunks: if report.full { Vec::new() } else { named.map(owned).collect() },
        imported: request
            .imported
            .iter()
            .map(|chunk| (ChunkId::from_raw(chunk.chunk), chunk.bytes))
            .collect(),
        compared: request.comparisons.iter().map(comparison).collect::<Result<_, _>>()?,
        holes: request.holes.iter().map(confirmed_holes).collect::<Result<_, _>>()?,
        failed: request.failed.iter().map(|failure| FailedFetch::of(failure, registry)).collect(),
    };
    let mut failed =
        request.failed.iter().filter(|chunk| registry.keeps(ChunkId::from_raw(chunk.chunk).cell(), map));
    if let Some(first) = failed.next() {
        let reason = first.reason().as_str_name();
        let source = &first.source;
        let more = failed.count();
        tracing::warn!(
            server = request.server,
            chunk = first.chunk,
            source,
            reason,
            more,
            "a chunkserver failed to fetch a copy; repair will retry"
        );
    }
    if !registry.receive(ServerId::from_raw(request.server), &report, Some(now)) {
        let message = format!("server {} is not known here yet: register first", request.server);
        return Err(CallError::Unavailable { message });
    }
    Ok(scope)
}

/// Returns the scrub status of a server, determined by its least recently scrubbed disk in use.
fn scrubbed(disks: &[pb::DiskStatus]) -> Scrubbed {
    let since = |disk: &pb::DiskStatus| match disk.last_complete_unix_s {
        0 => disk.scrub_started_unix_s,
        last => last,
    };
    let in_use = || disks.iter().filter(|disk| !disk.failed);
    Scrubbed {
        period_s: in_use().map(|disk| disk.scrub_period_s).max().unwrap_or(0),
        since_unix_s: in_use().map(since).filter(|since| *since > 0).min().unwrap_or(0),
        complete: in_use().all(|disk| disk.last_complete_unix_s > 0),
    }
}

fn disk_reading(disk: &pb::DiskStatus) -> DiskReading {
    let &pb::DiskStatus { probe_ms, failed, stalled, skipped_containers, .. } = disk;
    DiskReading { probe_ms, failed, stalled, skipped_containers }
}

fn disk_label(disk: &pb::DiskStatus) -> DiskLabel {
    let state = match disk.state() {
        pb::DiskState::Removed => "removed",
        _ if disk.failed => "failed",
        pb::DiskState::ReadWrite => "",
        pb::DiskState::ReadOnly => "read-only",
        pb::DiskState::Draining => "draining",
    };
    let cut = |text: &str| text.chars().take(TEXT_MAX).collect();
    DiskLabel { path: cut(&disk.path), state, reason: cut(&disk.reason) }
}

fn disks(disks: &[pb::DiskStatus]) -> Vec<Disk> {
    let disk = |disk: &pb::DiskStatus| {
        // A disk that accepts no new copies counts as full.
        let free_space = if disk.state() == pb::DiskState::ReadWrite { disk.free_bytes } else { 0 };
        Disk {
            total_bytes: disk.total_bytes.saturating_sub(disk.free_bytes - free_space),
            free_bytes: free_space,
            failed: disk.failed,
            copies: disk.chunks,
            quarantine_bytes: disk.quarantine_bytes,
            closed: disk.state() != pb::DiskState::ReadWrite,
            volume: disk.volume,
        }
    };
    disks.iter().map(disk).collect()
}
