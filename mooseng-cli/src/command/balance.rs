//! `mooseng balance`: moves copies from fuller to emptier chunkservers.

use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use mooseng_protocol::pb;
use serde::Serialize;

use super::config;
use crate::Target;
use crate::{admin, output};

/// Balancing subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum BalanceCommand {
    /// Show chunkserver usage and planned moves
    Status(StatusArgs),
    /// Start moving copies from fuller to emptier chunkservers
    Start(StartArgs),
    /// Stop balancing; moves in progress still complete
    Stop(StopArgs),
}

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct StartArgs {
    /// Balance until chunkserver usage differs by at most this many percentage points [default: the current setting]
    #[arg(long, value_name = "PERCENT")]
    percent: Option<String>,
    /// Show what would move, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct StopArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Status {
    schema: u32,
    on: bool,
    percent: u64,
    #[serde(rename = "copies_under_way")]
    copies_in_flight: u64,
    waits: bool,
    chunkservers: Vec<ServerUsage>,
}

#[derive(Serialize)]
struct ServerUsage {
    id: u32,
    name: String,
    used_bytes: u64,
    total_bytes: u64,
    used_after_bytes: u64,
}

pub(crate) fn run(target: &Target, command: &BalanceCommand) -> anyhow::Result<ExitCode> {
    // A `percent` of 0 asks for the plan under the current setting.
    let (json, percent) = match command {
        BalanceCommand::Status(args) => (args.json, 0),
        BalanceCommand::Start(args) => {
            let percent = args.percent.as_deref().map(|text| {
                let number = text.strip_suffix('%').unwrap_or(text).parse().ok();
                number.filter(|number| (1..=100).contains(number)).context("--percent must be 1% to 100%")
            });
            let percent = percent.transpose()?;
            if !args.dry_run {
                if let Some(percent) = percent {
                    config::change(target, "balance_percent", &format!("{percent}%"))?;
                }
                config::change(target, "balance", "on")?;
            }
            (args.json, percent.unwrap_or(0))
        }
        BalanceCommand::Stop(args) => {
            config::change(target, "balance", "off")?;
            (args.json, 0)
        }
    };
    // All cells see the same servers, and each moves its own copies.
    let mut sum: Option<pb::BalanceStatusReply> = None;
    let unanswered = admin::Cells::open(target)?.each(|masters| {
        let reply = admin::call_leader(masters, &pb::BalanceStatusRequest { percent })?;
        match &mut sum {
            Some(sum) => {
                sum.under_way += reply.under_way;
                sum.waits = sum.waits || reply.waits;
            }
            None => sum = Some(reply),
        }
        Ok(())
    })?;
    let Some(status) = sum.map(Status::from) else {
        // No cell has answered, so this returns their errors.
        return unanswered.require_none().map(|()| ExitCode::FAILURE);
    };
    if json {
        output::json(&status)?;
    } else {
        status.show();
    }
    unanswered.require_none()?;
    Ok(ExitCode::SUCCESS)
}

impl From<pb::BalanceStatusReply> for Status {
    fn from(reply: pb::BalanceStatusReply) -> Self {
        let fill = |usage: pb::ServerFill| {
            let pb::ServerFill { server: id, name, used_bytes, total_bytes, used_after_bytes } = usage;
            ServerUsage { id, name, used_bytes, total_bytes, used_after_bytes }
        };
        let mut chunkservers: Vec<ServerUsage> = reply.servers.into_iter().map(fill).collect();
        chunkservers.sort_by(|one, other| one.name.cmp(&other.name));
        let pb::BalanceStatusReply { on, percent, under_way: copies_in_flight, waits, .. } = reply;
        Self { schema: 1, on, percent, copies_in_flight, waits, chunkservers }
    }
}

impl Status {
    fn show(&self) {
        let percent = self.percent;
        output::line(&match self.on {
            true => {
                format!("balancing is on: copies move until chunkserver usage differs by at most {percent}%")
            }
            false => "balancing is off; start it with: mooseng balance start".into(),
        });
        if self.on && self.waits {
            output::line("balancing is waiting for the leader to check all chunks");
        }
        if self.copies_in_flight > 0 {
            output::line(&format!("{} copies are being moved", self.copies_in_flight));
        }
        let bytes_to_move: u64 = self
            .chunkservers
            .iter()
            .map(|chunkserver| chunkserver.used_bytes.saturating_sub(chunkserver.used_after_bytes))
            .sum();
        output::line(&match bytes_to_move {
            0 => format!("no data needs to move for a threshold of {percent}%"),
            bytes => format!("about {} must move for a threshold of {percent}%", output::bytes(bytes)),
        });
        output::line("");
        let row = |server: &ServerUsage| {
            let full = |used: u64| format!("{:.1}%", used as f64 * 100.0 / server.total_bytes.max(1) as f64);
            let used = output::bytes(server.used_bytes);
            let total = output::bytes(server.total_bytes);
            vec![
                output::name(&server.name),
                used,
                total,
                full(server.used_bytes),
                full(server.used_after_bytes),
            ]
        };
        let rows: Vec<_> = self.chunkservers.iter().map(row).collect();
        output::table(&["CHUNKSERVER", "USED", "TOTAL", "USAGE", "TARGET"], &rows);
    }
}
