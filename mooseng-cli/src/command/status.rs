//! `mooseng status`: one screen that says whether the data is safe, what is running and what to do next.

use std::process::ExitCode;

use clap::Args;

use crate::{Target, admin, output, overview};

/// Arguments of `status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(target: &Target, args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let overview = overview::gather(&admin::masters(target)?)?;
    if args.json {
        output::json(&overview)?;
    } else {
        for line in &overview.lines() {
            output::line(line);
        }
    }
    Ok(overview.exit().into())
}
