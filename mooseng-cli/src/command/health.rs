//! `mooseng health`: reports cluster problems with their severity and remedy.

mod persistent;
mod regions;

use std::process::ExitCode;

use clap::Args;
use serde::Serialize;

pub(super) use self::persistent::persistent_findings;
use self::regions::region_findings;
use crate::Target;
use crate::admin::{self, ChunkHealth, ClusterStatus, Server};
use crate::output;

/// Arguments of `health`.
#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The severity of a finding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    Warning,
    Error,
}

/// A problem found.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Finding {
    /// A stable identifier for monitoring.
    id: String,
    severity: Severity,
    #[serde(rename = "what")]
    pub(super) message: String,
    /// The remedy.
    action: String,
}

#[derive(Serialize)]
struct Json<'a> {
    schema: u32,
    findings: &'a [Finding],
}

/// Exits with 0 if the cluster is healthy, 3 without a leader, 4 for warnings, 5 for errors.
pub(crate) fn run(target: &Target, args: &HealthArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    if status.leader().is_none() {
        output::error(&anyhow::anyhow!("no leader: check that a majority of the masters is running"));
        // They show what has cost the majority. The error above stands if no master can tell.
        for finding in region_findings(&masters, &status).unwrap_or_default() {
            output::note(&format!("{}: {}", finding.id, finding.message));
        }
        return Ok(ExitCode::from(3));
    }
    let masters = masters.with_discovered(&status);
    let chunks = admin::chunk_health(&masters)?;
    let mut findings = check_servers(&status);
    findings.extend(persistent_findings(&masters, &status)?);
    findings.extend(check_chunks(&chunks));
    findings.extend(check_clients(&chunks));
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    if args.json {
        output::json(&Json { schema: 1, findings: &findings })?;
    } else {
        print(&findings);
    }
    Ok(match findings.first().map(|worst| worst.severity) {
        None => ExitCode::SUCCESS,
        Some(Severity::Warning) => ExitCode::from(4),
        Some(Severity::Error) => ExitCode::from(5),
    })
}

fn print(findings: &[Finding]) {
    if findings.is_empty() {
        output::line("healthy");
    }
    for Finding { id, severity, message, action } in findings {
        let severity = match severity {
            Severity::Warning => "warning",
            Severity::Error => "ERROR",
        };
        output::line(&format!("{severity} {id}: {message}"));
        output::line(&format!("    {action}"));
    }
}

/// Checks the masters and chunkservers.
fn check_servers(status: &ClusterStatus) -> Vec<Finding> {
    let mut findings = Vec::new();
    let unreachable = status.masters.iter().filter(|master| master.voter && master.role == "unreachable");
    for master in unreachable {
        findings.push(Finding {
            id: "MASTER_DOWN".into(),
            severity: if status.failures_survived == 0 { Severity::Error } else { Severity::Warning },
            message: format!(
                "{} is unreachable; the quorum tolerates {} more failures",
                master.name, status.failures_survived
            ),
            action: format!("start it at {}, or replace it: docs/masters.md", master.address),
        });
    }
    let missed = |server: &&Server| server.state != "up" && server.mode != "maintenance";
    for server in status.servers.iter().filter(missed) {
        findings.push(Finding {
            id: "SERVER_DOWN".into(),
            severity: Severity::Warning,
            message: format!("chunkserver {} at {} is unreachable", server.name, server.address),
            action: "start it; if it stays offline, its copies are re-replicated automatically".into(),
        });
    }
    for server in status.servers.iter().filter(|server| server.disks_failed > 0) {
        findings.push(Finding {
            id: "DISK_FAILED".into(),
            severity: Severity::Warning,
            message: format!("{} of {} disks of {} failed", server.disks_failed, server.disks, server.name),
            action: "its copies are re-replicated automatically; replace the disk: docs/operations.md".into(),
        });
    }
    findings
}

/// Reports changes that clients accepted but could not store as made.
fn check_clients(health: &ChunkHealth) -> Vec<Finding> {
    let lost = health.losses.iter().map(|(client, count)| Finding {
        id: "WRITE_BACK_FAILED".into(),
        severity: Severity::Warning,
        message: format!("client {client:?} could not store {count} accepted changes within the last hour"),
        action: "the mount's log names the inodes; check those files. The warning ends after an hour".into(),
    });
    let kept = (health.lost_and_found > 0).then(|| Finding {
        id: "LOST_AND_FOUND".into(),
        severity: Severity::Warning,
        message: format!(
            "/lost+found has {} entries from changes that conflicted with another client",
            health.lost_and_found
        ),
        action: "as root, move them back or delete them: docs/semantics.md".into(),
    });
    lost.chain(kept).collect()
}

/// Reports chunks that lack copies.
fn check_chunks(health: &ChunkHealth) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut find = |count: u64, id: &str, severity, message: &str, action: &str| {
        if count > 0 {
            let message = format!("{count} {message}");
            findings.push(Finding { id: id.to_owned(), severity, message, action: action.to_owned() });
        }
    };
    let count = |name: &str| health.count(name);
    find(
        count("missing"),
        "CHUNKS_MISSING",
        Severity::Error,
        "chunks are unreadable: no copy is available",
        "restore the servers or disks that hold them: mooseng chunk list --missing",
    );
    find(
        count("endangered"),
        "CHUNKS_ENDANGERED",
        Severity::Error,
        "chunks have one copy left",
        "they are re-replicated automatically if online servers have free space: mooseng chunk list --endangered",
    );
    find(
        count("undergoal"),
        "CHUNKS_UNDER_GOAL",
        Severity::Warning,
        "chunks have fewer copies than their goal",
        "they are re-replicated automatically if online servers have free space: mooseng chunk list --undergoal",
    );
    find(
        count("in-doubt"),
        "CHUNKS_IN_DOUBT",
        Severity::Warning,
        "chunks have a copy that may lack the last writes before its server stopped",
        "these copies are replaced automatically from intact ones: mooseng chunk list --in-doubt",
    );
    if !health.complete {
        findings.push(Finding {
            id: "CHUNKS_NOT_COUNTED".into(),
            severity: Severity::Warning,
            message:
                "the leader has not checked all chunks yet, after an election or a chunkserver state change"
                    .into(),
            action: "try again later".into(),
        });
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::ConditionCount;

    #[test]
    fn findings_have_ids_and_severities() {
        let count = |condition, chunks| ConditionCount { condition, chunks };
        let conditions = vec![count("missing", 0), count("endangered", 2), count("undergoal", 9)];
        let health = ChunkHealth { conditions, complete: true, ..ChunkHealth::default() };
        let found = check_chunks(&health);
        let found: Vec<_> = found.iter().map(|it| (it.id.as_str(), it.severity)).collect();
        assert_eq!(found, [("CHUNKS_ENDANGERED", Severity::Error), ("CHUNKS_UNDER_GOAL", Severity::Warning)]);
        let healthy = ChunkHealth { complete: true, ..ChunkHealth::default() };
        assert_eq!(check_chunks(&healthy), []);
    }
}
