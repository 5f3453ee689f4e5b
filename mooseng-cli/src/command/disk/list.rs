//! `mooseng disk list` and `mooseng disk show`.

use std::process::ExitCode;

use clap::Args;
use mooseng_types::TimeNs;
use serde::Serialize;

use super::{Disk, DiskSelector, disks, look_up};
use crate::Target;
use crate::admin::{self, Server};
use crate::output;

const COLUMNS: [&str; 10] =
    ["CHUNKSERVER", "DISK", "STATE", "COPIES", "FREE", "TOTAL", "READ", "WRITTEN", "LATENCY", "ERRORS"];

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Names or numbers of chunkservers [default: all]
    servers: Vec<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    #[command(flatten)]
    selector: DiskSelector,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Json<'a> {
    schema: u32,
    disks: &'a [Disk],
}

/// Servers that do not answer are named on standard error, and make the exit code 1.
pub(super) fn run(target: &Target, args: &ListArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let mut servers: Vec<&Server> = match args.servers.as_slice() {
        [] => status.servers.iter().collect(),
        words => words.iter().map(|word| status.find_server(word)).collect::<Result<_, _>>()?,
    };
    servers.sort_by_key(|server| (&server.name, server.id));
    let mut all = Vec::new();
    let mut failed = Vec::new();
    for reply in admin::in_parallel(&servers, |server| disks(&masters, server)) {
        match reply {
            Ok(disks) => all.extend(disks),
            Err(error) => failed.push(error),
        }
    }
    if args.json {
        output::json(&Json { schema: 1, disks: &all })?;
    } else {
        let rows: Vec<Vec<String>> = all.iter().map(row).collect();
        output::table(&COLUMNS, &rows);
    }
    failed.iter().for_each(output::error);
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn row(disk: &Disk) -> Vec<String> {
    vec![
        output::name(&disk.name),
        output::name(&disk.disk),
        disk.describe_condition(),
        disk.copies.to_string(),
        output::bytes(disk.free_bytes),
        output::bytes(disk.total_bytes),
        rate(disk.health.read_bytes_per_s),
        rate(disk.health.written_bytes_per_s),
        latency(disk.health.latency_us),
        output::or_dash(disk.health.errors),
    ]
}

fn rate(bytes_per_s: Option<u64>) -> String {
    output::or_dash(bytes_per_s.map(|bytes| format!("{}/s", output::bytes(bytes))))
}

fn latency(micros: Option<u64>) -> String {
    output::or_dash(micros.map(|micros| format!("{:.2} ms", micros as f64 / 1000.0)))
}

pub(super) fn show(target: &Target, args: &ShowArgs) -> anyhow::Result<ExitCode> {
    let (_, _, disk) = look_up(target, &args.selector)?;
    if args.json {
        output::json(&Json { schema: 1, disks: &[disk] })?;
        return Ok(ExitCode::SUCCESS);
    }
    let scrubbed = match i64::try_from(disk.last_scrub_unix_s) {
        Ok(0) | Err(_) => "never".to_owned(),
        Ok(seconds) => output::time(TimeNs::from_raw(seconds.saturating_mul(1_000_000_000))),
    };
    let rows = [
        ("chunkserver", output::name(&disk.name)),
        ("disk", output::name(&disk.disk)),
        ("state", disk.describe_condition()),
        ("copies", disk.copies.to_string()),
        ("free", output::bytes(disk.free_bytes)),
        ("total", output::bytes(disk.total_bytes)),
        ("free inodes", output::or_dash(disk.health.free_inodes)),
        ("read", rate(disk.health.read_bytes_per_s)),
        ("written", rate(disk.health.written_bytes_per_s)),
        ("latency", latency(disk.health.latency_us)),
        ("I/O errors", output::or_dash(disk.health.errors)),
        (
            "in quarantine",
            format!("{} copies, {}", disk.quarantine_copies, output::bytes(disk.quarantine_bytes)),
        ),
        ("last scrub", scrubbed),
        ("damaged copies", disk.damaged_found.to_string()),
    ];
    for (name, value) in &rows {
        output::line(&format!("{name:<16}{value}"));
    }
    Ok(ExitCode::SUCCESS)
}
