//! `mooseng server list`.

use std::process::ExitCode;

use clap::Args;
use serde::Serialize;

use crate::Target;
use crate::admin::{self, Server};
use crate::exit::Exit;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Json<'a> {
    schema: u32,
    servers: &'a [Server],
}

pub(super) fn run(target: &Target, args: &ListArgs) -> anyhow::Result<ExitCode> {
    let status = admin::cluster_status(&admin::masters(target)?)?;
    let exit = if status.leader().is_some() { Exit::Done } else { Exit::NoLeader };
    if exit == Exit::NoLeader {
        output::note("no leader is reachable, so this list may be out of date");
    }
    let mut servers = status.servers;
    servers.sort_by(|one, other| (&one.name, one.id).cmp(&(&other.name, other.id)));
    if args.json {
        output::json(&Json { schema: 1, servers: &servers })?;
        return Ok(exit.into());
    }
    let rows: Vec<Vec<String>> = servers.iter().map(row).collect();
    let head = ["ID", "CHUNKSERVER", "REGION", "STATE", "MODE", "COPIES", "FREE", "TOTAL", "LABELS"];
    output::table_with_optional(&head, "REGION", rows);
    Ok(exit.into())
}

fn row(server: &Server) -> Vec<String> {
    vec![
        server.id.to_string(),
        output::name(&server.name),
        output::name(&server.region),
        server.state.clone(),
        mode(server),
        output::or_dash(server.chunks),
        output::bytes_or_dash(server.usable_bytes()),
        output::bytes_or_dash(server.total_bytes),
        server.labels.join(","),
    ]
}

/// Describes a server's mode for display.
fn mode(server: &Server) -> String {
    match server.mode {
        "draining" if server.empty == Some(true) => "draining: safe to pull now".to_owned(),
        "maintenance" => {
            let until = mooseng_types::TimeNs::from_raw(server.maintenance_until_ns);
            format!("maintenance until {}", output::time(until))
        }
        mode => mode.to_owned(),
    }
}
