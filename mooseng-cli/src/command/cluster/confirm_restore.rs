//! `mooseng cluster confirm-restore`: accepts restored metadata, so that the masters resume deleting.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use super::restore_report::{self, Summary};
use crate::admin::{self, Cells};
use crate::exit::Exit;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct ConfirmArgs {
    /// Give up the data that the metadata does not refer to
    #[arg(long)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Default, Serialize)]
struct Confirmed {
    /// The cells in which deletion resumes.
    cells: Vec<u16>,
    /// Their chunks that belong to no file.
    unknown_chunks: u64,
    /// The restore report at the time of the confirmation.
    report: Option<Summary>,
}

pub(super) fn run(target: &Target, args: &ConfirmArgs) -> anyhow::Result<ExitCode> {
    let cells = Cells::open(target)?;
    let mut held = Confirmed::default();
    let unanswered = cells.each(|masters| {
        let health = admin::call_leader(masters, &pb::ChunkHealthRequest {})?;
        // The leader suspends deletions while its cell has an unconfirmed restore.
        if health.holds_deletions {
            if held.report.is_none() {
                let report = if args.json { restore_report::summary } else { restore_report::print_summary };
                held.report = Some(report(&cells, Duration::ZERO)?);
            }
            if args.yes {
                admin::call_leader(masters, &pb::ConfirmRestoreRequest {})?;
            }
            held.cells.push(masters.cell().raw());
            held.unknown_chunks += health.unknown;
        }
        Ok(())
    })?;
    let fate = format!("{} chunks that belong to no file are quarantined for a week", held.unknown_chunks);
    if !args.yes && !held.cells.is_empty() {
        return Err(Exit::Usage.error(anyhow!(
            "nothing was changed: once you confirm, {fate}, and then deleted. If you have no newer metadata, confirm with --yes"
        )));
    }
    if args.json {
        output::json(&held)?;
    } else if !held.cells.is_empty() {
        output::line(&format!("deletion resumes; {fate}"));
    } else if unanswered.is_empty() {
        output::line("there is no restore to confirm");
    }
    unanswered.require_none()?;
    Ok(ExitCode::SUCCESS)
}
