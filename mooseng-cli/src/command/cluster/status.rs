//! `mooseng cluster status`.

use std::process::ExitCode;

use clap::Args;
use mooseng_types::CellId;
use serde::Serialize;

use crate::Target;
use crate::admin::{self, ClusterStatus};
use crate::command::health;
use crate::exit::Exit;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Json<'a> {
    #[serde(flatten)]
    status: &'a ClusterStatus,
    leader: Option<&'a str>,
    /// The cell whose group and totals these are.
    cell: u16,
}

pub(super) fn run(target: &Target, args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::cell_masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let leader = status.leader().map(|master| master.name.as_str());
    if args.json {
        output::json(&Json { status: &status, leader, cell: masters.cell().raw() })?;
    } else {
        let is_root = masters.cell() == CellId::ROOT;
        let has_cells = !is_root || admin::map_after(&masters, &status).is_ok_and(|map| map.cells.len() > 1);
        print(&status, &if has_cells { format!(" in {}", masters.cell_name()) } else { String::new() });
        if leader.is_some() && is_root {
            let masters = admin::with_discovered(masters.clone(), &status);
            match health::persistent_findings(&masters, &status) {
                Ok(findings) => {
                    for finding in &findings {
                        output::line(&format!("warning: {}", finding.message));
                    }
                }
                Err(error) => output::note(&format!("failed to check for further warnings: {error:#}")),
            }
        }
    }
    Ok(if leader.is_some() { Exit::Done } else { Exit::NoLeader }.into())
}

/// Prints the status. `scope` ends the line of totals: it names their cell, or is empty if there is only one.
fn print(status: &ClusterStatus, scope: &str) {
    let ClusterStatus { cluster_id, epoch, level, .. } = status;
    let [epoch, level] =
        [*epoch, u64::from(*level)].map(|value| output::or_dash(status.has_metadata().then_some(value)));
    output::line(&format!("cluster {cluster_id}, epoch {epoch}, format version {level}"));
    output::line("");
    print_masters(status);
    output::line("");
    let rows: Vec<Vec<String>> = status
        .servers
        .iter()
        .map(|s| {
            let disks = format!(
                "{}{}",
                output::or_dash(s.disks),
                if s.disks_failed > Some(0) { " (failed!)" } else { "" }
            );
            let free = output::bytes_or_dash(s.usable_bytes());
            let total = output::bytes_or_dash(s.total_bytes);
            let copies = output::or_dash(s.chunks);
            let labels = s.labels.join(",");
            let region = output::name(&s.region);
            vec![
                output::name(&s.name),
                region,
                s.state.clone(),
                s.address.clone(),
                free,
                total,
                copies,
                disks,
                labels,
            ]
        })
        .collect();
    let head = ["CHUNKSERVER", "REGION", "STATE", "ADDRESS", "FREE", "TOTAL", "COPIES", "DISKS", "LABELS"];
    output::table_with_optional(&head, "REGION", rows);
    output::line("");
    output::line(&format!(
        "{} objects, {} in files, {} chunks, {} sessions{scope}",
        output::or_dash(status.inodes),
        output::bytes_or_dash(status.used_bytes),
        output::or_dash(status.chunks),
        output::or_dash(status.sessions)
    ));
}

fn print_masters(status: &ClusterStatus) {
    let rows: Vec<Vec<String>> = status
        .masters
        .iter()
        .map(|m| {
            vec![
                output::name(&m.name),
                output::name(&m.region),
                m.role.clone(),
                m.address.clone(),
                m.term.to_string(),
                // For an unreachable master, an index of 0 means that it is unknown.
                output::or_dash(Some(m.applied_index).filter(|index| *index > 0 || m.role != "unreachable")),
            ]
        })
        .collect();
    output::table_with_optional(&["MASTER", "REGION", "ROLE", "ADDRESS", "TERM", "APPLIED"], "REGION", rows);
    for master in &status.joining {
        let message = if !status.has_metadata() {
            "it has no usable metadata: start the other masters".to_owned()
        } else if master.returns {
            "it is a returning member and is admitted automatically".to_owned()
        } else {
            format!("admit it with: mooseng cluster add-master {}", master.name)
        };
        output::line(&format!("{} at {} requests to join; {message}", master.name, master.address));
    }
    for warning in &warnings(status) {
        output::line(&format!("warning: {}", output::printable(warning)));
    }
}

/// Returns the problems that an administrator should fix.
fn warnings(status: &ClusterStatus) -> Vec<String> {
    let mut warnings = Vec::new();
    let voters = status.voters;
    let unreachable: Vec<&str> = status
        .masters
        .iter()
        .filter(|master| master.voter && master.role == "unreachable")
        .map(|master| master.name.as_str())
        .collect();
    if !unreachable.is_empty() {
        let needed = voters / 2 + 1;
        let left = match status.failures_survived {
            _ if status.voters_reachable < needed => {
                format!("no quorum: {needed} of {voters} voters are needed")
            }
            0 => "one more voter failure loses the quorum".to_owned(),
            more => format!("the quorum tolerates {more} more failures"),
        };
        warnings.push(format!("unreachable: {}; {left}", unreachable.join(", ")));
    }
    if voters > 0 && voters.is_multiple_of(2) {
        warnings.push(format!(
            "{voters} voters tolerate no more failures than {}: add a master, or remove one",
            voters - 1
        ));
    }
    // A leader cannot place new chunks on servers that it does not see.
    let most_seen = status.masters.iter().filter_map(|master| master.servers_up).max().unwrap_or(0);
    for master in status.masters.iter().filter(|master| master.voter) {
        if let Some(up) = master.servers_up.filter(|up| *up < most_seen) {
            let name = &master.name;
            warnings.push(format!(
                "{name} sees {up} of {most_seen} chunkservers and should not become leader yet"
            ));
        }
    }
    for master in status.masters.iter().filter(|master| master.role == "removed") {
        warnings.push(format!("{} was removed from the group but is still running: stop it", master.name));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::Master;

    fn status(roles: &[&str]) -> ClusterStatus {
        let master = |(id, role): (u64, &&str)| Master {
            id,
            name: format!("m{id}"),
            role: (*role).into(),
            voter: !["learner", "removed"].contains(role),
            region: String::new(),
            address: String::new(),
            term: 1,
            commit_index: 1,
            applied_index: 1,
            servers_up: (*role != "unreachable").then_some(2),
            rpc_metrics: None,
            cache: Vec::new(),
        };
        let masters: Vec<Master> = (1..).zip(roles).map(master).collect();
        let voters = masters.iter().filter(|master| master.voter).count() as u64;
        let reachable =
            masters.iter().filter(|master| master.voter && master.role != "unreachable").count() as u64;
        ClusterStatus {
            daemons: Vec::new(),
            cluster_id: String::new(),
            epoch: 1,
            level: 1,
            masters,
            joining: Vec::new(),
            voters,
            voters_reachable: reachable,
            failures_survived: reachable.saturating_sub(voters / 2 + 1),
            servers: Vec::new(),
            sessions: None,
            inodes: None,
            used_bytes: None,
            chunks: None,
            orphans: None,
            workers: Vec::new(),
            cells: Vec::new(),
            total_bytes: None,
            free_bytes: None,
            reply: mooseng_protocol::pb::ClusterStatusReply::default(),
        }
    }

    fn check(roles: &[&str], expected: &[&str]) {
        let warnings = warnings(&status(roles));
        assert_eq!(warnings.len(), expected.len(), "{roles:?}: {warnings:?}");
        for (warning, expected) in warnings.iter().zip(expected) {
            assert!(warning.contains(expected), "{roles:?}: {warning}");
        }
    }

    #[test]
    fn warnings_state_remaining_fault_tolerance() {
        check(&["leader"], &[]);
        check(&["leader", "follower", "follower", "learner"], &[]);
        check(&["leader", "follower", "unreachable"], &["one more voter failure loses the quorum"]);
        check(&["candidate", "unreachable", "unreachable"], &["no quorum: 2 of 3 voters are needed"]);
        check(&["leader", "follower", "follower", "follower", "unreachable"], &["tolerates 1 more"]);
        check(&["leader", "follower"], &["2 voters tolerate no more failures than 1"]);
        check(&["leader", "removed"], &["m2 was removed"]);
        let mut restarted = status(&["leader", "follower", "follower"]);
        restarted.masters[2].servers_up = Some(1);
        assert_eq!(warnings(&restarted), ["m3 sees 1 of 2 chunkservers and should not become leader yet"]);
    }
}
