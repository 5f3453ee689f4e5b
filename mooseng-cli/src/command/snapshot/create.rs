//! `mooseng snapshot create`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_types::snapshot::dated_name;
use serde_json::json;

use crate::admin::Cells;
use crate::command::file::objects::Object;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// A directory, on a mount or from the file system root
    path: PathBuf,
    /// The snapshot's name [default: the date and time in UTC]
    name: Option<String>,
    /// Only check the request
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn take(target: &Target, directory: &Path, name: &str, dry_run: bool) -> Result<()> {
    let (masters, path) = Cells::open(target)?.place(directory)?;
    let reply = if dry_run {
        masters.check_snapshot(&path, name)
    } else {
        masters.create_snapshot(&path, name, output::note)
    };
    for junction in reply.with_context(|| output::path(directory))?.junctions {
        output::note(&format!(
            "the subdirectory {} is another cell, and needs snapshots of its own",
            output::raw_name(&junction.path)
        ));
    }
    Ok(())
}

pub(super) fn run(target: &Target, args: &CreateArgs) -> Result<()> {
    let name = args.name.clone().unwrap_or_else(|| dated_name("", SystemClock::default().wall()));
    take(target, &args.path, &name, args.dry_run)?;
    let path = args.path.join(mooseng_types::snapshot::DIRECTORY).join(&name);
    if !args.dry_run && matches!(Object::on_mount(&args.path), Ok(Some(_))) && !path.exists() {
        output::note(
            "this mount does not show the snapshot: if it uses a mirror, read it in the primary's region",
        );
    }
    if args.json {
        return output::json(
            &json!({ "name": name, "path": output::json_path(&path), "dry_run": args.dry_run }),
        );
    }
    output::line(&format!(
        "{} {}",
        if args.dry_run { "would create" } else { "created" },
        output::path(&path)
    ));
    Ok(())
}
