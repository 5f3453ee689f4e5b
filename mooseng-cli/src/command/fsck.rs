//! `mooseng fsck`: has the leader check the consistency of the metadata.

use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::admin;
use crate::output;

/// Arguments of `fsck`.
#[derive(Debug, Args)]
pub(crate) struct FsckArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Report {
    violations: Vec<String>,
    inodes: u64,
    chunks: u64,
}

/// Exits with 0 if the metadata is consistent, otherwise 1.
pub(crate) fn run(target: &Target, args: &FsckArgs) -> anyhow::Result<ExitCode> {
    let reply = admin::call_scan(&admin::masters(target)?, &pb::CheckRequest {}, "checking the metadata")?;
    let report = Report { violations: reply.violations, inodes: reply.inodes, chunks: reply.chunks };
    if args.json {
        output::json(&report)?;
    } else {
        report.violations.iter().for_each(|violation| output::line(violation));
        let verdict = if report.violations.is_empty() { "clean" } else { "NOT clean" };
        output::line(&format!("{verdict}: {} objects and {} chunks checked", report.inodes, report.chunks));
    }
    Ok(if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
