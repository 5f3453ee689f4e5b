//! `mooseng trash purge`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use serde::Serialize;

use super::contents;
use crate::{Target, admin, output};

/// The leader's limit per request.
const INODES_MAX: usize = 1024;

#[derive(Debug, Args)]
pub(crate) struct PurgeArgs {
    /// Purge entries at or below these paths, on a mount or from the file system root
    #[arg(required_unless_present = "all")]
    paths: Vec<PathBuf>,
    /// Purge the whole trash
    #[arg(long, conflicts_with = "paths")]
    all: bool,
    /// Show what would be purged, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Purged {
    schema: u32,
    dry_run: bool,
    objects: usize,
    length_bytes: u64,
}

pub(super) fn run(target: &Target, args: &PurgeArgs) -> anyhow::Result<ExitCode> {
    let masters = admin::masters(target)?;
    args.paths.iter().for_each(|path| contents::publish_removals(path));
    let mut found = contents::of(&masters)?;
    let below = args.paths.iter().map(|path| contents::select(&masters, &found, path));
    let below: Vec<_> = below.collect::<Result<_, _>>()?;
    found.retain(|it| args.all || below.iter().any(|path| it.is_at_or_below(path)));
    if !args.dry_run {
        let mut progress = output::Progress::new("purging", "objects");
        for (number, some) in found.chunks(INODES_MAX).enumerate() {
            progress.update((number * INODES_MAX) as u64, Some(found.len() as u64));
            let inodes = some.iter().map(|it| it.inode).collect();
            admin::call_leader(&masters, &pb::PurgeTrashRequest { inodes })?;
        }
    }
    let length_bytes = found.iter().map(|it| it.length_bytes).sum();
    if args.json {
        output::json(&Purged { schema: 1, dry_run: args.dry_run, objects: found.len(), length_bytes })?;
    } else {
        let done = if args.dry_run { "would be purged" } else { "purged" };
        output::line(&format!("{} deleted objects ({}) {done}", found.len(), output::bytes(length_bytes)));
    }
    Ok(ExitCode::SUCCESS)
}
