//! `mooseng trash restore`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::bail;
use clap::Args;
use serde::Serialize;

use super::contents::{self, Contents, Deleted};
use super::restorer::{Restorer, cell_of};
use crate::command::file::access::Access;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Restore entries at or below these paths, on a mount or from the file system root; of several files with the same
    /// path, the one deleted last
    #[arg(required_unless_present = "inode")]
    paths: Vec<PathBuf>,
    /// Restore the entry with this inode number, as shown by `mooseng trash list`
    #[arg(long, conflicts_with = "paths")]
    inode: Option<u64>,
    /// Restore into this directory, on a mount or from the file system root, instead of the original location
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
    /// Show what would be restored, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Print JSON, one object per line
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Restored<'a> {
    schema: u32,
    inode: u64,
    path: &'a str,
    dry_run: bool,
    error: Option<String>,
}

pub(super) fn run(target: &Target, args: &RestoreArgs) -> anyhow::Result<ExitCode> {
    let access = Access::new(target);
    let cells = access.cells()?;
    let to = args.to.as_deref().map(|to| access.object(to).map(|object| object.stat.ino())).transpose()?;
    let Contents { all, paths, unanswered } = match args.inode {
        Some(inode) => contents::around(cells, cells.selected.unwrap_or(cell_of(inode)), inode)?,
        None => contents::at(cells, &args.paths)?,
    };
    let wanted = match args.inode {
        Some(inode) => all.iter().filter(|object| object.inode == inode).collect(),
        None => newest(&all, &paths),
    };
    if wanted.is_empty() {
        unanswered.require_none()?;
        bail!("no matching entry is in the trash; see mooseng trash list");
    }
    let directories =
        all.iter().filter(|object| object.is_directory).map(|object| (object.inode, object)).collect();
    let restorer = Restorer::new(cells, directories, to, args.dry_run);
    let mut failed = 0;
    for (object, outcome) in wanted.iter().zip(restorer.restore_all(&wanted)) {
        let error = outcome.err();
        failed += usize::from(error.is_some());
        if args.json {
            let path = &output::raw_name(&object.path);
            output::json_line(&Restored {
                schema: 1,
                inode: object.inode,
                path,
                dry_run: args.dry_run,
                error,
            })?;
        } else if let Some(error) = error {
            output::note(&format!("{}: {error}", object.display_path()));
        }
    }
    if !args.json {
        let done = if args.dry_run { "would be restored" } else { "restored" };
        output::line(&format!("{} of {} deleted objects {done}", wanted.len() - failed, wanted.len()));
    }
    unanswered.require_none()?;
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the most recently deleted entry for each path at or below `paths`.
fn newest<'a>(all: &'a [Deleted], paths: &[Vec<u8>]) -> Vec<&'a Deleted> {
    let mut newest: BTreeMap<&[u8], &Deleted> = BTreeMap::new();
    for object in all.iter().filter(|object| paths.iter().any(|path| object.is_at_or_below(path))) {
        let last = newest.entry(&object.path).or_insert(object);
        if last.deleted < object.deleted {
            *last = object;
        }
    }
    // Path order puts a directory before its contents.
    newest.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::super::contents::tests::deleted;
    use super::*;

    #[test]
    fn newest_entry_per_path_is_restored_parents_first() {
        let all = [
            deleted(9, "/a/b/file", (8, true)),
            deleted(8, "/a/b/", (7, true)),
            deleted(5, "/a/b/file", (4, true)),
            deleted(7, "/a/", (1, false)),
            deleted(6, "/ab", (1, false)),
        ];
        let found = |path: &str| -> Vec<u64> {
            newest(&all, &[path.as_bytes().to_vec()]).into_iter().map(|object| object.inode).collect()
        };
        assert_eq!(found("/a"), [7, 8, 9]);
        assert_eq!(found("/a/b/file"), [9]);
        assert_eq!(found("/"), [7, 8, 9, 6]);
    }
}
