//! `mooseng scrub`: controls the passes in which chunkservers verify all their copies, and starts those of the masters.

mod status;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use mooseng_protocol::pb;
use serde::Serialize;

use crate::admin::{self, Server};
use crate::output;
use crate::{Target, units};

/// How long a master may take to accept the request.
const MASTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Scrub subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum ScrubCommand {
    /// Show each disk's progress, its last complete pass and the damage found
    Status(status::StatusArgs),
    /// Start a new scrub pass now, replacing any in progress
    Start {
        #[command(flatten)]
        args: ScrubArgs,
        /// The most bytes per second to read from each disk; 0 for no limit [default: 100MiB]
        #[arg(long, value_name = "SIZE", value_parser = units::rate)]
        rate: Option<u64>,
    },
    /// Pause scrubbing until it is resumed, even across restarts
    Pause(ScrubArgs),
    /// Resume scrubbing
    Resume(ScrubArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ScrubArgs {
    /// Names or numbers of chunkservers [default: all]
    servers: Vec<String>,
    /// Apply only to the disk at this directory
    #[arg(long, value_name = "DIR")]
    disk: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct ScrubReport<'a> {
    schema: u32,
    done: &'static str,
    servers: &'a [&'a str],
    masters: &'a [&'a str],
}

pub(crate) fn run(target: &Target, command: &ScrubCommand) -> anyhow::Result<ExitCode> {
    let (args, action, done) = match command {
        ScrubCommand::Status(args) => return status::run(target, args),
        ScrubCommand::Start { args, .. } => (args, pb::ScrubAction::Start, "started"),
        ScrubCommand::Pause(args) => (args, pb::ScrubAction::Pause, "paused"),
        ScrubCommand::Resume(args) => (args, pb::ScrubAction::Resume, "resumed"),
    };
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let servers: Vec<&Server> = match args.servers.as_slice() {
        [] => status.servers.iter().collect(),
        words => words.iter().map(|word| status.find_server(word)).collect::<Result<_, _>>()?,
    };
    let disk = args.disk.clone().unwrap_or_default();
    let bytes_per_s = if let ScrubCommand::Start { rate, .. } = command { *rate } else { None };
    let request = pb::ScrubRequest { action: action.into(), disk, bytes_per_s };
    let mut done_servers = Vec::new();
    let mut failed = Vec::new();
    let replies = admin::in_parallel(&servers, |server| admin::call_server(&masters, server, &request));
    for (server, reply) in servers.into_iter().zip(replies) {
        match reply {
            Ok(_) => done_servers.push(server.name.as_str()),
            Err(error) => failed.push(error),
        }
    }
    let mut started_masters = Vec::new();
    if action == pb::ScrubAction::Start && args.servers.is_empty() && args.disk.is_none() {
        for master in &status.masters {
            match masters.call(&master.address, &request, MASTER_TIMEOUT) {
                Ok(_) => started_masters.push(master.name.as_str()),
                // This does not fail the command: a master that is down scrubs after its start, and one of an earlier
                // release cannot scrub.
                Err(error) => output::note(&format!("{}: not started: {error}", output::name(&master.name))),
            }
        }
    }
    if args.json {
        output::json(&ScrubReport { schema: 1, done, servers: &done_servers, masters: &started_masters })?;
    } else {
        for name in done_servers.iter().chain(&started_masters) {
            output::line(&format!("{}: {done}", output::name(name)));
        }
    }
    failed.iter().for_each(output::error);
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
