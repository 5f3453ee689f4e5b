//! `mooseng file repair`: accepts a remaining copy of chunks that have no good one.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use serde::Serialize;

use super::access::Access;
use super::chunks::File;
use crate::Target;
use crate::exit::Exit;
use crate::output::{self, Progress};

#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    /// Files, on a mount or from the file system root
    #[arg(required = true)]
    paths: Vec<PathBuf>,
    /// Show what would be done, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Repair even if an offline chunkserver may have a complete copy
    #[arg(long)]
    force: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

/// The JSON result for one chunk.
#[derive(Debug, Serialize)]
struct Repaired<'a> {
    schema: u32,
    path: &'a str,
    chunk: u64,
    /// Its index in the file.
    index: u32,
    /// The server whose copy was accepted; `None` if nothing was done.
    chunkserver: Option<&'a str>,
    /// What may be lost, or why nothing was done.
    message: String,
}

/// Exit code 1 if something cannot be repaired.
pub(super) fn run(target: &Target, args: &RepairArgs) -> anyhow::Result<ExitCode> {
    let access = Access::new(target);
    let mut progress = Progress::new("repairing", "files");
    let mut all_repaired = true;
    for (number, path) in (0..).zip(&args.paths) {
        progress.update(number, Some(args.paths.len() as u64));
        let object = access.object(path)?;
        let file = File::query(&access, &object)?;
        // A chunk is readable from one copy or, if it is erasure-coded, from as many shards as it has data shards.
        let bad: Vec<_> = file.chunks.iter().filter(|chunk| chunk.live < chunk.data_shards.max(1)).collect();
        if bad.is_empty() && !args.json {
            let verdict =
                "every chunk has a good copy or enough shards, as far as reads and scrubs have found";
            output::line(&format!("{}: {verdict}", output::printable(&file.path)));
        }
        for chunk in bad {
            let force = args.force;
            let dry_run = args.dry_run;
            let (chunkserver, message) = match access.rescue(&object, chunk, force, dry_run) {
                Ok(reply) => {
                    let server = chunk.copies.iter().find(|copy| copy.server == reply.server);
                    let lost = match reply.in_doubt {
                        true => "data that was unsynced when its servers lost power may be lost".to_owned(),
                        false if reply.version > chunk.version => {
                            "it has writes from after the backup that the masters were restored from"
                                .to_owned()
                        }
                        false => format!(
                            "it has version {}; all later writes up to version {} are lost",
                            reply.version, chunk.version
                        ),
                    };
                    (server.map(|copy| copy.name.as_str()), lost)
                }
                Err(error) if Exit::of(&error) == Exit::NoLeader => return Err(error),
                Err(error) => {
                    all_repaired = false;
                    (None, format!("{error:#}"))
                }
            };
            let index = chunk.index;
            if args.json {
                let path = file.path.as_str();
                output::json_line(&Repaired {
                    schema: 1,
                    path,
                    chunk: chunk.chunk,
                    index,
                    chunkserver,
                    message,
                })?;
                continue;
            }
            let what = match chunkserver {
                Some(name) if dry_run => format!("would accept the copy on {name}: "),
                Some(name) => format!("accepted the copy on {name}: "),
                None => "not repaired: ".into(),
            };
            output::line(&format!("{}, chunk {index}: {what}{message}", output::printable(&file.path)));
        }
    }
    Ok(if all_repaired { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
