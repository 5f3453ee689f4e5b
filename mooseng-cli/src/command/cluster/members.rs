//! `mooseng cluster add-master`, `remove-master` and `transfer-leader`.
//!
//! Each change is one request to the leader. It takes effect over time (a new master copies all rows, or another takes
//! over), so the commands poll until it is complete. Stopping them does not cancel the change.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use mooseng_types::CellId;
use serde::Serialize;
use signal_hook::consts::SIGINT;

use crate::admin::{self, ClusterStatus, Master, Masters};
use crate::exit::Exit;
use crate::output::{self, Progress};
use crate::{Target, units};

/// The status polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The polling interval for a leadership transfer, which takes milliseconds.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for a newly started master's join request.
const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a leadership transfer; longer than any election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new leader may take to learn which masters are reachable.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Entries that a learner may lag and still count as caught up, since some are always in flight.
const LAG_ENTRIES_MAX: u64 = 64;

#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// Name or number of the master
    #[arg(value_name = "NAME|NUMBER")]
    name: String,
    /// Keep it a permanent learner, which replicates the metadata but does not vote
    #[arg(long)]
    learner: bool,
    /// Show what would be done, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not wait for it to catch up
    #[arg(long)]
    no_wait: bool,
    /// Wait at most this long, such as 90s, 10m or 2h
    #[arg(long, default_value = "10m", value_parser = units::period)]
    timeout: Duration,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Name or number of the master
    #[arg(value_name = "NAME|NUMBER")]
    name: String,
    /// If it is the leader, transfer leadership first
    #[arg(long)]
    transfer: bool,
    /// Show what would be done, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct TransferArgs {
    /// Name or number of the new leader [default: the best candidate]
    #[arg(value_name = "NAME|NUMBER", default_value = "", hide_default_value = true)]
    name: String,
    /// Show what would be done, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The result of a change.
#[derive(Debug, Serialize)]
struct ChangeReport {
    done: String,
    dry_run: bool,
    /// The master's final state, if the command waited.
    master: Option<Master>,
    took_ms: Option<u64>,
}

impl ChangeReport {
    fn print_result(&self, json: bool) -> anyhow::Result<ExitCode> {
        if json {
            output::json(self)?;
        } else if self.dry_run {
            output::line(&format!("dry run: {}", self.done));
        } else {
            output::line(&self.done);
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn add(target: &Target, args: &AddArgs) -> anyhow::Result<ExitCode> {
    // Register first, so that Ctrl-C never ends the command between the change and its report.
    let interrupted = Arc::new(AtomicBool::new(false));
    signal_hook::flag::register(SIGINT, Arc::clone(&interrupted)).context("wait for Ctrl-C")?;
    let masters = admin::cell_masters(target)?;
    let status = match masters.cell() {
        CellId::ROOT => wait_for_join_request(&masters, &args.name, &interrupted)?,
        // Another cell takes its members from the root cell's.
        _ => admin::cluster_status(&admin::masters(target)?)?,
    };
    if interrupted.load(Ordering::Relaxed) {
        return Err(Exit::Interrupted.error(anyhow!("interrupted; nothing was changed")));
    }
    let masters =
        if masters.cell() == CellId::ROOT { admin::with_discovered(masters, &status) } else { masters };
    let name = status.master_word(&args.name)?;
    let request = pb::AddMasterRequest { master: name.clone(), learner: args.learner, dry_run: args.dry_run };
    let done = admin::call_leader(&masters, &request)?.done;
    let report = ChangeReport { done, dry_run: args.dry_run, master: None, took_ms: None };
    if args.dry_run || args.no_wait {
        return report.print_result(args.json);
    }
    output::note(&report.done);
    let wait = Joining { masters: &masters, name: &name, args, interrupted: &interrupted };
    match wait.wait_until_caught_up()? {
        Some((master, took)) => {
            let what = if args.learner { "a learner and has caught up" } else { "a voter" };
            let done = format!("{} is {what}", master.name);
            ChangeReport { done, dry_run: false, master: Some(master), took_ms: Some(millis(took)) }
                .print_result(args.json)
        }
        None => Err(Exit::Interrupted.error(anyhow!(
            "stopped waiting; {} is still joining (see `mooseng cluster status`)",
            args.name
        ))),
    }
}

/// Waits for a newly started master's join request. On timeout it returns anyway, and the leader's error gives the
/// remedy.
fn wait_for_join_request(masters: &Masters, name: &str, stop: &AtomicBool) -> anyhow::Result<ClusterStatus> {
    let clock = SystemClock::default();
    let mut announced = false;
    loop {
        let status = admin::cluster_status(masters)?;
        let known = status.find_joining(name).is_some() || status.find(name).is_some();
        if known || clock.monotonic() > JOIN_REQUEST_TIMEOUT || stop.load(Ordering::Relaxed) {
            return Ok(status);
        }
        if !announced {
            announced = true;
            output::note(&format!("waiting for a join request from {name}"));
        }
        clock.sleep(POLL_INTERVAL);
    }
}

/// A master that is joining the group.
struct Joining<'a> {
    masters: &'a Masters,
    name: &'a str,
    args: &'a AddArgs,
    interrupted: &'a AtomicBool,
}

impl Joining<'_> {
    /// Waits until the master has caught up. Returns its state and the time taken, or `None` if interrupted.
    fn wait_until_caught_up(&self) -> anyhow::Result<Option<(Master, Duration)>> {
        let clock = SystemClock::default();
        let mut last_progress = None;
        let mut progress = Progress::new(&format!("{} is catching up", self.name), "entries");
        loop {
            // A brief period without a leader is not an error.
            let status = admin::cluster_status(self.masters).ok();
            let found = status.as_ref().and_then(|status| Some((status.find(self.name)?, status)));
            if let Some((master, status)) = found {
                // Without a leader the commit index is unknown. `u64::MAX` stands for that, and no master reaches it.
                let commit = status.leader().map_or(u64::MAX, |leader| leader.commit_index);
                if is_caught_up(master, commit, self.args.learner) {
                    return Ok(Some((master.clone(), clock.monotonic())));
                }
                let due =
                    last_progress.is_none_or(|at| clock.monotonic().saturating_sub(at) >= PROGRESS_INTERVAL);
                progress.update(master.applied_index, Some(commit).filter(|commit| *commit < u64::MAX));
                // Without a terminal there is no progress bar, so a note is printed at intervals instead.
                if due && commit < u64::MAX && !Progress::is_shown() {
                    last_progress = Some(clock.monotonic());
                    let name = &master.name;
                    let role = &master.role;
                    let applied = master.applied_index;
                    output::note(&format!("{name}: {role}, applied {applied} of {commit} entries"));
                }
            }
            if self.interrupted.load(Ordering::Relaxed) {
                return Ok(None);
            }
            ensure!(
                clock.monotonic() < self.args.timeout,
                "{} did not catch up within {} s and is still joining: check `mooseng cluster status` and its log",
                self.args.name,
                self.args.timeout.as_secs()
            );
            clock.sleep(POLL_INTERVAL);
        }
    }
}

fn is_caught_up(master: &Master, commit: u64, learner: bool) -> bool {
    let is_reachable = !["unreachable", "joining"].contains(&master.role.as_str());
    let up_to_date = master.applied_index.saturating_add(LAG_ENTRIES_MAX) >= commit;
    is_reachable && up_to_date && (learner || master.voter)
}

pub(super) fn remove(target: &Target, args: &RemoveArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::cell_masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let masters = admin::with_discovered(masters, &status);
    let master = status.master_word(&args.name)?;
    let leaving_leader =
        status.leader().filter(|leader| status.find(&master).is_some_and(|named| named.id == leader.id));
    if let Some(leader) = leaving_leader
        && args.transfer
    {
        let name = leader.name.clone();
        let (to, took) = transfer_leadership(&masters, "", args.dry_run)?;
        if args.dry_run {
            let done = format!("transfer leadership from {name} to {to}, then remove {name}");
            return ChangeReport { done, dry_run: true, master: None, took_ms: None }.print_result(args.json);
        }
        output::note(&format!("transferred leadership from {name} to {to} in {} ms", millis(took)));
    }
    let request = pb::RemoveMasterRequest { master: master.clone(), dry_run: args.dry_run };
    let clock = SystemClock::default();
    let reply = loop {
        match admin::call_leader(&masters, &request) {
            // The new leader may refuse until it has learnt which masters are reachable.
            Err(_) if leaving_leader.is_some() && args.transfer && clock.monotonic() < DISCOVERY_TIMEOUT => {
                clock.sleep(POLL_INTERVAL);
            }
            other => break other?,
        }
    };
    if !args.dry_run && masters.cell() == CellId::ROOT {
        let name = status.find(&master).map_or(&master, |found| &found.name);
        output::note(&format!("stop {name} now; its data directory is no longer needed"));
    }
    ChangeReport { done: reply.done, dry_run: args.dry_run, master: None, took_ms: None }
        .print_result(args.json)
}

pub(super) fn transfer(target: &Target, args: &TransferArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::cell_masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let masters = admin::with_discovered(masters, &status);
    let (to, took) = transfer_leadership(&masters, &status.master_word(&args.name)?, args.dry_run)?;
    if args.dry_run {
        let done = format!("transfer leadership to {to}");
        return ChangeReport { done, dry_run: true, master: None, took_ms: None }.print_result(args.json);
    }
    let took_ms = millis(took);
    let done = format!("transferred leadership to {to} in {took_ms} ms");
    ChangeReport { done, dry_run: false, master: None, took_ms: Some(took_ms) }.print_result(args.json)
}

/// Transfers leadership to `to` or, if that is empty, to the best candidate. Returns the new leader and the time taken.
pub(crate) fn transfer_leadership(
    masters: &Masters,
    to: &str,
    dry_run: bool,
) -> anyhow::Result<(String, Duration)> {
    let request = pb::TransferLeaderRequest { master: to.to_owned(), dry_run };
    let clock = SystemClock::default();
    let to = admin::call_leader(masters, &request)?.to;
    if dry_run {
        return Ok((to, Duration::ZERO));
    }
    let begun = clock.monotonic();
    loop {
        let status = admin::cluster_status(masters)?;
        let took = clock.monotonic().saturating_sub(begun);
        match status.leader() {
            Some(leader) if leader.name == to => return Ok((to, took)),
            Some(leader) if took > TRANSFER_TIMEOUT => {
                bail!(
                    "leadership transfer to {to} timed out; {} is the leader: check the log of {to}",
                    leader.name
                )
            }
            None if took > TRANSFER_TIMEOUT => {
                let error = anyhow!("leadership transfer to {to} timed out, and there is no leader");
                return Err(Exit::NoLeader.error(error));
            }
            _ => clock.sleep(TRANSFER_POLL_INTERVAL),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caught_up_master_is_reachable_current_and_voting() {
        let master = |role: &str, voter, applied_index| Master {
            id: 4,
            name: "m4".into(),
            role: role.into(),
            voter,
            region: String::new(),
            address: String::new(),
            term: 1,
            commit_index: 0,
            applied_index,
            servers_up: Some(0),
            rpc_metrics: None,
            cache: Vec::new(),
        };
        assert!(is_caught_up(&master("follower", true, 1000), 1010, false));
        assert!(is_caught_up(&master("learner", false, 1000), 1010, true));
        assert!(!is_caught_up(&master("learner", false, 1000), 1010, false));
        assert!(!is_caught_up(&master("learner", false, 100), 1010, true));
        assert!(!is_caught_up(&master("unreachable", true, 1010), 1010, false));
    }
}
