//! The model of `mooseng status`. It comes from totals that the leader maintains, so the number of files costs nothing.

mod backup;
mod cells;
mod repair;
mod replication;
mod screen;
mod tls;
mod versions;

use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use mooseng_protocol::{health, pb, schema};
use mooseng_types::{FormatVersion, TimeNs};
use serde::Serialize;

pub(crate) use self::backup::Backup;
pub(crate) use self::cells::Cell;
pub(crate) use self::replication::Replication;
pub(crate) use self::tls::Tls;
use self::versions::Versions;
use crate::admin::{self, ChunkHealth, ClusterStatus, Finding, Masters, RegionStatus, Severity};
use crate::exit::Exit;
use crate::output;

/// How long the leader may take for the details, once it has answered.
const DETAILS_TIMEOUT: Duration = Duration::from_secs(4);

/// Whether the data is safe.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Safety {
    /// Every chunk has all its copies, and every voter is up.
    Safe,
    /// There is less redundancy than configured.
    Degraded,
    /// One more failure can lose data.
    AtRisk,
    /// Some or all data cannot be read now.
    Unavailable,
    /// The leader has not counted the chunks.
    Unknown,
}

/// The state of a cluster at a glance.
#[derive(Debug, Serialize)]
pub(crate) struct Overview {
    pub(crate) safety: Safety,
    /// The reason for `safety`.
    pub(crate) summary: String,
    pub(crate) leader: Option<String>,
    pub(crate) capacity: Capacity,
    pub(crate) tls: Tls,
    pub(crate) versions: Versions,
    pub(crate) backup: Option<Backup>,
    pub(crate) activity: Vec<Activity>,
    /// The estimated time until the missing copies and shards are rebuilt.
    pub(crate) repair_left_s: Option<u64>,
    /// The URLs of the S3 gateways.
    pub(crate) gateways: Vec<String>,
    /// The worst first.
    pub(crate) findings: Vec<Finding>,
    /// Why some of the above is missing.
    pub(crate) incomplete: Option<String>,
    pub(crate) cluster: ClusterStatus,
    pub(crate) chunks: Option<ChunkHealth>,
    /// `None` for a cluster without regions, or without a leader.
    pub(crate) regions: Option<RegionStatus>,
    /// Empty for a cluster without cells. The totals above include them.
    pub(crate) cells: Vec<Cell>,
    #[serde(skip)]
    pub(crate) map: pb::CellMap,
}

#[derive(Debug, Serialize)]
pub(crate) struct Capacity {
    /// Of the live chunkservers' disks.
    pub(crate) total_bytes: Option<u64>,
    pub(crate) free_bytes: Option<u64>,
    /// The sum of the files' lengths.
    pub(crate) file_bytes: Option<u64>,
}

/// Work in progress.
#[derive(Debug, Serialize)]
pub(crate) struct Activity {
    pub(crate) kind: &'static str,
    pub(crate) what: String,
}

impl Overview {
    /// The same codes as `health`.
    pub(crate) fn exit(&self) -> Exit {
        match self.findings.first().map(|worst| worst.severity) {
            _ if self.leader.is_none() => Exit::NoLeader,
            Some(Severity::Error) => Exit::Errors,
            None if self.incomplete.is_none() => Exit::Done,
            Some(Severity::Warning) | None => Exit::Warnings,
        }
    }
}

/// Asks the masters. Fails only if none of them answers, and waits only seconds for one that is frozen.
pub(crate) fn gather(masters: &Masters) -> anyhow::Result<Overview> {
    let mut cluster = admin::quick_status(masters)?;
    let masters = admin::with_discovered(masters.clone(), &cluster);
    let status = cluster.clone();
    let is_led = cluster.leader().is_some();
    let has_details = is_led && !cluster.is_confined();
    let has_regions = has_details && cluster.level >= u32::from(FormatVersion::REGIONS.raw());
    let findings = start(&masters, move |masters| admin::findings(masters, &status))?;
    let status = cluster.clone();
    let map = start(&masters, move |masters| admin::map_after(masters, &status))?;
    let ask_chunks = |masters: &Masters| admin::call_leader(masters, &schema::ChunkHealthRequest {});
    let chunks = has_details.then(|| start(&masters, ask_chunks)).transpose()?;
    let regions = has_regions.then(|| start(&masters, admin::region_status)).transpose()?;
    let deadline = Instant::now() + DETAILS_TIMEOUT;
    let mut incomplete = None;
    let findings = wait(&findings, deadline, &mut incomplete).unwrap_or_default();
    let map = wait(&map, deadline, &mut incomplete);
    let chunks = chunks.and_then(|pending| wait(&pending, deadline, &mut incomplete));
    // Without the map, the root cell's chunks may be only a part.
    let chunks = if map.is_some() { chunks } else { None };
    let map = map.unwrap_or_default();
    let repair_left_s = chunks.as_ref().and_then(|root| repair::seconds_left(root, &map));
    let mut chunks = chunks.map(pb::ChunkHealthReply::from);
    // The other cells' totals are added to the root cell's. `cluster` has copies of three of them, updated below.
    health::add_reports(&map, &mut cluster.reply, chunks.as_mut());
    if cluster.inodes.is_some() {
        let pb::ClusterStatusReply { inodes, chunks, used_bytes, .. } = cluster.reply;
        [cluster.inodes, cluster.chunks, cluster.used_bytes] = [inodes, chunks, used_bytes].map(Some);
    }
    let chunks = chunks.map(ChunkHealth::from);
    let cells = cells::table(&map);
    let regions = regions.and_then(|pending| wait(&pending, deadline, &mut incomplete));
    let regions = regions.filter(|status: &RegionStatus| !status.regions.is_empty());
    let verdict = verdict(&cluster, chunks.as_ref(), regions.as_ref());
    let (mut safety, mut summary) = cells::assess_safety(&cells, is_led, verdict);
    if safety == Safety::Safe
        && let Some(finding) = findings.iter().find(|finding| finding.id == "DATA_ON_ONE_HOST")
    {
        safety = Safety::Degraded;
        summary.clone_from(&finding.message);
    }
    Ok(Overview {
        safety,
        summary,
        leader: cluster.leader().map(|master| master.name.clone()),
        capacity: Capacity {
            total_bytes: cluster.total_bytes,
            free_bytes: cluster.free_bytes,
            file_bytes: cluster.used_bytes,
        },
        backup: Backup::of(&cluster),
        tls: Tls::of(&cluster),
        gateways: cluster.reply.gateways.clone(),
        versions: Versions::of(&cluster),
        activity: activity(&cluster, chunks.as_ref(), repair_left_s, &cells),
        repair_left_s,
        findings,
        incomplete,
        cluster,
        chunks,
        regions,
        cells,
        map,
    })
}

/// Says how safe the data is, and why, apart from the other cells.
fn verdict(
    cluster: &ClusterStatus,
    chunks: Option<&ChunkHealth>,
    regions: Option<&RegionStatus>,
) -> (Safety, String) {
    match (cluster.leader(), chunks) {
        (None, _) => (Safety::Unavailable, "no leader; programs wait until there is one".into()),
        _ if cluster.is_confined() => (Safety::Unknown, "not shown to a client of an export".into()),
        (_, None) => (Safety::Unknown, "the leader has not reported on the chunks".into()),
        (_, Some(chunks)) => {
            let lost_region = regions.and_then(|regions| regions.degraded.as_deref());
            assess_safety(
                chunks,
                cluster.reply.chunks,
                cluster.voters.saturating_sub(cluster.voters_reachable),
                lost_region,
            )
        }
    }
}

/// Runs a query on a thread that ends with the query's own timeouts, whether or not anyone still waits.
fn start<T: Send + 'static>(
    masters: &Masters,
    query: impl FnOnce(&Masters) -> anyhow::Result<T> + Send + 'static,
) -> std::io::Result<Receiver<anyhow::Result<T>>> {
    let masters = masters.clone();
    let (sender, result) = sync_channel(1);
    thread::Builder::new().name("status".into()).spawn(move || drop(sender.send(query(&masters))))?;
    Ok(result)
}

/// Returns the result of a query. If it fails or misses the deadline, returns `None` and stores the reason in
/// `failure`.
fn wait<T>(
    result: &Receiver<anyhow::Result<T>>,
    deadline: Instant,
    failure: &mut Option<String>,
) -> Option<T> {
    let result = result.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    let result = result.unwrap_or_else(|_| Err(anyhow!("a master has stopped answering")));
    match result {
        Ok(value) => Some(value),
        Err(error) => {
            *failure = Some(format!("{error:#}"));
            None
        }
    }
}

/// Says how safe the data of a cluster with a leader is, and why. Of the `total` chunks, the newest are not counted yet.
fn assess_safety(
    chunks: &ChunkHealth,
    total: u64,
    voters_down: u64,
    lost_region: Option<&str>,
) -> (Safety, String) {
    let with_goal = |is_meant: fn(u32) -> bool| -> u64 {
        chunks.matrix.iter().filter(|count| is_meant(count.wanted)).map(|count| count.chunks).sum()
    };
    let counted = with_goal(|_| true);
    let single = with_goal(|wanted| wanted == 1);
    let all = total.max(counted);
    let misplaced = chunks.count("misplaced");
    let conditions = [
        ("missing", Safety::Unavailable, "cannot be read"),
        ("endangered", Safety::AtRisk, "would not survive another failure"),
        ("undergoal", Safety::Degraded, "have fewer copies than their goal"),
        ("in-doubt", Safety::Degraded, "have a copy that may be incomplete"),
    ];
    if let Some((name, safety, what)) = conditions.into_iter().find(|(name, ..)| chunks.count(name) > 0) {
        let so_far = if chunks.complete { "" } else { " so far" };
        return (safety, format!("{} of {all} chunks{so_far} {what}", chunks.count(name)));
    }
    match lost_region {
        _ if !chunks.complete => (Safety::Unknown, "the leader is still counting the copies".into()),
        Some(region) => (Safety::Degraded, format!("writes go on without the region {region}")),
        None if voters_down > 0 => {
            (Safety::Degraded, "the chunks meet their goal, but a master is down".into())
        }
        None if all == 0 => (Safety::Safe, "there are no chunks yet".into()),
        None if misplaced > 0 => (
            Safety::Safe,
            format!("no chunk lacks a copy, but {misplaced} of {all} belong on other servers or disks"),
        ),
        None if counted < all => {
            (Safety::Safe, "no chunk is below its goal; the newest are still being checked".into())
        }
        None if single > 0 => {
            (Safety::Safe, format!("all {all} chunks meet their goal; for {single} it is one copy"))
        }
        None => (Safety::Safe, format!("all {all} chunks meet their goal")),
    }
}

fn activity(
    cluster: &ClusterStatus,
    chunks: Option<&ChunkHealth>,
    repair_left_s: Option<u64>,
    cells: &[Cell],
) -> Vec<Activity> {
    let mut all = Vec::new();
    let mut add = |kind, what| all.push(Activity { kind, what });
    if let Some(chunks) = chunks {
        if chunks.todo > 0 {
            add("repair", repair::describe(chunks.todo, repair_left_s));
        }
        // A cell without a leader also leaves the totals incomplete, although nothing is being counted there.
        if !chunks.complete && cells.iter().all(|cell| cell.state != "no-leader") {
            add("counting", "the leader is checking every chunk's copies".to_owned());
        }
    }
    for server in &cluster.servers {
        let name = &server.name;
        match server.mode {
            "draining" if server.empty == Some(true) => add("drain", format!("{name} is safe to pull now")),
            "draining" => add("drain", format!("{name} has {} copies left", output::or_dash(server.chunks))),
            "maintenance" => {
                let until = output::time(TimeNs::from_raw(server.maintenance_until_ns));
                add("maintenance", format!("{name} until {until}"));
            }
            _ => {}
        }
    }
    for master in &cluster.joining {
        let name = &master.name;
        if master.returns {
            add("join", format!("{name} is rejoining"));
        } else {
            add("join", format!("{name} waits for `mooseng cluster add-master {name}`"));
        }
    }
    if let Some(scan) = &cluster.reply.scan {
        let kind = if scan.kind == "check" { "fsck" } else { "scan" };
        add(kind, format!("{} of about {} rows read", scan.rows, scan.rows_expected.max(scan.rows)));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::{ChunkCount, ConditionCount};

    #[test]
    fn worst_known_fact_decides() {
        let assess_safety = |names: &[&'static str], complete, voters_down, region| {
            let conditions = names.iter().map(|&condition| ConditionCount { condition, chunks: 1 }).collect();
            let matrix = vec![ChunkCount { wanted: 2, live: 2, chunks: 5 }];
            assess_safety(
                &ChunkHealth { conditions, matrix, complete, ..ChunkHealth::default() },
                5,
                voters_down,
                region,
            )
            .0
        };
        assert_eq!(assess_safety(&["overgoal", "misplaced"], true, 0, None), Safety::Safe);
        assert_eq!(assess_safety(&[], false, 0, None), Safety::Unknown);
        assert_eq!(assess_safety(&[], true, 1, None), Safety::Degraded);
        assert_eq!(assess_safety(&[], true, 0, Some("east")), Safety::Degraded);
        assert_eq!(assess_safety(&["in-doubt"], true, 0, None), Safety::Degraded);
        assert_eq!(assess_safety(&["undergoal", "endangered"], true, 1, None), Safety::AtRisk);
        assert_eq!(assess_safety(&["endangered", "missing"], false, 0, None), Safety::Unavailable);
    }
}
