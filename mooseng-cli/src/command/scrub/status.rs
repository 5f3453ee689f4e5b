//! `mooseng scrub status`.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use mooseng_protocol::health::is_scrub_overdue;
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::admin::{self, Server};
use crate::exit::Exit;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Names or numbers of chunkservers [default: all]
    servers: Vec<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The scrub state of one disk.
#[derive(Serialize)]
struct DiskScrub {
    server: u32,
    name: String,
    disk: String,
    /// running, idle, paused, disabled, or out of service.
    state: &'static str,
    /// The progress of the current pass; `None` between passes.
    done_permille: Option<u32>,
    period_s: u64,
    /// When the current pass began; 0 between passes.
    started_unix_s: u64,
    /// When the last pass ended; 0 if none has.
    last_scrub_unix_s: u64,
    overdue: bool,
    /// Damaged copies found in all passes.
    damaged_found: u64,
}

#[derive(Serialize)]
struct Json<'a> {
    disks: &'a [DiskScrub],
}

impl DiskScrub {
    fn new(server: &Server, disk: pb::DiskStatus, now_unix_s: u64) -> Self {
        let started_unix_s = disk.scrub_started_unix_s;
        let last_scrub_unix_s = disk.last_complete_unix_s;
        let state = if disk.failed || disk.state() == pb::DiskState::Removed {
            "out of service"
        } else if disk.scrub_period_s == 0 {
            "disabled"
        } else if disk.scrub_paused {
            "paused"
        } else if started_unix_s > 0 {
            "running"
        } else {
            "idle"
        };
        let since_unix_s = if last_scrub_unix_s > 0 { last_scrub_unix_s } else { started_unix_s };
        Self {
            server: server.id,
            name: server.name.clone(),
            state,
            done_permille: (started_unix_s > 0).then_some(disk.scrub_done_permille),
            period_s: disk.scrub_period_s,
            started_unix_s,
            last_scrub_unix_s,
            overdue: !disk.failed && is_scrub_overdue(disk.scrub_period_s, since_unix_s, now_unix_s),
            damaged_found: disk.damaged_found,
            disk: disk.path,
        }
    }

    fn row(&self, now_unix_s: u64) -> Vec<String> {
        let span = |seconds| output::duration(Duration::from_secs(seconds));
        let last = match self.last_scrub_unix_s {
            0 => "never".to_owned(),
            end => format!("{} ago", span(now_unix_s.saturating_sub(end))),
        };
        vec![
            output::name(&self.name),
            output::name(&self.disk),
            self.state.into(),
            self.done_permille.map_or_else(|| "-".into(), |done| format!("{}.{}%", done / 10, done % 10)),
            if self.overdue { format!("{last} (overdue)") } else { last },
            if self.period_s == 0 { "-".into() } else { span(self.period_s) },
            self.damaged_found.to_string(),
        ]
    }
}

/// Servers that do not answer are named on standard error, and make the exit code 1.
pub(super) fn run(target: &Target, args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let mut servers: Vec<&Server> = match args.servers.as_slice() {
        [] => status.servers.iter().collect(),
        words => words.iter().map(|word| status.find_server(word)).collect::<Result<_, _>>()?,
    };
    servers.sort_by_key(|server| (&server.name, server.id));
    let mut disks = Vec::new();
    let mut failed = Vec::new();
    let now_unix_s = status.now_unix_s();
    let replies =
        admin::in_parallel(&servers, |server| admin::call_server(&masters, server, &pb::ListDisksRequest {}));
    for (server, reply) in servers.into_iter().zip(replies) {
        match reply {
            Ok(reply) => {
                disks.extend(reply.disks.into_iter().map(|disk| DiskScrub::new(server, disk, now_unix_s)))
            }
            Err(error) => failed.push(error),
        }
    }
    if args.json {
        output::json(&Json { disks: &disks })?;
    } else {
        let rows: Vec<Vec<String>> = disks.iter().map(|disk| disk.row(now_unix_s)).collect();
        output::table(&["CHUNKSERVER", "DISK", "STATE", "DONE", "LAST PASS", "PERIOD", "DAMAGED"], &rows);
    }
    failed.iter().for_each(output::error);
    Ok(if failed.is_empty() { Exit::Done } else { Exit::Failed }.into())
}
