//! `mooseng server remove`.

use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use crate::Target;
use crate::{admin, output};

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// Name or number of the chunkserver
    server: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Removed<'a> {
    schema: u32,
    #[serde(rename = "forgotten")]
    removed: &'a str,
}

pub(super) fn run(target: &Target, args: &RemoveArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let server = status.find_server(&args.server)?;
    admin::call_leader(
        &admin::with_discovered(masters, &status),
        &pb::ForgetServerRequest { server: server.id },
    )?;
    let name = output::name(&server.name);
    if args.json {
        output::json(&Removed { schema: 1, removed: &server.name })?;
    } else {
        output::line(&format!("{name} removed"));
    }
    Ok(ExitCode::SUCCESS)
}
