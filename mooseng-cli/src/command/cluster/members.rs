//! `mooseng cluster add-master`, `remove-master` and `transfer-leader`.
//!
//! Each change is one request to the leader. It takes effect over time (a new master copies all rows, or another takes
//! over), so the commands poll until it is complete. Stopping them does not cancel the change.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::pb;
use mooseng_types::time;
use serde::Serialize;
use signal_hook::consts::SIGINT;

use crate::Target;
use crate::admin::{self, ClusterStatus, Master, Masters};
use crate::output;

/// The status polling interval.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The polling interval for a leadership transfer, which takes milliseconds.
const LOOK_OFTEN: Duration = Duration::from_millis(2);
/// The interval between progress messages.
const TELL_EVERY: Duration = Duration::from_secs(1);
/// How long to wait for a newly started master's join request.
const KNOCK_MAX: Duration = Duration::from_secs(10);
/// The timeout for a leadership transfer; longer than any election.
const TRANSFER_MAX: Duration = Duration::from_secs(10);
/// How long a new leader may take to learn which masters are reachable.
const SETTLE_MAX: Duration = Duration::from_secs(3);
/// Entries that a learner may lag and still count as caught up, since some are always in flight.
const NEARLY: u64 = 64;
/// The exit code after Ctrl-C.
const INTERRUPTED: u8 = 130;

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
    #[arg(long, default_value = "10m", value_parser = time::parse)]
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
struct Done {
    done: String,
    dry_run: bool,
    /// The master's final state, if the command waited.
    master: Option<Master>,
    took_ms: Option<u64>,
}

impl Done {
    fn tell(&self, json: bool) -> anyhow::Result<ExitCode> {
        if json {
            output::json(self)?;
        } else if self.dry_run {
            output::line(&format!("would be done: {}", self.done));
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
    let masters = admin::masters(target)?;
    let status = wait_for_knock(&masters, &args.name, &interrupted)?;
    if interrupted.load(Ordering::Relaxed) {
        output::note("interrupted before anything was done");
        return Ok(ExitCode::from(INTERRUPTED));
    }
    let masters = masters.with_told(&status);
    let request =
        pb::AddMasterRequest { master: args.name.clone(), learner: args.learner, dry_run: args.dry_run };
    let done = admin::ask_leader(&masters, &request)?.done;
    let report = Done { done, dry_run: args.dry_run, master: None, took_ms: None };
    if args.dry_run || args.no_wait {
        return report.tell(args.json);
    }
    output::note(&report.done);
    let wait = Joining { masters: &masters, args, interrupted: &interrupted };
    match wait.until_it_takes_part()? {
        Some((master, took)) => {
            let what = if args.learner { "a learner, and has caught up" } else { "a voter" };
            let done = format!("{} is {what}", master.name);
            Done { done, dry_run: false, master: Some(master), took_ms: Some(millis(took)) }.tell(args.json)
        }
        None => {
            output::note(&format!(
                "not waiting any longer; {} goes on joining, as `mooseng cluster status` shows",
                args.name
            ));
            Ok(ExitCode::from(INTERRUPTED))
        }
    }
}

/// Waits for a newly started master's join request. On timeout it returns anyway, and the leader's error gives the
/// remedy.
fn wait_for_knock(masters: &Masters, name: &str, stop: &AtomicBool) -> anyhow::Result<ClusterStatus> {
    let clock = SystemClock::default();
    let mut told = false;
    loop {
        let status = admin::cluster_status(masters)?;
        let known = status.find_joining(name).is_some() || status.find(name).is_some();
        if known || clock.monotonic() > KNOCK_MAX || stop.load(Ordering::Relaxed) {
            return Ok(status);
        }
        if !std::mem::replace(&mut told, true) {
            output::note(&format!("waiting for {name} to ask to be let in"));
        }
        clock.sleep(LOOK_EVERY);
    }
}

/// A master that is joining the group.
struct Joining<'a> {
    masters: &'a Masters,
    args: &'a AddArgs,
    interrupted: &'a AtomicBool,
}

impl Joining<'_> {
    /// Waits until the master has caught up. Returns its state and the time taken, or `None` if interrupted.
    fn until_it_takes_part(&self) -> anyhow::Result<Option<(Master, Duration)>> {
        let clock = SystemClock::default();
        let mut last_told = None;
        loop {
            // A brief period without a leader is not an error.
            let status = admin::cluster_status(self.masters).ok();
            let found = status.as_ref().and_then(|status| Some((status.find(&self.args.name)?, status)));
            if let Some((master, status)) = found {
                let commit = status.leader().map_or(u64::MAX, |leader| leader.commit_index);
                if takes_part(master, commit, self.args.learner) {
                    return Ok(Some((master.clone(), clock.monotonic())));
                }
                let due = last_told.is_none_or(|at| clock.monotonic().saturating_sub(at) >= TELL_EVERY);
                if due && commit < u64::MAX {
                    last_told = Some(clock.monotonic());
                    let (name, role, has) = (&master.name, &master.role, master.applied_index);
                    output::note(&format!("{name}: {role}, has {has} of {commit} entries"));
                }
            }
            if self.interrupted.load(Ordering::Relaxed) {
                return Ok(None);
            }
            ensure!(
                clock.monotonic() < self.args.timeout,
                "{} has not caught up in {} s; it goes on joining: look with `mooseng cluster status` and into its log",
                self.args.name,
                self.args.timeout.as_secs()
            );
            clock.sleep(LOOK_EVERY);
        }
    }
}

fn takes_part(master: &Master, commit: u64, learner: bool) -> bool {
    let answers = !["unreachable", "joining"].contains(&master.role.as_str());
    let up_to_date = master.applied_index.saturating_add(NEARLY) >= commit;
    answers && up_to_date && (learner || master.voter)
}

pub(super) fn remove(target: &Target, args: &RemoveArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let masters = masters.with_told(&status);
    let leads = status.leader().zip(status.find(&args.name)).filter(|(leader, it)| leader.id == it.id);
    if let Some((leader, _)) = leads.filter(|_| args.transfer) {
        let name = leader.name.clone();
        let (to, took) = hand_over(&masters, "", args.dry_run)?;
        if args.dry_run {
            let done = format!("{to} leads instead of {name}, then {name} leaves");
            return Done { done, dry_run: true, master: None, took_ms: None }.tell(args.json);
        }
        output::note(&format!("{to} leads instead of {name}, after {} ms", millis(took)));
    }
    let request = pb::RemoveMasterRequest { master: args.name.clone(), dry_run: args.dry_run };
    let clock = SystemClock::default();
    let reply = loop {
        match admin::ask_leader(&masters, &request) {
            Err(_) if leads.is_some() && args.transfer && clock.monotonic() < SETTLE_MAX => {
                clock.sleep(LOOK_EVERY);
            }
            other => break other?,
        }
    };
    if !args.dry_run {
        output::note(&format!("now stop {}; its data directory is of no more use", args.name));
    }
    Done { done: reply.done, dry_run: args.dry_run, master: None, took_ms: None }.tell(args.json)
}

pub(super) fn transfer(target: &Target, args: &TransferArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let masters = masters.with_told(&status);
    let (to, took) = hand_over(&masters, &args.name, args.dry_run)?;
    if args.dry_run {
        let done = format!("{to} leads");
        return Done { done, dry_run: true, master: None, took_ms: None }.tell(args.json);
    }
    let took_ms = millis(took);
    let done = format!("{to} leads, after {took_ms} ms");
    Done { done, dry_run: false, master: None, took_ms: Some(took_ms) }.tell(args.json)
}

/// Transfers leadership to `to` or the best candidate. Returns the new leader and the time taken.
fn hand_over(masters: &Masters, to: &str, dry_run: bool) -> anyhow::Result<(String, Duration)> {
    let request = pb::TransferLeaderRequest { master: to.to_owned(), dry_run };
    let clock = SystemClock::default();
    let to = admin::ask_leader(masters, &request)?.to;
    if dry_run {
        return Ok((to, Duration::ZERO));
    }
    let begun = clock.monotonic();
    loop {
        let status = admin::cluster_status(masters)?;
        let took = clock.monotonic().saturating_sub(begun);
        match status.leader() {
            Some(leader) if leader.name == to => return Ok((to, took)),
            Some(leader) if took > TRANSFER_MAX => {
                bail!("{to} did not take over in time; {} leads: look at the log of {to}", leader.name)
            }
            None if took > TRANSFER_MAX => bail!("{to} did not take over in time, and nobody leads"),
            _ => clock.sleep(LOOK_OFTEN),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_master_takes_part_when_it_answers_has_caught_up_and_votes() {
        let master = |role: &str, voter, applied_index| Master {
            id: 4,
            name: "m4".into(),
            role: role.into(),
            voter,
            address: String::new(),
            term: 1,
            commit_index: 0,
            applied_index,
            servers_up: Some(0),
            door: None,
            cache: Vec::new(),
        };
        assert!(takes_part(&master("follower", true, 1000), 1010, false));
        assert!(takes_part(&master("learner", false, 1000), 1010, true));
        assert!(!takes_part(&master("learner", false, 1000), 1010, false));
        assert!(!takes_part(&master("learner", false, 100), 1010, true));
        assert!(!takes_part(&master("unreachable", true, 1010), 1010, false));
    }
}
