//! `mooseng trash purge`.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use mooseng_protocol::pb;
use mooseng_types::InodeId;
use serde::Serialize;

use super::contents::{self, Contents, Deleted};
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
    for path in &args.paths {
        admin::OnLocalPath::Note.check(path)?;
    }
    let cells = admin::Cells::open(target)?;
    let Contents { all: mut found, paths: below, unanswered } = contents::at(&cells, &args.paths)?;
    found.retain(|object| args.all || below.iter().any(|path| object.is_at_or_below(path)));
    if !args.dry_run {
        let mut progress = output::Progress::new("purging", "objects");
        let cell = |object: &Deleted| InodeId::from_raw(object.inode).cell();
        let mut done = 0;
        for batch in
            found.chunk_by(|one, other| cell(one) == cell(other)).flat_map(|own| own.chunks(INODES_MAX))
        {
            progress.update(done, Some(found.len() as u64));
            done += batch.len() as u64;
            let inodes = batch.iter().map(|object| object.inode).collect();
            admin::call_leader(&cells.owner(batch[0].inode), &pb::PurgeTrashRequest { inodes })?;
        }
    }
    let length_bytes = found.iter().map(|object| object.length_bytes).sum();
    if args.json {
        output::json(&Purged { schema: 1, dry_run: args.dry_run, objects: found.len(), length_bytes })?;
    } else {
        let done = if args.dry_run { "would be purged" } else { "purged" };
        output::line(&format!("{} deleted objects ({}) {done}", found.len(), output::bytes(length_bytes)));
    }
    unanswered.require_none()?;
    Ok(ExitCode::SUCCESS)
}
