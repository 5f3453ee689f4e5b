//! `mooseng cluster topology`: locates machines that do not configure their own location, using the MooseFS topology
//! file format.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, anyhow};
use clap::{Args, Subcommand};
use mooseng_env::config::FILE_BYTES_MAX;
use mooseng_env::text;
use mooseng_protocol::pb;
use mooseng_types::Topology;
use serde::Serialize;

use crate::Target;
use crate::admin;
use crate::output;

/// Topology subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum TopologyCommand {
    /// Print the current topology in the format that `import` reads
    Show(ShowArgs),
    /// Replace the topology with a file of `ADDRESSES region|rack` lines, one per network, as in mfstopology.cfg
    Import(ImportArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ImportArgs {
    /// Topology file; an empty file clears the topology
    file: PathBuf,
    /// Check the file and show where it locates the chunkservers, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct TopologyReport {
    schema: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    dry_run: Option<bool>,
    text: String,
    servers: Vec<ServerLocation>,
}

/// A chunkserver's location, from its configuration or the topology.
#[derive(Debug, Serialize)]
struct ServerLocation {
    name: String,
    address: String,
    region: String,
    rack: String,
}

impl TopologyReport {
    fn new(reply: pb::TopologyReply, dry_run: Option<bool>) -> Self {
        let location = |site: pb::ServerSite| {
            let pb::ServerSite { name, address, region, rack } = site;
            ServerLocation { name, address, region, rack }
        };
        let servers = reply.servers.into_iter().map(location).collect();
        Self { schema: 1, dry_run, text: reply.text, servers }
    }
}

pub(super) fn run(target: &Target, command: &TopologyCommand) -> anyhow::Result<ExitCode> {
    match command {
        TopologyCommand::Show(args) => show(target, args),
        TopologyCommand::Import(args) => import(target, args),
    }
}

fn show(target: &Target, args: &ShowArgs) -> anyhow::Result<ExitCode> {
    let reply = admin::call_leader(&admin::masters(target)?, &pb::GetTopologyRequest {})?;
    if args.json {
        output::json(&TopologyReport::new(reply, None))?;
    } else if reply.text.is_empty() {
        output::note("no topology is configured; set one with: mooseng cluster topology import FILE");
    } else {
        output::line(reply.text.trim_end());
    }
    Ok(ExitCode::SUCCESS)
}

fn import(target: &Target, args: &ImportArgs) -> anyhow::Result<ExitCode> {
    let shown = args.file.display();
    let text = text::read(&args.file, FILE_BYTES_MAX).with_context(|| format!("read {shown}"))?;
    let topology = Topology::parse(&text).map_err(|error| anyhow!("{shown}, {error}"))?;
    let request = pb::SetTopologyRequest { text: topology.to_string(), dry_run: args.dry_run };
    let reply =
        TopologyReport::new(admin::call_leader(&admin::masters(target)?, &request)?, Some(args.dry_run));
    if args.json {
        output::json(&reply)?;
        return Ok(ExitCode::SUCCESS);
    }
    let row = |location: &ServerLocation| {
        let or_none = |text: &str| if text.is_empty() { "-".to_owned() } else { text.to_owned() };
        vec![
            location.name.clone(),
            location.address.clone(),
            or_none(&location.region),
            or_none(&location.rack),
        ]
    };
    let rows: Vec<Vec<String>> = reply.servers.iter().map(row).collect();
    output::table(&["CHUNKSERVER", "ADDRESS", "REGION", "RACK"], &rows);
    let would = if args.dry_run { "would be imported" } else { "imported" };
    output::line(&format!("{} lines {would}", topology.len()));
    Ok(ExitCode::SUCCESS)
}
