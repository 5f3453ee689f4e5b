//! `mooseng trash restore`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use mooseng_protocol::pb;
use mooseng_types::{CellId, InodeId};
use parking_lot::Mutex;
use serde::Serialize;

use super::contents::{self, Contents, Deleted};
use crate::admin::{self, Cells};
use crate::command::file::objects;
use crate::{Target, output};

/// Files restored concurrently, so that they share the disk syncs on a majority of masters.
const CONCURRENCY: usize = 16;

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Restore entries at or below these paths, on a mount or from the file system root; of several files with the same
    /// path, the one deleted last
    #[arg(required_unless_present = "inode")]
    paths: Vec<PathBuf>,
    /// Restore the entry with this inode number, as shown by `mooseng trash list`
    #[arg(long, conflicts_with = "paths")]
    inode: Option<u64>,
    /// Restore into this directory on a mount instead of the original location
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
    let cells = Cells::open(target)?;
    let to = args
        .to
        .as_deref()
        .map(|to| cells.silent_below(to).and_then(|_| objects::inode_of(to)))
        .transpose()?;
    let Contents { all, paths, unanswered } = match args.inode {
        Some(inode) => contents::of(&cells, &[cells.selected.unwrap_or(cell_of(inode))])?,
        None => contents::at(&cells, &args.paths)?,
    };
    let wanted = match args.inode {
        Some(inode) => all.iter().filter(|it| it.inode == inode).collect(),
        None => newest(&all, &paths),
    };
    if wanted.is_empty() {
        unanswered.require_none()?;
        bail!("no matching entry is in the trash; see mooseng trash list");
    }
    let directories = all.iter().filter(|it| it.is_directory).map(|it| (it.inode, it)).collect();
    let mut restoring =
        Restorer { cells: &cells, directories, to, dry_run: args.dry_run, restored: BTreeMap::new() };
    let mut failed = 0;
    for (it, outcome) in wanted.iter().zip(restoring.restore_all(&wanted)) {
        let error = outcome.err().map(|error| format!("{error:#}"));
        failed += usize::from(error.is_some());
        if args.json {
            let path = &output::raw_name(&it.path);
            output::json_line(&Restored { schema: 1, inode: it.inode, path, dry_run: args.dry_run, error })?;
        } else if let Some(error) = error {
            output::note(&format!("{}: {error}", it.display_path()));
        }
    }
    if !args.json {
        let done = if args.dry_run { "would be restored" } else { "restored" };
        output::line(&format!("{} of {} deleted objects {done}", wanted.len() - failed, wanted.len()));
    }
    unanswered.require_none()?;
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn cell_of(inode: u64) -> CellId {
    InodeId::from_raw(inode).cell()
}

/// Returns the most recently deleted entry for each path at or below `paths`.
fn newest<'a>(all: &'a [Deleted], paths: &[Vec<u8>]) -> Vec<&'a Deleted> {
    let mut newest: BTreeMap<&[u8], &Deleted> = BTreeMap::new();
    for it in all.iter().filter(|it| paths.iter().any(|path| it.is_at_or_below(path))) {
        let last = newest.entry(&it.path).or_insert(it);
        if last.deleted < it.deleted {
            *last = it;
        }
    }
    // Path order puts a directory before its contents.
    newest.into_values().collect()
}

/// Restores objects, each after its directory.
struct Restorer<'a> {
    cells: &'a Cells,
    /// All directories in the trash.
    directories: BTreeMap<u64, &'a Deleted>,
    to: Option<u64>,
    dry_run: bool,
    /// Maps each restored directory to the inode that now has its name.
    restored: BTreeMap<u64, u64>,
}

impl Restorer<'_> {
    /// Restores the directories in order, then the files. Returns the result for each.
    fn restore_all(&mut self, wanted: &[&Deleted]) -> Vec<anyhow::Result<()>> {
        // Find each file's target directory; directories are restored in this loop.
        let progress = Mutex::new((output::Progress::new("restoring", "objects"), 0));
        let count_one = || {
            let (progress, done) = &mut *progress.lock();
            *done += 1;
            progress.update(*done, Some(wanted.len() as u64));
        };
        let mut targets: Vec<(&Deleted, anyhow::Result<Option<u64>>)> = Vec::with_capacity(wanted.len());
        for it in wanted {
            let place =
                if it.is_directory { self.directory(it).map(|_| None) } else { self.parent(it).map(Some) };
            if !matches!(place, Ok(Some(_))) {
                count_one();
            }
            targets.push((it, place));
        }
        let this = &*self;
        thread::scope(|scope| {
            for some in targets.chunks_mut(wanted.len().div_ceil(CONCURRENCY).max(1)) {
                scope.spawn(|| {
                    some.iter_mut().for_each(|(it, place)| {
                        if let Ok(Some(parent)) = *place {
                            *place = this.restore(it, parent).map(Some);
                            count_one();
                        }
                    })
                });
            }
        });
        targets.into_iter().map(|(_, place)| place.map(drop)).collect()
    }

    /// Restores a directory after its ancestors. Returns the inode that now has its name.
    fn directory(&mut self, it: &Deleted) -> anyhow::Result<u64> {
        if let Some(inode) = self.restored.get(&it.inode) {
            return Ok(*inode);
        }
        let parent = self.parent(it)?;
        let inode = self.restore(it, parent)?;
        self.restored.insert(it.inode, inode);
        Ok(inode)
    }

    /// Returns an object's target directory, restoring that first if needed.
    fn parent(&mut self, it: &Deleted) -> anyhow::Result<u64> {
        let above = self.directories.get(&it.parent).copied().filter(|_| it.is_parent_deleted);
        match (above, self.to) {
            // The contents of a directory restored elsewhere follow it.
            (Some(above), to) if to.is_none() || self.restored.contains_key(&above.inode) => {
                self.directory(above)
            }
            (_, Some(to)) => Ok(to),
            _ if it.is_parent_deleted => bail!("its directory was purged; choose another one with --to"),
            _ => Ok(it.parent),
        }
    }

    /// Restores an object into `parent`. Returns the inode that now has its name.
    fn restore(&self, it: &Deleted, parent: u64) -> anyhow::Result<u64> {
        ensure!(
            !contents::is_mirror(self.cells, cell_of(it.inode)),
            "this entry is in a mirror: restore it by its path, without --cell and --inode, or promote the mirror"
        );
        ensure!(
            cell_of(parent) == cell_of(it.inode),
            "it can only be restored within {}: choose a directory there with --to",
            self.cells.owner(it.inode).cell_name()
        );
        if self.dry_run {
            return Ok(it.inode);
        }
        let request = pb::RestoreTrashRequest { inode: it.inode, parent, name: it.name().to_vec().into() };
        let reply = admin::call_leader(&self.cells.owner(it.inode), &request);
        Ok(reply.context("it remains in the trash (use --to DIR to restore it elsewhere)")?.inode)
    }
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
            newest(&all, &[path.as_bytes().to_vec()]).into_iter().map(|it| it.inode).collect()
        };
        assert_eq!(found("/a"), [7, 8, 9]);
        assert_eq!(found("/a/b/file"), [9]);
        assert_eq!(found("/"), [7, 8, 9, 6]);
    }
}
