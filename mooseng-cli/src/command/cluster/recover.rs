//! `mooseng cluster recover`: force-recovers a cell's group from one stopped master's data directory after a majority of the
//! masters is permanently lost.
//!
//! To prevent accidents, the command first shows what may be lost and requires the cluster id to be typed.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use mooseng_master::config::Config;
use mooseng_master::recover::{self, Plan};
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_types::{CellId, MasterId};
use serde::Serialize;

use crate::Target;
use crate::admin;
use crate::exit::Exit;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// Configuration file of the stopped master
    #[arg(long, value_name = "MASTER.toml")]
    config: PathBuf,
    /// Perform the recovery; without this flag, only show the plan
    #[arg(long = "unsafe")]
    force: bool,
    /// Confirm with this cluster id instead of being prompted
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The recovery plan for display.
#[derive(Debug, Serialize)]
struct PlanReport {
    cluster_id: String,
    cell: u16,
    master: u64,
    name: String,
    last_index: u64,
    last_term: u64,
    last_time: Option<String>,
    applied_index: u64,
    committed_index: u64,
    epoch: u64,
    next_epoch: u64,
    #[serde(rename = "left_out")]
    excluded: Vec<ExcludedMaster>,
    /// Whether the excluded masters stay as learners.
    keeps_members: bool,
    done: bool,
}

#[derive(Debug, Serialize)]
struct ExcludedMaster {
    name: String,
    address: String,
}

impl PlanReport {
    fn new(config: &Config, plan: &Plan) -> Self {
        let (last_index, last_term) = plan.last;
        let excluded = plan.left_out.iter();
        let excluded = excluded
            .map(|master| ExcludedMaster { name: master.name.clone(), address: master.address.clone() });
        Self {
            cluster_id: plan.cluster.to_string(),
            cell: plan.cell.raw(),
            keeps_members: plan.keeps_members,
            master: plan.id.number(),
            name: config.name.clone(),
            last_index,
            last_term,
            last_time: plan.stamp.map(output::time),
            applied_index: plan.applied,
            committed_index: plan.committed,
            epoch: plan.group.epoch,
            next_epoch: plan.next_epoch(),
            excluded: excluded.collect(),
            done: false,
        }
    }

    fn time(&self) -> &str {
        self.last_time.as_deref().unwrap_or("time unknown, no longer in the log")
    }

    /// Returns what the surviving master becomes.
    fn position(&self) -> String {
        match self.cell {
            0 if self.keeps_members => "the only voter of cell 0".into(),
            0 => "the only member".into(),
            cell => format!("the only member of cell {cell}"),
        }
    }

    fn names(&self) -> String {
        let names: Vec<&str> = self.excluded.iter().map(|master| master.name.as_str()).collect();
        if names.is_empty() { "none".to_owned() } else { names.join(", ") }
    }

    fn lines(&self) -> Vec<String> {
        let Self { last_index, last_term, committed_index, epoch, next_epoch, .. } = self;
        let mut lines = vec![
            format!("cluster {}, master {} ({})", self.cluster_id, self.master, self.name),
            format!("last entry: {last_index} of term {last_term}, {}", self.time()),
            format!("known to be committed: up to entry {committed_index}"),
        ];
        for master in &self.excluded {
            let fate = if self.keeps_members { "becomes a learner" } else { "excluded" };
            lines.push(format!("{fate}: {} at {}", master.name, master.address));
        }
        lines.push(format!(
            "the epoch changes from {epoch} to {next_epoch}, with {} as {}",
            self.name,
            self.position()
        ));
        lines
    }

    fn warning(&self) -> Vec<String> {
        let index = self.last_index;
        let time = self.time();
        let names = self.names();
        let mut lines = vec![format!("All changes acknowledged after entry {index} ({time}) will be lost.")];
        let first = self.committed_index + 1;
        if first <= index {
            lines.push(format!(
                "Entries {first} to {index} will be committed, even if no majority stored them."
            ));
        }
        lines.push(if self.cell == 0 && !self.keeps_members {
            format!("Excluded masters: {names}. Never restart them with their current data directories.")
        } else {
            format!(
                "These masters lose their copy of cell {}, and keep their other cells: {names}. Restart them only where they can reach this master.",
                self.cell
            )
        });
        lines
    }
}

pub(super) fn run(target: &Target, args: &RecoverArgs) -> anyhow::Result<ExitCode> {
    let cell = cell_number(target).map_err(|error| Exit::Usage.error(error))?;
    let config = Config::load(&args.config).map_err(|error| Exit::Usage.error(error.into()))?;
    let plan = recover::plan_cell(&config, cell)?;
    let mut report = PlanReport::new(&config, &plan);
    if plan.is_alone() {
        output::note(&format!(
            "{} is the only voter of its group: a recovery is needed only after a restore from a backup",
            config.name
        ));
    }
    if !args.force {
        if args.json {
            output::json(&report)?;
        } else {
            for line in &report.lines() {
                output::line(line);
            }
            output::line("nothing was changed; use --unsafe to perform the recovery");
        }
        return Ok(ExitCode::SUCCESS);
    }
    ensure_group_is_down(&config, &plan)?;
    let lines = report.lines().into_iter().chain(report.warning());
    for line in lines {
        output::note(&line);
    }
    confirm(&report.cluster_id, args.cluster.as_deref()).map_err(|error| Exit::Usage.error(error))?;
    recover::recover(&config, &plan)?;
    report.done = true;
    if args.json {
        output::json(&report)?;
    } else {
        output::line(&format!(
            "recovered: {} is {} in epoch {}; start it, check the files, and run `mooseng cluster confirm-restore`",
            config.name,
            report.position(),
            report.next_epoch
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the cell that `--cell` names. Resolving a path would need a running cluster.
fn cell_number(target: &Target) -> anyhow::Result<CellId> {
    let Some(word) = &target.cell else { return Ok(CellId::ROOT) };
    let number = word.to_str().and_then(|word| word.parse().ok());
    number
        .map(CellId::from_raw)
        .context("--cell: a recovery needs the number of the cell, not its path: see mooseng cell list")
}

/// Refuses to recover while the old group has a leader or running masters that could revive it. In a cluster with cells,
/// a minority may keep running, because it serves other cells.
fn ensure_group_is_down(config: &Config, plan: &Plan) -> anyhow::Result<()> {
    let own = plan.id.number();
    let configured = config.peers.iter().filter(|peer| peer.id != own).map(|peer| peer.address.clone());
    let members =
        plan.group.members.iter().filter(|member| member.id != plan.id).map(|member| member.address.clone());
    let mut addresses: Vec<String> = configured.chain(members).collect();
    addresses.sort();
    addresses.dedup();
    let key = Keyring::derive(config.secret.bytes()).of(Role::Admin).clone();
    // If no other master reports a status, the group counts as down.
    let Ok(status) = admin::cluster_status(&admin::masters_at(addresses, key).with_cell(plan.cell)) else {
        return Ok(());
    };
    // Masters of another cluster at these addresses cannot revive the group.
    if status.cluster_id != plan.cluster.to_string() {
        return Ok(());
    }
    let has_cells = plan.keeps_members || plan.cell != CellId::ROOT;
    if let Some(leader) = status.leader() {
        if has_cells {
            bail!(
                "{} is available: {} at {} is its leader (epoch {}). Nothing was changed; start this master",
                plan.cell,
                leader.name,
                leader.address,
                status.epoch
            );
        }
        bail!(
            "the group is available: {} at {} is its leader (epoch {}). Nothing was changed; to rejoin this master, move its data directory aside and start it",
            leader.name,
            leader.address,
            status.epoch
        );
    }
    let running =
        status.masters.iter().filter(|master| !["unreachable", "removed"].contains(&master.role.as_str()));
    if has_cells {
        let is_running = |voter: &&MasterId| {
            **voter == plan.id || running.clone().any(|master| master.id == voter.number())
        };
        let voters = plan.group.voters();
        if voters.iter().filter(is_running).count() > voters.len() / 2 {
            bail!(
                "with this master, a majority of {} is running. Nothing was changed; start this master",
                plan.cell
            );
        }
        return Ok(());
    }
    let running: Vec<String> =
        running.map(|master| format!("{} at {}", master.name, master.address)).collect();
    if !running.is_empty() {
        bail!(
            "still running: {}. Nothing was changed; restore a majority if possible; otherwise stop these masters first, and never restart them with their current data directories",
            running.join(", ")
        );
    }
    Ok(())
}

fn confirm(cluster: &str, given: Option<&str>) -> anyhow::Result<()> {
    let typed = match given {
        Some(given) => given.to_owned(),
        None if std::io::stdin().is_terminal() => {
            output::note("type the cluster id to confirm:");
            let mut line = String::new();
            std::io::stdin().read_line(&mut line)?;
            line
        }
        None => bail!("nothing was changed: confirm with --cluster ID, or run the command on a terminal"),
    };
    if typed.trim() != cluster {
        bail!("nothing was changed: wrong cluster id; this cluster's id is {cluster}");
    }
    Ok(())
}
