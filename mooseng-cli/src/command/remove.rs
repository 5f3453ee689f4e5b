//! `mooseng remove`: has the masters remove a tree.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use mooseng_protocol::pb;
use mooseng_tree::Trees;
use serde_json::json;

use super::confirm::confirm;
use super::file::objects::Object;
use crate::admin::{self, Cells, OnLocalPath, paths};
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

fn has_slash(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b"/")
}

/// Refuses what `rm -r` refuses, and a symbolic link that is named as a directory.
fn check_operand(path: &Path, local: Option<&Object>) -> Result<()> {
    let last = path.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').find(|name| !name.is_empty());
    let is_root = paths::rooted(path).is_some_and(|rooted| rooted.parent().is_none());
    ensure!(!matches!(last, None | Some(b"." | b"..")) && !is_root, "give the directory's own name");
    // `components` drops a trailing slash, with which the kernel would follow the link.
    let is_link = local.is_some_and(|local| local.path.components().as_path().is_symlink());
    ensure!(!(is_link && has_slash(path)), "it is a symbolic link: omit the slash to remove the link");
    Ok(())
}

pub(crate) fn run(target: &Target, args: &RemoveArgs) -> Result<ExitCode> {
    let local = Object::on_mount(&args.path)?;
    let shown = output::path(&args.path);
    check_operand(&args.path, local.as_ref()).with_context(|| format!("cannot remove {shown}"))?;
    OnLocalPath::Refuse.check(&args.path).with_context(|| format!("cannot remove {shown}"))?;
    if !args.yes {
        let place = if local.is_some() { "" } else { " in the cluster" };
        confirm("remove it", &format!("{shown}{place} will be removed with everything below it"))?;
    }
    let terminal = Terminal::new("removing");
    let removed = match local {
        Some(object) => mooseng_tree::remove_tree(&object.path, &terminal),
        None => {
            let (masters, path) = Cells::open(target)?.place(&args.path)?;
            // A trailing slash demands a directory, and this request fails for anything else.
            if has_slash(&args.path) {
                let request = pb::FindDirectoryRequest { path: path.clone().into() };
                admin::call_leader(&masters, &request).with_context(|| shown.clone())?;
            }
            Trees::new(masters).remove_tree(&path, &terminal)
        }
    };
    drop(terminal);
    if removed.as_ref().is_err_and(mooseng_tree::Error::needs_mount) {
        bail!(
            "cannot remove {shown}: use rm -r. This command needs format version 21 and a writable export. It does not work \
             above a mount point, in a shared directory, or until a restore of the masters is confirmed"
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
