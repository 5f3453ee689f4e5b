//! `mooseng cluster upgrade`: raises the format version once every node supports it.

use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::admin;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// Show what would be done and which nodes lack support, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The JSON result.
#[derive(Debug, Serialize)]
struct Upgraded {
    level_before: u32,
    level: u32,
    dry_run: bool,
}

pub(super) fn run(target: &Target, args: &UpgradeArgs) -> anyhow::Result<ExitCode> {
    let dry_run = args.dry_run;
    let reply = admin::call_leader(&admin::masters(target)?, &pb::UpgradeRequest { dry_run })?;
    let pb::UpgradeReply { level_before, level } = reply;
    if args.json {
        output::json(&Upgraded { level_before, level, dry_run })?;
    } else if dry_run {
        output::line(&format!("dry run: raise the format version from {level_before} to {level}"));
    } else {
        output::line(&format!("raised the format version from {level_before} to {level}"));
        output::note(
            "releases that do not support this format version are now rejected; the format version cannot be lowered",
        );
    }
    Ok(ExitCode::SUCCESS)
}
