//! Handlers of chunkserver requests.

pub(super) mod registration;
pub(super) mod reports;

use mooseng_protocol::limits::{DISKS_MAX, FETCHING_MAX, TEXT_MAX};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{ChunkId, FormatVersion, ServerId};

use super::action::{Action, respond};
use super::audit::AuditState;
use super::cluster::Cluster;
use super::decoding::at_most;
use super::reply_parts::{addresses, master_addresses, region_map};
use super::timelines::Timelines;
use crate::conn::ConnId;
use crate::group::{Groups, Now};
use crate::registry::chunkserver::problems::DiskReading;
use crate::registry::{Disk, DiskLabel, Scrubbed};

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
    // The server's batch of administrative actions is proposed for the event log, and acknowledged once it is there.
    // `record_actions` does the proposing, and returns whether the log has the batch already.
    let recorded = request.actions.filter(|batch| {
        is_known && audit.record_actions(groups.root_mut(), now, format!("server/{}/audit", id.raw()), batch)
    });
    let groups = &*groups;
    let registry = &mut cluster.registry;
    let tuning = groups.root().state().tuning(cluster.config.repair.tuning);
    let leads_any = groups.lead_any();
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
    // A server that registered before the format version could store its location must register again to supply it.
    let lacks_location =
        !server.has_placed && groups.root().state().format_version() >= FormatVersion::CLASSES;
    let register_again = lacks_location && groups.root().must_lead().is_ok();
    if let Some(policy) = request.policy {
        registry.credentials.confirmed.insert(id, (policy.epoch, policy.number));
    }
    let takes_reports = leads_any && registry.admit_reports(id, now);
    registry.compare_probes(now);
    // Servers probe each other with echo requests, which all of them answer only from this format version on.
    let all_echo = root.state().format_version() >= FormatVersion::RESILIENCE;
    let peers = if all_echo { registry.probe_peers(id, now) } else { Vec::new() };
    let masters = if leads_any || !root.is_removed() { master_addresses(root) } else { Vec::new() };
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

/// Returns the scrub status of a server, determined by its least recently scrubbed disk in use.
fn scrubbed(disks: &[pb::DiskStatus]) -> Scrubbed {
    // A time of 0 means never. A disk that has completed no scrub counts from the start of its first.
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
        // A disk that accepts no new copies counts as full: its free bytes are taken off its total too.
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
