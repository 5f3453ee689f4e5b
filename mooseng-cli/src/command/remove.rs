//! `mooseng remove`: has the masters remove a tree.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use mooseng_tree::Trees;
use serde_json::json;

use super::confirm::confirm;
use super::file::objects::Object;
use crate::admin::Cells;
use crate::interrupt::Terminal;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// A file or directory on a mount, or from the file system root
    path: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(target: &Target, args: &RemoveArgs) -> Result<ExitCode> {
    let (local, shown) = (Object::on_mount(&args.path)?, output::path(&args.path));
    if !args.yes {
        let place = if local.is_some() { "" } else { " in the cluster" };
        confirm("remove it", &format!("{shown}{place} will be removed with everything below it"))?;
    }
    let terminal = Terminal::new("removing");
    let removed = match local {
        Some(object) => mooseng_tree::remove_tree(&object.path, &terminal),
        None => {
            let (masters, path) = Cells::open(target)?.place(&args.path)?;
            Trees::new(masters).remove_tree(&path, &terminal)
        }
    };
    drop(terminal);
    if removed.as_ref().is_err_and(mooseng_tree::Error::needs_mount) {
        bail!(
            "cannot remove {shown}: use rm -r. This command needs format version 21 and a writable export, and works \
             neither in a shared directory nor until a restore of the masters is confirmed"
        );
    }
    let objects = removed.with_context(|| format!("cannot remove {shown}"))?;
    if args.json {
        output::json(&json!({ "path": output::json_path(&args.path), "objects": objects }))?;
    } else {
        output::line(&format!("removed {objects} files and directories"));
    }
    Ok(ExitCode::SUCCESS)
}
