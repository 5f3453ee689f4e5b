//! `mooseng clone`: makes a writable copy that shares the data of its source.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Args;
use serde_json::json;

use super::file::objects::Object;
use crate::interrupt::Terminal;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct CloneArgs {
    /// A file or directory on a mount; it may be in a snapshot
    source: PathBuf,
    /// A new name on the same mount
    destination: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &CloneArgs) -> Result<ExitCode> {
    let source = Object::at(&args.source)?;
    let objects = mooseng_tree::clone_tree(&source.path, &args.destination, &Terminal::default())
        .with_context(|| format!("cannot clone {}", output::path(&source.path)))?;
    if args.json {
        output::json(&json!({ "path": output::json_path(&args.destination), "objects": objects }))?;
    } else {
        output::line(&format!("created {}", output::path(&args.destination)));
    }
    Ok(ExitCode::SUCCESS)
}
