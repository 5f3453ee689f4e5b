//! `mooseng snapshot list` and `remove`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;
use mooseng_protocol::pb;
use mooseng_types::{CellId, TimeNs};
use serde::Serialize;
use serde_json::json;

use crate::admin::{self, Cells, Masters};
use crate::exit::Exit;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Show only the snapshots of this directory, on a mount or from the file system root
    path: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// A directory, on a mount or from the file system root
    path: PathBuf,
    /// The snapshots
    #[arg(required = true)]
    names: Vec<String>,
    /// Only check the request
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct Row {
    path: String,
    cell: u16,
    name: String,
    origin: String,
    created_ns: i64,
    files: u64,
    length_bytes: u64,
    held_bytes: u64,
}

/// Returns the present paths of directories, from the file system root. One that is gone keeps its old path.
pub(super) fn paths<'a>(
    masters: &Masters,
    roots: impl Iterator<Item = &'a pb::SnapshotRoot> + Clone,
) -> Result<BTreeMap<u64, String>> {
    let mut found: BTreeMap<_, _> =
        roots.clone().filter(|root| !root.has_moved).map(|root| (root.inode, root.path.to_vec())).collect();
    let moved: BTreeSet<u64> =
        roots.clone().map(|root| root.inode).filter(|inode| !found.contains_key(inode)).collect();
    for inodes in Vec::from_iter(moved).chunks(200) {
        found.extend(admin::moved_directories(masters, inodes.to_vec())?);
    }
    Ok(roots
        .map(|root| {
            (
                root.inode,
                output::raw_name(&masters.full_path(found.get(&root.inode).map_or(&root.path, |path| path))),
            )
        })
        .collect())
}

/// Returns the snapshots of the directory with this inode, or with 0 all snapshots of the cell.
fn fetch(masters: &Masters, directory: u64) -> Result<Vec<pb::SnapshotStatus>> {
    let mut all: Vec<pb::SnapshotStatus> = Vec::new();
    loop {
        let page = admin::call_leader(
            masters,
            &pb::ListSnapshotsRequest { after: all.last().map_or(0, |snapshot| snapshot.number), directory },
        )?;
        if page.snapshots.is_empty() {
            return Ok(all);
        }
        all.extend(page.snapshots);
    }
}

/// Returns the snapshots of a directory. In a former primary, a replication round may have removed the directory
/// itself. So the result includes the snapshots that were taken at this path, of a directory that is gone.
fn of_directory(cells: &Cells, typed: &Path) -> Result<(Masters, Vec<pb::SnapshotStatus>)> {
    let (masters, path) = cells.place(typed)?;
    let found = admin::call_leader(&masters, &pb::FindDirectoryRequest { path: path.clone().into() });
    let mut snapshots = match &found {
        Ok(found) => fetch(&masters, found.inode)?,
        Err(_) => Vec::new(),
    };
    let lacks_leader = found.as_ref().is_err_and(|error| Exit::of(error) == Exit::NoLeader);
    if masters.cell() != CellId::ROOT && !lacks_leader {
        let mut moved = fetch(&masters, 0)?;
        moved.retain(|snapshot| {
            snapshot.root.as_ref().is_some_and(|root| root.has_moved && root.path == path)
        });
        // A directory that is gone keeps its old path here. One that was only renamed gets another, and is left out.
        let present_paths = paths(&masters, moved.iter().flat_map(|snapshot| &snapshot.root))?;
        let shown = output::raw_name(&masters.full_path(&path));
        snapshots.extend(moved.into_iter().filter(|snapshot| {
            snapshot.root.as_ref().is_some_and(|root| present_paths[&root.inode] == shown)
        }));
    }
    // A failed lookup is an error only if no snapshot of a former directory was found either.
    if snapshots.is_empty() {
        found.with_context(|| output::path(typed))?;
    }
    Ok((masters, snapshots))
}

impl Row {
    pub(crate) fn new(masters: &Masters, status: &pb::SnapshotStatus, path: String) -> Self {
        Self {
            path,
            cell: masters.cell().raw(),
            name: output::raw_name(&status.name),
            origin: status.origin().as_str_name().trim_start_matches("SNAPSHOT_ORIGIN_").to_lowercase(),
            created_ns: status.created_ns,
            files: status.files,
            length_bytes: status.length_bytes,
            held_bytes: status.held_bytes,
        }
    }
}

fn rows(masters: &Masters, snapshots: &[pb::SnapshotStatus]) -> Result<Vec<Row>> {
    let paths = paths(masters, snapshots.iter().flat_map(|snapshot| &snapshot.root))?;
    let row = |snapshot: &pb::SnapshotStatus| {
        Row::new(
            masters,
            snapshot,
            snapshot.root.as_ref().map(|root| paths[&root.inode].clone()).unwrap_or_default(),
        )
    };
    Ok(snapshots.iter().map(row).collect())
}

pub(super) fn run(target: &Target, args: &ListArgs) -> Result<()> {
    let cells = Cells::open(target)?;
    let mut all = Vec::new();
    let mut unanswered = None;
    if let Some(path) = &args.path {
        let (masters, snapshots) = of_directory(&cells, path)?;
        all = rows(&masters, &snapshots)?;
    } else {
        unanswered = Some(cells.each(|masters| {
            all.extend(rows(masters, &fetch(masters, 0)?)?);
            Ok(())
        })?);
    }
    if args.json {
        output::json(&json!({ "snapshots": all }))?;
    } else {
        let cells = |row: Row| {
            let [length, held] = [row.length_bytes, row.held_bytes].map(output::bytes);
            vec![
                row.path,
                row.cell.to_string(),
                row.name,
                row.origin,
                output::time(TimeNs::from_raw(row.created_ns)),
                row.files.to_string(),
                length,
                held,
            ]
        };
        output::table(
            &["PATH", "CELL", "NAME", "ORIGIN", "CREATED", "FILES", "LENGTH", "HELD"],
            &all.into_iter().map(cells).collect::<Vec<_>>(),
        );
    }
    unanswered.map_or(Ok(()), admin::Unanswered::require_none)
}

pub(super) fn remove(target: &Target, args: &RemoveArgs) -> Result<()> {
    admin::OnLocalPath::Note.check(&args.path)?;
    let (masters, snapshots) = of_directory(&Cells::open(target)?, &args.path)?;
    let number = |name: &String| {
        let named = |name: &[u8]| snapshots.iter().find(|snapshot| snapshot.name == name);
        let found = named(name.as_bytes()).or_else(|| named(&output::unescape(name.as_bytes())));
        found.map(|snapshot| snapshot.number).with_context(|| {
            format!(
                "{} has no snapshot {}: see `mooseng snapshot list`, and select a former primary with --cell",
                output::path(&args.path),
                output::name(name)
            )
        })
    };
    let numbers = args.names.iter().map(number).collect::<Result<BTreeSet<_>>>()?;
    if !args.dry_run {
        for &number in &numbers {
            admin::call_leader(&masters, &pb::RemoveSnapshotRequest { number })?;
        }
    }
    if args.json {
        return output::json(&json!({ "removed": args.names, "dry_run": args.dry_run }));
    }
    let done = if args.dry_run { "would remove" } else { "removed" };
    for name in &args.names {
        output::line(&format!("{done} {}", output::name(name)));
    }
    Ok(())
}
