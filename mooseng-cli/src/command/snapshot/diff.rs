//! `mooseng snapshot diff`.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use mooseng_tree::{Change, Snapshot};
use serde_json::json;

use crate::admin::{Cells, OnLocalPath, paths};
use crate::command::file::objects::choose;
use crate::command::mount::private::{Access, PrivateMount};
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct DiffArgs {
    /// A file or directory, on a mount or from the file system root
    path: PathBuf,
    /// A snapshot of it, or of a directory above it
    name: String,
    /// Another one [default: the present state]
    other: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn print(changes: Vec<(PathBuf, Change)>, as_json: bool) -> Result<()> {
    let mut rows = Vec::new();
    let here = Path::new(".");
    for (path, change) in changes {
        let (sign, word, to) = match change {
            Change::Removed => ('-', "removed", None),
            Change::Added => ('+', "added", None),
            Change::Renamed(to) => ('R', "renamed", Some(to)),
            _ => ('M', "modified", None),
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

pub(super) fn run(target: &Target, args: &DiffArgs) -> Result<()> {
    let other = args.other.as_deref();
    let Some(rooted) = paths::rooted(&args.path) else {
        let (_, snapshot) = super::path::open(&args.path, &args.name)?;
        return print(snapshot.changes(other)?, args.json);
    };
    OnLocalPath::Note.check(&args.path)?;
    // This fails if the path is in a cell whose leader has not reported recently, for which the mount could wait.
    Cells::open(target)?.silent_below(&args.path)?;
    let changes = PrivateMount::start(target, Access::ReadOnly)?.at(&rooted, |local| {
        super::path::refuse_links(&rooted, local)?;
        let local = choose(local, |path| path.symlink_metadata().is_ok())?;
        Ok(Snapshot::covering(&local, &args.name)?.changes(other)?)
    })?;
    print(changes, args.json)
}
