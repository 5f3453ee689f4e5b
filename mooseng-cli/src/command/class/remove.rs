//! `mooseng class remove`.

use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::admin;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Class name
    name: String,
    /// Check whether the class can be removed, without removing it
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Removed<'a> {
    schema: u32,
    removed: &'a str,
    dry_run: bool,
}

pub(super) fn run(target: &Target, args: &RemoveArgs) -> anyhow::Result<ExitCode> {
    let name = &args.name;
    let dry_run = args.dry_run;
    let request = pb::RemoveClassRequest { name: name.clone(), dry_run };
    admin::call_leader(&admin::masters(target)?, &request)?;
    if args.json {
        output::json(&Removed { schema: 1, removed: name, dry_run })?;
    } else {
        let done = if dry_run { "is unused and can be removed" } else { "removed" };
        output::line(&format!("class {name} {done}"));
    }
    Ok(ExitCode::SUCCESS)
}
