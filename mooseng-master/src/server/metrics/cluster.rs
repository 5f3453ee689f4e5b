//! The metrics of the whole cluster. Only the leader exports them, so that a sum over all masters counts nothing twice.

use std::time::Duration;

use mooseng_protocol::health::{self, Severity};
use mooseng_protocol::{pb, schema};
use mooseng_types::metrics::Samples;

use super::decode;
use crate::service::Report;

mooseng_types::define_metrics! {
    HEALTH = Gauge "mooseng_health_conditions" [id, severity] "The findings of `mooseng health` with this [id](health.md#conditions) and the severity `warning` or `error`. `NO_LEADER` is absent; use `mooseng_raft_is_leader`.";
    CAPACITY = Gauge "mooseng_cluster_capacity_bytes" [] "The raw capacity of the chunkservers that are up. A shared disk counts once.";
    FREE = Gauge "mooseng_cluster_free_bytes" [] "Their free space, excluding the reserve.";
    FILE_BYTES = Gauge "mooseng_cluster_file_bytes" [] "The sum of all file lengths.";
    INODES = Gauge "mooseng_cluster_inodes" [] "Inodes.";
    SESSIONS = Gauge "mooseng_cluster_sessions" [] "Client sessions.";
    FORMAT = Gauge "mooseng_cluster_format_version" [] "The [format version](upgrading.md#format-versions).";
    TLS_MODE = Gauge "mooseng_cluster_tls_mode" [mode] "1 for the current mode, `off`, `optional` or `required`, and 0 for the others.";
    PLAINTEXT = Gauge "mooseng_cluster_plaintext_regions" [] "Regions within which traffic is plaintext by choice.";
    EXPIRY = Gauge "mooseng_cluster_certificate_expiry_seconds" [kind] "The Unix time at which the issuing `authority` expires, and the first certificate on which a `node` relies.";
    QUOTA = Gauge "mooseng_quota_used_ratio" [account, resource] "The used fraction of the lower limit on `bytes` or `inodes`, for the [quotas](quotas.md) that `QUOTA_NEAR_LIMIT` reports.";
    BACKUP = Gauge "mooseng_cluster_backup_timestamp_seconds" [] "The Unix time of the newest [metadata backup](backups.md) on the chunkservers, or 0.";
    SERVERS = Gauge "mooseng_cluster_chunkservers" [state] "Chunkservers that are `up` or `down`.";
    VOTERS = Gauge "mooseng_raft_voters" [state] "Voting masters that are `up` or `down`.";
    LAG = Gauge "mooseng_raft_follower_lag_entries" [master] "Committed entries that are not known to be on that master's disk.";
    CHUNKS = Gauge "mooseng_cluster_chunks" [] "Chunks that belong to a file.";
    CONDITIONS = Gauge "mooseng_chunks_in_condition" [condition] "Chunks that are `missing`, `endangered`, `under_goal`, `over_goal`, `in_doubt` or `misplaced`.";
    COUNTED = Gauge "mooseng_chunks_counted" [] "1 if the leader has checked all chunks. Until then the conditions are lower bounds.";
    BACKLOG = Gauge "mooseng_repair_backlog_chunks" [] "Chunks with pending repair work.";
    WORK = Counter "mooseng_worker_commands_total" [worker, outcome] "Commands of background work: `applied` or `refused` by Raft, or `sent` to chunkservers.";
    REGION_STATE = Gauge "mooseng_region_state" [state] "1 for the current [state of the regions](regions.md), 0 for the others.";
    EXPOSED = Gauge "mooseng_region_exposed_chunks" [] "Chunks that depend on one region.";
    REGION_SERVERS = Gauge "mooseng_region_chunkservers" [region, state] "A region's chunkservers that are `up` or `down`.";
    LINK_UP = Gauge "mooseng_region_link_up" [from, to] "1 if the link is up, 0 if it is down or its state is unknown.";
    LINK_RTT = Gauge "mooseng_region_link_rtt_seconds" [from, to] "The round-trip time of a link that is up.";
    LINK_SKEW = Gauge "mooseng_region_link_clock_skew_seconds" [from, to] "How far the clocks in `from` are ahead of those in `to`.";
}

/// Adds the cluster's metrics if the report comes from a leader that may serve reads.
pub(super) fn export(
    report: &Report,
    mut status: pb::ClusterStatusReply,
    map: &pb::CellMap,
    samples: &mut Samples,
) {
    let Some(totals) = decode::<schema::ChunkHealthReply>(report.chunks.as_deref()) else { return };
    let mut chunks = pb::ChunkHealthReply::from(totals.clone());
    let classes = decode::<pb::ListClassesReply>(report.classes.as_deref());
    let regions = decode::<pb::RegionsReply>(report.regions.as_deref());
    let replies = health::Replies {
        status: &status,
        cells: Some(map),
        chunks: Some(&chunks),
        classes: classes.as_ref(),
        regions: regions.as_ref(),
        now_unix_s: report.now_unix_s,
    };
    let findings = health::findings_with(&replies, Some(&totals));
    for condition in health::CONDITIONS.iter().filter(|condition| condition.id != "NO_LEADER") {
        for severity in [Severity::Warning, Severity::Error] {
            let found =
                findings.iter().filter(|finding| finding.id == condition.id && finding.severity == severity);
            samples.set(&HEALTH, &[condition.id, severity.name()], found.count());
        }
    }
    health::add_reports(map, &mut status, Some(&mut chunks));
    export_totals(&status, samples);
    export_nodes(&status, samples);
    export_security(&status.security.unwrap_or_default(), samples);
    export_chunks(&chunks, samples);
    if let Some(regions) = regions.filter(|status| !status.regions.is_empty()) {
        export_regions(&regions, samples);
    }
}

fn export_totals(status: &pb::ClusterStatusReply, samples: &mut Samples) {
    samples.set(&CAPACITY, &[], status.total_bytes.unwrap_or(0));
    samples.set(&FREE, &[], status.free_bytes.unwrap_or(0));
    samples.set(&FILE_BYTES, &[], status.used_bytes);
    samples.set(&INODES, &[], status.inodes);
    samples.set(&SESSIONS, &[], status.sessions);
    samples.set(&FORMAT, &[], status.level);
    samples.set(&CHUNKS, &[], status.chunks);
    for worker in &status.workers {
        for (outcome, count) in
            [("applied", worker.applied), ("refused", worker.refused), ("sent", worker.ordered)]
        {
            samples.set(&WORK, &[&worker.name, outcome], count);
        }
    }
}

fn export_nodes(status: &pb::ClusterStatusReply, samples: &mut Samples) {
    if let Some(backup) = &status.backup {
        samples.set(&BACKUP, &[], backup.newest_ns().unsigned_abs() / 1_000_000_000);
    }
    for (state, is_up) in [("up", true), ("down", false)] {
        let servers = status.servers.iter().filter(|server| (server.state == "up") == is_up);
        samples.set(&SERVERS, &[state], servers.count());
        let voters =
            status.masters.iter().filter(|master| master.voter && (master.role != "unreachable") == is_up);
        samples.set(&VOTERS, &[state], voters.count());
    }
    for master in status.masters.iter().filter(|master| master.role != "leader") {
        samples.set(&LAG, &[&master.name], master.commit_index.saturating_sub(master.applied_index));
    }
}

fn export_security(security: &pb::SecuritySummary, samples: &mut Samples) {
    for (name, mode) in
        [("off", pb::TlsMode::Off), ("optional", pb::TlsMode::Optional), ("required", pb::TlsMode::Required)]
    {
        samples.set(&TLS_MODE, &[name], mode == security.mode());
    }
    samples.set(&PLAINTEXT, &[], security.plaintext_regions.len());
    for (kind, expires_ns) in
        [("authority", security.authority_expires_ns), ("node", security.first_expiry_ns)]
    {
        if let Some(seconds) = expires_ns.and_then(|ns| u64::try_from(ns / 1_000_000_000).ok()) {
            samples.set(&EXPIRY, &[kind], seconds);
        }
    }
}

fn export_chunks(chunks: &pb::ChunkHealthReply, samples: &mut Samples) {
    for count in &chunks.conditions {
        samples.set(&CONDITIONS, &[&count.condition().as_str_name().to_lowercase()], count.chunks);
    }
    for quota in &chunks.quotas {
        for (resource, used, limit) in quota.resources() {
            samples.set(&QUOTA, &[&quota.subject(), resource], used as f64 / limit.max(1) as f64);
        }
    }
    samples.set(&COUNTED, &[], chunks.complete);
    samples.set(&BACKLOG, &[], chunks.todo);
}

fn export_regions(regions: &pb::RegionsReply, samples: &mut Samples) {
    for state in (0..).map_while(|number: i32| pb::RegionState::try_from(number).ok()) {
        let name = state.as_str_name().trim_start_matches("REGION_STATE_").to_lowercase();
        samples.set(&REGION_STATE, &[&name], state == regions.state());
    }
    samples.set(&EXPOSED, &[], regions.exposed_chunks.unwrap_or(0));
    for region in &regions.regions {
        samples.set(&REGION_SERVERS, &[&region.name, "up"], region.servers_up);
        samples.set(
            &REGION_SERVERS,
            &[&region.name, "down"],
            region.servers.saturating_sub(region.servers_up),
        );
    }
    for link in &regions.links {
        let labels = [link.from.as_str(), link.to.as_str()];
        samples.set(&LINK_UP, &labels, link.health() == pb::LinkHealth::Up);
        if let Some(rtt_us) = link.rtt_us {
            samples.set(&LINK_RTT, &labels, Duration::from_micros(rtt_us));
        }
        if let Some(skew_us) = link.clock_skew_us {
            samples.set(&LINK_SKEW, &labels, skew_us as f64 / 1e6);
        }
    }
}
