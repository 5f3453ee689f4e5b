//! `mooseng clone`: makes a writable copy that shares the data of its source.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use mooseng_tree::Trees;
use serde_json::json;

use super::file::objects::Object;
use crate::admin::{Cells, OnLocalPath, paths};
use crate::interrupt::Terminal;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct CloneArgs {
    /// A file or directory on a mount or from the file system root; it may be in a snapshot
    source: PathBuf,
    /// A new name on the same mount, or from the file system root
    destination: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Has the masters make the clone, and returns the number of its objects.
fn without_mount(target: &Target, args: &CloneArgs, terminal: &Terminal) -> Result<u64> {
    OnLocalPath::Refuse.check(&args.source)?;
    paths::require_anchored(&args.destination)?;
    paths::refuse_upward(&args.destination)?;
    let cells = Cells::open(target)?;
    let (masters, source) = cells.place(&paths::resolved(&args.source)?)?;
    let (other, destination) = cells.place(&paths::resolved(&args.destination)?)?;
    ensure!(masters.cell() == other.cell(), "a clone must be in the cell of its source: use cp");
    Ok(Trees::new(masters).clone_tree(&source, &destination, terminal)?)
}

pub(crate) fn run(target: &Target, args: &CloneArgs) -> Result<ExitCode> {
    let terminal = Terminal::new("cloning");
    let objects = match Object::on_mount(&args.source)? {
        // The source is on a mount, but the destination is a path from the file system root.
        Some(_) if paths::rooted(&args.destination).is_some() => {
            // If its parent exists on this machine, the user may mean a local copy, so the command refuses.
            let parent = args.destination.parent().filter(|parent| parent.is_absolute());
            let checked = match parent {
                Some(parent) => OnLocalPath::Refuse.check(parent),
                None => Ok(()),
            };
            checked.and_then(|()| without_mount(target, args, &terminal))
        }
        Some(source) => {
            mooseng_tree::clone_tree(&source.path, &args.destination, &terminal).map_err(Into::into)
        }
        None => without_mount(target, args, &terminal),
    };
    drop(terminal);
    let objects = objects.with_context(|| format!("cannot clone {}", output::path(&args.source)))?;
    if args.json {
        output::json(&json!({ "path": output::json_path(&args.destination), "objects": objects }))?;
    } else {
        output::line(&format!("created {}", output::path(&args.destination)));
    }
    Ok(ExitCode::SUCCESS)
}
