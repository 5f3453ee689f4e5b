//! `mooseng snapshot diff` and `restore`, which work through a mount.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_types::{FileName, snapshot};
use serde_json::json;

use crate::command::confirm::confirm;
use crate::command::file::objects::Object;
use crate::tree::changes::{Change, Changes, is_in_snapshot};
use crate::tree::directory::Directory;
use crate::{Target, output, tree};

#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    /// A directory on a mount
    path: PathBuf,
    /// One of its snapshots
    name: String,
    /// Another one [default: the present state]
    other: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// A directory on a mount; stop the programs that use it first
    path: PathBuf,
    /// One of its snapshots
    name: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Only show the changes that would be undone
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

fn open(live: &Directory, name: &str) -> Result<Directory> {
    let context = || format!("cannot open snapshot {}", output::name(name));
    FileName::parse(name.as_bytes()).with_context(context)?;
    let found = live
        .enter(snapshot::DIRECTORY.as_ref())
        .and_then(|all| all.enter(name.as_ref()))
        .with_context(context)?;
    ensure!(
        is_in_snapshot(found.stat(".".as_ref())?.ino()),
        "{} is an ordinary directory",
        output::path(&found.shown)
    );
    Ok(found)
}

fn print(old: &Directory, new: &Directory, as_json: bool) -> Result<()> {
    let (mut rows, here) = (Vec::new(), Path::new("."));
    for (path, change) in Changes::fetch(old, new)?.list(old, new)? {
        let (sign, word, to) = match change {
            Change::Removed => ('-', "removed", None),
            Change::Added => ('+', "added", None),
            Change::Modified => ('M', "modified", None),
            Change::Renamed(to) => ('R', "renamed", Some(to)),
        };
        let path = if path.as_os_str().is_empty() { here } else { &path };
        if as_json {
            rows.push(json!({ "change": word, "path": output::json_path(path), "to": to.as_deref().map(output::json_path) }));
        } else {
            output::line(&format!(
                "{sign} {}{}",
                output::path(path),
                to.map(|to| format!(" -> {}", output::path(&to))).unwrap_or_default()
            ));
        }
    }
    if as_json { output::json(&json!({ "changes": rows })) } else { Ok(()) }
}

pub(super) fn diff(args: &DiffArgs) -> Result<()> {
    let live = Directory::open(&Object::at(&args.path)?.path)?;
    let other = args.other.as_ref().map(|name| open(&live, name)).transpose()?;
    print(&open(&live, &args.name)?, other.as_ref().unwrap_or(&live), args.json)
}

pub(super) fn restore(target: &Target, args: &RestoreArgs) -> Result<()> {
    let path = Object::at(&args.path)?.path.canonicalize()?;
    let live = Directory::open(&path)?;
    let wanted = open(&live, &args.name)?;
    if args.dry_run {
        return print(&wanted, &live, args.json);
    }
    if !args.yes {
        confirm(
            "restore it",
            &format!(
                "all changes of {} since {} will be undone",
                output::path(&path),
                output::name(&args.name)
            ),
        )?;
    }
    let keep = |prefix: &str| {
        let mut name = snapshot::dated_name(prefix, SystemClock::default().wall());
        while open(&live, &name).is_ok() {
            name.push('+');
        }
        super::create::take(target, &path, &name, false).map(|()| name)
    };
    let safety = keep("before-restore-")?;
    let restored = tree::renames::undo(&wanted, &open(&live, &safety)?, &live).and_then(|has_moved| {
        let kept = if has_moved { keep("during-restore-")? } else { safety.clone() };
        tree::restore::restore(wanted, open(&live, &kept)?, live.enter(".".as_ref())?)
    });
    let objects = restored.with_context(|| {
        format!("the restore is incomplete, and can be repeated; snapshot {safety} has the previous state")
    })?;
    if args.json {
        return output::json(&json!({ "restored": objects, "safety_snapshot": safety }));
    }
    output::line(&format!(
        "restored {objects} files and directories; snapshot {safety} has the previous state"
    ));
    Ok(())
}
