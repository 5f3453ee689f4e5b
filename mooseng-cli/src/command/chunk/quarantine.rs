//! `mooseng chunk quarantine`: lists and restores quarantined copies.

use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use mooseng_protocol::pb;
use mooseng_types::TimeNs;
use serde::Serialize;

use super::list::number;
use crate::Target;
use crate::admin::{self, Masters, Server};
use crate::output;

/// Quarantine subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum QuarantineCommand {
    /// List quarantined copies with their server and expiry time
    List(ListArgs),
    /// Restore a copy, unless its server has a newer one of the same chunk
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// List only this chunkserver, by name or number
    #[arg(long, value_name = "SERVER")]
    server: Option<String>,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Chunk id, in decimal or in hexadecimal with 0x
    chunk: String,
    /// Name or number of the chunkserver that has the copy
    #[arg(long, value_name = "SERVER")]
    server: String,
    /// Restore this version [default: the newest]
    #[arg(long, value_name = "VERSION")]
    copy_version: Option<u32>,
    /// Show what would be restored, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A copy in quarantine.
#[derive(Debug, Serialize)]
struct QuarantinedCopy {
    schema: u32,
    server: u32,
    name: String,
    chunk: u64,
    #[serde(rename = "part")]
    shard: u32,
    version: u32,
    length_bytes: u64,
    until_unix_s: u64,
    disk: String,
}

#[derive(Serialize)]
struct Restored<'a> {
    schema: u32,
    restored: &'a QuarantinedCopy,
    dry_run: bool,
}

pub(super) fn run(target: &Target, command: &QuarantineCommand) -> anyhow::Result<ExitCode> {
    match command {
        QuarantineCommand::List(args) => list(target, args),
        QuarantineCommand::Restore(args) => restore(target, args),
    }
}

fn list(target: &Target, args: &ListArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let servers: Vec<&Server> = match &args.server {
        Some(word) => vec![status.find_server(word)?],
        None => status.servers.iter().collect(),
    };
    let mut table = output::Table::new(&["CHUNKSERVER", "CHUNK", "SHARD", "VERSION", "LENGTH", "EXPIRES"]);
    let mut show = |copies: Vec<QuarantinedCopy>| {
        if args.json {
            return copies.iter().try_for_each(output::json_line);
        }
        table.print(&copies.iter().map(row).collect::<Vec<_>>());
        Ok(())
    };
    let mut unreachable = Vec::new();
    for server in servers {
        for page in pages(&masters, server) {
            match page {
                Ok(copies) => show(copies)?,
                Err(error) => unreachable.push(error),
            }
        }
    }
    unreachable.iter().for_each(output::error);
    Ok(if unreachable.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn row(copy: &QuarantinedCopy) -> Vec<String> {
    let until = i64::try_from(copy.until_unix_s).unwrap_or(i64::MAX).saturating_mul(1_000_000_000);
    vec![
        copy.name.clone(),
        format!("{:#x}", copy.chunk),
        if copy.shard == 0 { "-".to_owned() } else { copy.shard.to_string() },
        copy.version.to_string(),
        output::bytes(copy.length_bytes),
        output::time(TimeNs::from_raw(until)),
    ]
}

/// Lists a server's quarantined copies, page by page. An error ends the list.
fn pages(masters: &Masters, server: &Server) -> impl Iterator<Item = anyhow::Result<Vec<QuarantinedCopy>>> {
    let mut next = Some(pb::ListQuarantineRequest::default());
    std::iter::from_fn(move || {
        let reply = match admin::call_server(masters, server, &next.take()?) {
            Ok(reply) => reply,
            Err(error) => return Some(Err(error)),
        };
        let last = if reply.more { reply.copies.last() } else { None };
        next = last.map(|last| pb::ListQuarantineRequest { after: Some(last.clone()), limit: 0 });
        let copy = |copy: pb::QuarantinedCopy| QuarantinedCopy {
            schema: 1,
            server: server.id,
            name: server.name.clone(),
            chunk: copy.chunk,
            shard: copy.index,
            version: copy.version,
            length_bytes: copy.length_bytes,
            until_unix_s: copy.until_unix_s,
            disk: copy.disk,
        };
        Some(Ok(reply.copies.into_iter().map(copy).collect()))
    })
}

fn restore(target: &Target, args: &RestoreArgs) -> anyhow::Result<ExitCode> {
    let chunk = number(&args.chunk)?;
    let masters = admin::masters(target)?;
    let status = admin::cluster_status(&masters)?;
    let server = status.find_server(&args.server)?;
    let is_selected = |copy: &QuarantinedCopy| {
        copy.chunk == chunk && args.copy_version.is_none_or(|version| version == copy.version)
    };
    let mut found = Vec::new();
    for page in pages(&masters, server) {
        found.extend(page?.into_iter().filter(is_selected));
    }
    found.sort_by_key(|copy| copy.version);
    let copy = found.pop().with_context(|| format!("{} has no such copy in quarantine", server.name))?;
    if found.iter().any(|other| other.shard != copy.shard) {
        bail!("{} has several shards of chunk {chunk:#x} in quarantine", server.name);
    }
    if !args.dry_run {
        let request = pb::RestoreQuarantinedRequest { chunk, index: copy.shard, version: copy.version };
        admin::call_server(&masters, server, &request)?;
    }
    if args.json {
        output::json(&Restored { schema: 1, restored: &copy, dry_run: args.dry_run })?;
    } else {
        let done = if args.dry_run { "would be restored" } else { "restored" };
        output::line(&format!("version {} of chunk {chunk:#x} {done} on {}", copy.version, server.name));
    }
    Ok(ExitCode::SUCCESS)
}
