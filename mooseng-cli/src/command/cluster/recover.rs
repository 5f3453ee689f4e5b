//! `mooseng cluster recover`: force-recovers the group from one stopped master's data directory after a majority of the
//! masters is permanently lost.
//!
//! To prevent accidents, the command first shows what may be lost and requires the cluster id to be typed.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::bail;
use clap::Args;
use mooseng_master::config::Config;
use mooseng_master::recover::{self, Plan};
use mooseng_protocol::principal::{Keyring, Role};
use serde::Serialize;

use crate::admin::{self, Masters};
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
    done: bool,
}

#[derive(Debug, Serialize)]
struct ExcludedMaster {
    name: String,
    address: String,
}

impl PlanReport {
    fn new(config: &Config, plan: &Plan) -> Self {
        let excluded = plan.left_out.iter();
        let excluded =
            excluded.map(|it| ExcludedMaster { name: it.name.clone(), address: it.address.clone() });
        Self {
            cluster_id: plan.cluster.to_string(),
            master: plan.id.number(),
            name: config.name.clone(),
            last_index: plan.last.0,
            last_term: plan.last.1,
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

    fn names(&self) -> String {
        let names: Vec<&str> = self.excluded.iter().map(|it| it.name.as_str()).collect();
        if names.is_empty() { "none".to_owned() } else { names.join(", ") }
    }

    fn lines(&self) -> Vec<String> {
        let Self { last_index, last_term, committed_index, epoch, next_epoch, .. } = self;
        let mut lines = vec![
            format!("cluster {}, master {} ({})", self.cluster_id, self.master, self.name),
            format!("last entry: {last_index} of term {last_term}, {}", self.time()),
            format!("known to be committed: up to entry {committed_index}"),
        ];
        for it in &self.excluded {
            lines.push(format!("excluded: {} at {}", it.name, it.address));
        }
        lines.push(format!(
            "the epoch changes from {epoch} to {next_epoch}, with {} as the only member",
            self.name
        ));
        lines
    }

    fn warning(&self) -> Vec<String> {
        let (index, time, names) = (self.last_index, self.time(), self.names());
        let mut lines = vec![format!("All changes acknowledged after entry {index} ({time}) will be lost.")];
        let first = self.committed_index + 1;
        if first <= index {
            lines.push(format!(
                "Entries {first} to {index} will be committed, even if no majority stored them."
            ));
        }
        lines.push(format!(
            "Excluded masters: {names}. Never restart them with their current data directories."
        ));
        lines
    }
}

pub(super) fn run(args: &RecoverArgs) -> anyhow::Result<ExitCode> {
    let config = Config::load(&args.config).map_err(|error| Exit::Usage.error(error.into()))?;
    let plan = recover::plan(&config)?;
    let mut report = PlanReport::new(&config, &plan);
    if plan.is_alone() {
        bail!(
            "{} is the only member of its group (epoch {}): no recovery is needed; start it",
            config.name,
            plan.group.epoch
        );
    }
    if !args.force {
        if args.json {
            output::json(&report)?;
        } else {
            report.lines().iter().for_each(|line| output::line(line));
            output::line("nothing was changed; use --unsafe to perform the recovery");
        }
        return Ok(ExitCode::SUCCESS);
    }
    ensure_group_is_down(&config, &plan)?;
    let lines = report.lines().into_iter().chain(report.warning());
    lines.for_each(|line| output::note(&line));
    confirm(&report.cluster_id, args.cluster.as_deref()).map_err(|error| Exit::Usage.error(error))?;
    recover::recover(&config, &plan)?;
    report.done = true;
    if args.json {
        output::json(&report)?;
    } else {
        output::line(&format!(
            "recovered: {} is the only member in epoch {}; start it",
            config.name, report.next_epoch
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Refuses to recover while the old group has a leader or any running master, which could revive it.
fn ensure_group_is_down(config: &Config, plan: &Plan) -> anyhow::Result<()> {
    let own = plan.id.number();
    let configured = config.peers.iter().filter(|peer| peer.id != own).map(|peer| peer.address.clone());
    let members = plan.group.members.iter().filter(|it| it.id != plan.id).map(|it| it.address.clone());
    let mut addresses: Vec<String> = configured.chain(members).collect();
    addresses.sort();
    addresses.dedup();
    let key = Keyring::derive(config.secret.bytes()).of(Role::Admin).clone();
    let Ok(status) = admin::cluster_status(&Masters::new(addresses, key)) else { return Ok(()) };
    if status.cluster_id != plan.cluster.to_string() {
        return Ok(());
    }
    if let Some(leader) = status.leader() {
        bail!(
            "the group is available: {} at {} is its leader (epoch {}). Nothing was changed; to rejoin this master, move its data directory aside and start it",
            leader.name,
            leader.address,
            status.epoch
        );
    }
    let running = status.masters.iter().filter(|it| !["unreachable", "removed"].contains(&it.role.as_str()));
    let running: Vec<String> = running.map(|it| format!("{} at {}", it.name, it.address)).collect();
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
