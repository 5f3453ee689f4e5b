//! `mooseng fsck`: has each cell's leader check the consistency of its metadata.

use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::admin::{self, Cells};
use crate::output;

/// Arguments of `fsck`.
#[derive(Debug, Args)]
pub(crate) struct FsckArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Default, Serialize)]
struct Report {
    violations: Vec<String>,
    inodes: u64,
    chunks: u64,
    checked_cells: Vec<u16>,
    unanswered_cells: Vec<u16>,
}

/// Exits with 0 if every cell was checked and is consistent.
pub(crate) fn run(target: &Target, args: &FsckArgs) -> anyhow::Result<ExitCode> {
    let cells = Cells::open(target)?;
    let mut report = Report::default();
    let unanswered = cells.each(|masters| {
        let cell = if cells.are_several() { format!("{}: ", masters.cell_name()) } else { String::new() };
        let reply = admin::call_scan(masters, &pb::CheckRequest {}, &format!("{cell}checking the metadata"))?;
        report.violations.extend(reply.violations.iter().map(|violation| format!("{cell}{violation}")));
        report.inodes += reply.inodes;
        report.chunks += reply.chunks;
        report.checked_cells.push(masters.cell().raw());
        Ok(())
    })?;
    report.unanswered_cells = unanswered.ids();
    if args.json {
        output::json(&report)?;
    } else {
        for violation in &report.violations {
            output::line(violation);
        }
        let verdict = if !report.violations.is_empty() {
            "NOT clean"
        } else if !unanswered.is_empty() {
            "INCOMPLETE"
        } else {
            "clean"
        };
        let checked = report.checked_cells.len();
        let all = cells.map.cells.len();
        let scope = if cells.are_several() { format!(" in {checked} of {all} cells") } else { String::new() };
        output::line(&format!(
            "{verdict}: {} objects and {} chunks checked{scope}",
            report.inodes, report.chunks
        ));
    }
    unanswered.require_none()?;
    Ok(if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
