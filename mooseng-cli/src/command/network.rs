//! `mooseng network check`: tests the paths from this machine to all servers, or those between the servers.

mod report;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use clap::{Args, Subcommand};
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::principal::Role;
use mooseng_protocol::schema::{CheckPathsReply, CheckPathsRequest};
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::Depth;

use self::report::{Report, Row};
use crate::Target;
use crate::admin::{self, ClusterStatus, Masters, in_parallel};
use crate::exit::Exit;
use crate::output::{self, Progress};

/// Enough for a server whose six addresses all time out, each after a dead name server.
const CHECK_TIMEOUT: Duration = Duration::from_secs(240);
/// How long the addresses of a restarted server may take to reach the others. Every server calls the masters at intervals of
/// 2 s: one interval to report them, one to fetch them, and one to spare.
const ANNOUNCE_TIME: Duration = Duration::from_secs(6);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(crate) enum NetworkCommand {
    /// Test names, reachability, large packets, latency, throughput and clocks; exit with 4 if there is a problem
    Check(CheckArgs),
}

/// Arguments of `network check`.
#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Test only the paths to these masters and chunkservers, by name or address [default: all]
    #[arg(value_name = "SERVER")]
    names: Vec<String>,
    /// Test the paths between the servers, instead of those from this machine
    #[arg(long)]
    servers: bool,
    /// Do not measure the throughput, and test many paths at once
    #[arg(long)]
    quick: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A master or a chunkserver.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Member {
    role: Role,
    name: String,
    address: String,
}

enum Listing {
    Members(Vec<Member>),
    /// No master has answered, with the results for the paths to them.
    Failed(anyhow::Error, Vec<Row>),
}

pub(crate) fn run(target: &Target, command: &NetworkCommand) -> anyhow::Result<ExitCode> {
    let NetworkCommand::Check(args) = command;
    let masters = admin::masters(target)?;
    let depth = if args.quick { Depth::Quick } else { Depth::Full };
    let rows = match list_members(&masters) {
        Listing::Members(members) if args.servers => {
            let remedy = masters.admin_remedy();
            anyhow::ensure!(masters.is_administrator(), "--servers needs an administrator: {remedy}");
            between_servers(&masters, &members, &select(&members, &args.names)?, depth)
        }
        Listing::Members(members) => from_here(&masters, &select(&members, &args.names)?, depth),
        Listing::Failed(error, rows) if rows.iter().any(Row::has_problem) => {
            output::note(&format!("only this machine's paths to the masters were tested: {error:#}"));
            rows
        }
        Listing::Failed(error, _) => return Err(error),
    };
    let report = Report::of(rows);
    if args.json {
        output::json(&report)?;
    } else {
        report.print();
    }
    Ok(if report.problems.is_empty() { Exit::Done } else { Exit::Warnings }.into())
}

/// Runs the quick check for a machine that has just joined, and warns of its problems.
pub(crate) fn warn_of_problems(target: &Target) {
    let Ok(masters) = admin::masters(target) else { return };
    let Ok(status) = admin::quick_status(&masters) else { return };
    let mut members = members(&status);
    members.retain(|member| {
        !status.servers.iter().any(|server| server.address == member.address && server.state != "up")
    });
    for problem in Report::of(from_here(&masters, &members, Depth::Quick)).problems {
        output::note(&format!("warning: {}. {}", problem.message, problem.action));
    }
}

/// Asks the masters for the servers. If none answers, it tests the paths to them and asks again, because the test may
/// find an address that works.
fn list_members(masters: &Masters) -> Listing {
    if let Ok(status) = admin::cluster_status(masters) {
        return Listing::Members(members(&status));
    }
    let master =
        |address: &String| Member { role: Role::Master, name: address.clone(), address: address.clone() };
    let configured: Vec<Member> = masters.addresses.iter().map(master).collect();
    let rows = from_here(masters, &configured, Depth::Quick);
    match admin::cluster_status(masters) {
        Ok(status) => Listing::Members(members(&status)),
        Err(error) => Listing::Failed(error, rows),
    }
}

fn members(status: &ClusterStatus) -> Vec<Member> {
    let member =
        |role, name: &String, address: &String| Member { role, name: name.clone(), address: address.clone() };
    let masters = status.masters.iter().map(|master| member(Role::Master, &master.name, &master.address));
    let servers =
        status.servers.iter().map(|server| member(Role::Chunkserver, &server.name, &server.address));
    let mut members: Vec<Member> =
        masters.chain(servers).filter(|member| !member.address.is_empty()).collect();
    members.sort();
    members
}

fn select(members: &[Member], names: &[String]) -> anyhow::Result<Vec<Member>> {
    let is_named = |member: &Member, name: &String| {
        let host = member.address.rsplit_once(':').map_or("", |(host, _)| host.trim_matches(['[', ']']));
        [&member.name, &member.address, host].iter().any(|text| text.eq_ignore_ascii_case(name.trim()))
    };
    if let Some(unknown) = names.iter().find(|name| !members.iter().any(|member| is_named(member, name))) {
        let unknown = output::name(unknown);
        return Err(Exit::Usage.error(anyhow!(
            "{unknown} is not a server of this cluster: `mooseng cluster status` lists them"
        )));
    }
    let is_wanted = |member: &&Member| names.is_empty() || names.iter().any(|name| is_named(member, name));
    Ok(members.iter().filter(is_wanted).cloned().collect())
}

/// Runs the checks. One that measures the throughput runs alone, which bounds the load and keeps the figure true.
fn run_checks<T: Sync>(checks: &[T], depth: Depth, check: impl Fn(&T) -> Vec<Row> + Sync) -> Vec<Row> {
    match depth {
        Depth::Quick => in_parallel(checks, check).into_iter().flatten().collect(),
        Depth::Full => checks.iter().flat_map(check).collect(),
    }
}

fn from_here(masters: &Masters, targets: &[Member], depth: Depth) -> Vec<Row> {
    let _progress = Progress::new("testing the paths", "");
    run_checks(targets, depth, |target| {
        Row::all(None, target, masters.check_paths(target.role, &target.address, depth))
    })
}

fn between_servers(masters: &Masters, members: &[Member], targets: &[Member], depth: Depth) -> Vec<Row> {
    let _progress = Progress::new("testing the paths", "");
    let clock = SystemClock::default();
    let announced_by = clock.monotonic() + ANNOUNCE_TIME;
    run_checks(members, depth, |source| {
        let mut rows = Vec::new();
        for target in targets.iter().filter(|target| *target != source) {
            let request = CheckPathsRequest {
                server: target.address.clone(),
                measures_throughput: depth == Depth::Full,
            };
            let ask = || masters.call_node(source.role, &source.address, &request, CHECK_TIMEOUT);
            match ask_until_known(&clock, announced_by, ask) {
                Ok(reply) => rows.extend(Row::all(Some(source), target, reply.paths)),
                Err(CallError::Rejected { message }) => {
                    rows.push(Row::untested(source, Some(target), message))
                }
                // This source would fail in the same way for every target.
                Err(error) => {
                    let reason = match error {
                        CallError::Forbidden { .. } => "it runs an earlier release".to_owned(),
                        error => format!("{:#}", anyhow::Error::new(error)),
                    };
                    rows.push(Row::untested(source, None, reason));
                    break;
                }
            }
        }
        rows
    })
}

/// Repeats a request that a server rejects because it does not know the target yet, as right after `host set-address`.
fn ask_until_known(
    clock: &SystemClock,
    deadline: Duration,
    mut ask: impl FnMut() -> Result<CheckPathsReply, CallError>,
) -> Result<CheckPathsReply, CallError> {
    loop {
        let may_repeat = clock.monotonic() < deadline;
        match ask() {
            Err(CallError::Rejected { .. }) if may_repeat => clock.sleep(RETRY_PAUSE),
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the request succeeds at a server that fails once, and how often it is sent.
    fn after_one(error: CallError, patience: Duration) -> (bool, u32) {
        let mut error = Some(error);
        let mut requests = 0;
        let result = ask_until_known(&SystemClock::default(), patience, || {
            requests += 1;
            match error.take() {
                Some(error) => Err(error),
                None => Ok(CheckPathsReply::default()),
            }
        });
        (result.is_ok(), requests)
    }

    #[test]
    fn only_an_unknown_target_is_awaited_and_only_until_the_deadline() {
        let unknown = || CallError::Rejected { message: String::new() };
        let busy = CallError::Unavailable { message: String::new() };
        let hour = Duration::from_secs(3600);
        assert_eq!(after_one(unknown(), hour), (true, 2));
        assert_eq!(after_one(unknown(), Duration::ZERO), (false, 1));
        assert_eq!(after_one(busy, hour), (false, 1));
    }
}
