//! `mooseng snapshot restore`.
//!
//! The masters can restore a whole directory by themselves. Any other restore is made with system calls on a mount,
//! which is a temporary one for a path from the file system root. Each restore first takes a *safety* snapshot of the
//! present state.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use mooseng_env::{Clock as _, SystemClock};
use mooseng_tree::{Plan, Snapshot, Trees};
use mooseng_types::snapshot;
use rustix::fs::StatVfsMountFlags;
use rustix::io::Errno;
use serde_json::json;

use super::{diff, path};
use crate::admin::{Cells, Masters, OnLocalPath, paths};
use crate::command::confirm::confirm;
use crate::command::mount::private::{Access, PrivateMount};
use crate::interrupt::Terminal;
use crate::{Target, output};

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// A file or directory, on a mount or from the file system root; stop the programs that use it first
    path: PathBuf,
    /// A snapshot of it, or of a directory above it
    name: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Only check the request, and on a mount show the changes that would be undone
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The path to restore, on a mount.
struct Mounted<'a> {
    local: &'a Path,
    /// The same path for messages and for the masters. It differs for a temporary mount.
    shown: &'a Path,
    snapshot: Snapshot,
}

pub(super) fn run(target: &Target, args: &RestoreArgs) -> Result<()> {
    let Some(rooted) = paths::rooted(&args.path) else {
        let (local, snapshot) = path::open(&args.path, &args.name)?;
        return restore_mounted(target, args, Mounted { local: &local, shown: &local, snapshot });
    };
    OnLocalPath::Refuse.check(&args.path)?;
    let cells = Cells::open(target)?;
    let (masters, in_cell) = cells.place(&args.path)?;
    let trees = Trees::new(masters);
    if trees.has_snapshot(&in_cell, &args.name)? {
        return restore_unmounted(args, &trees, &in_cell);
    }
    // This fails if the path is in a cell whose leader has not reported recently, for which a mount could wait.
    cells.silent_below(&args.path)?;
    // The path has no such snapshot of its own, so it must be looked up in the snapshot of a directory above it. Only a
    // mount can do that: the masters find a directory in a snapshot by its inode, not by its path.
    let mount = match PrivateMount::start(target, Access::ReadWrite) {
        Ok(mount) => mount,
        // A machine without FUSE can still return a directory to its own earlier state.
        Err(_) if trees.check_restore(&in_cell, &args.name).is_ok() => {
            output::note("no temporary mount is possible: restoring the directory that is now at this path");
            return restore_unmounted(args, &trees, &in_cell);
        }
        Err(error) => return Err(error),
    };
    mount.at(&rooted, |local| {
        path::refuse_links(&rooted, local)?;
        let snapshot = Snapshot::covering(local, &args.name)?;
        // Scripts written for 0.3.0 rely on such a path to restore a renamed directory in its new place.
        if is_renamed(snapshot.plan()?, &trees, &in_cell, &args.name) {
            return restore_unmounted(args, &trees, &in_cell);
        }
        restore_mounted(target, args, Mounted { local, shown: &args.path, snapshot })
    })
}

/// Has the masters return a directory to its own state in the snapshot.
fn restore_unmounted(args: &RestoreArgs, trees: &Trees, directory: &[u8]) -> Result<()> {
    if args.dry_run {
        trees.check_restore(directory, &args.name)?;
        output::note("the restore would be accepted; give a path on a mount to see the changes");
        return if args.json { output::json(&json!({ "changes": null })) } else { Ok(()) };
    }
    ask(args, &args.path, Plan::SameDirectory)?;
    let restored = trees.restore(directory, &args.name, &Terminal::new("restoring"))?;
    report(args, Plan::SameDirectory, restored.objects, &restored.safety)
}

fn restore_mounted(target: &Target, args: &RestoreArgs, mounted: Mounted<'_>) -> Result<()> {
    let plan = mounted.snapshot.plan()?;
    // The snapshot belongs to the directory this many levels above the path.
    let depth = mounted.snapshot.below().iter().count();
    if depth > 0 {
        let directory = output::path(above(mounted.shown, depth));
        output::note(&format!("using snapshot {} of {directory}", output::name(&args.name)));
    }
    if args.dry_run {
        return diff::print(mounted.snapshot.changes(None)?, args.json);
    }
    if rustix::fs::statvfs(above(mounted.local, depth))?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Err(io::Error::from(Errno::ROFS)).with_context(|| output::path(mounted.shown));
    }
    ask(args, mounted.shown, plan)?;

    let (masters, in_cell) = Cells::open(target)?.place(mounted.shown)?;
    let trees = Trees::new(masters.clone());
    let terminal = Terminal::new("restoring");
    if plan == Plan::SameDirectory {
        match trees.restore(&in_cell, &args.name, &terminal) {
            // The masters cannot do this restore, so it falls back to the system calls below.
            Err(error) if error.needs_mount() => {}
            result => {
                drop(terminal);
                let restored = result?;
                return report(args, plan, restored.objects, &restored.safety);
            }
        }
    }
    // The user of a renamed directory wants its old files, and not its removal.
    ensure!(
        !is_renamed(plan, &trees, &in_cell, &args.name),
        "the snapshot has {} under another path: move it back first, or restore a directory above it",
        output::path(mounted.shown)
    );
    let directory = above(Path::new(OsStr::from_bytes(&in_cell)), depth);
    let (objects, safety) = restore_by_calls(&masters, directory, mounted, &terminal)?;
    drop(terminal);
    report(args, plan, objects, &safety)
}

/// Whether the snapshot lacks this path, but the masters find the directory's inode elsewhere in it.
fn is_renamed(plan: Plan, trees: &Trees, directory: &[u8], snapshot: &str) -> bool {
    plan == Plan::Remove && trees.check_restore(directory, snapshot).is_ok()
}

/// Returns the directory that is this many levels above a path.
fn above(path: &Path, levels: usize) -> &Path {
    match path.ancestors().nth(levels) {
        // The prefix `:/` marks a path from the file system root, and `ancestors` drops its slash.
        Some(directory) if directory == Path::new(":") => Path::new(":/"),
        directory => directory.unwrap_or(path),
    }
}

/// Makes the calls of a restore on the mount. `directory` has the snapshot, and starts at the root of its cell. Returns the
/// number of objects, and the snapshot with the previous state.
fn restore_by_calls(
    masters: &Masters,
    directory: &Path,
    mounted: Mounted<'_>,
    terminal: &Terminal,
) -> Result<(u64, String)> {
    let Mounted { local, snapshot: wanted, .. } = mounted;
    let keep = |prefix: &str| take_snapshot(masters, directory, local, prefix);
    let safety = keep("before-restore-")?;
    let objects = wanted.restore(&safety, || keep("during-restore-"), terminal).with_context(|| {
        format!("the restore is incomplete, and can be repeated; snapshot {safety} has the previous state")
    })?;
    Ok((objects, safety))
}

/// Takes a snapshot of `directory` under a dated name that no other snapshot of the path `local` has.
fn take_snapshot(masters: &Masters, directory: &Path, local: &Path, prefix: &str) -> Result<String> {
    let directory = directory.as_os_str().as_bytes();
    let mut name = snapshot::dated_name(prefix, SystemClock::default().wall());
    loop {
        let is_free = Snapshot::covering(local, &name).is_err();
        if is_free {
            let Err(error) = masters.create_snapshot(directory, &name, output::note) else { return Ok(name) };
            // The restore of another path may have taken the name just now.
            if !Trees::new(masters.clone()).has_snapshot(directory, &name)? {
                return Err(error.into());
            }
        }
        name.push('+');
    }
}

fn ask(args: &RestoreArgs, path: &Path, plan: Plan) -> Result<()> {
    if args.yes {
        return Ok(());
    }
    let path = output::path(path);
    let name = output::name(&args.name);
    if plan == Plan::Remove {
        confirm("remove it", &format!("{path} did not exist in {name}, and will be removed"))
    } else {
        confirm("restore it", &format!("all changes of {path} since {name} will be undone"))
    }
}

fn report(args: &RestoreArgs, plan: Plan, objects: u64, safety: &str) -> Result<()> {
    if plan == Plan::Copy && objects > 0 {
        output::note("a copy has no flags of chattr, and a removed directory returns without its quota");
    }
    if args.json {
        let is_removed = plan == Plan::Remove;
        return output::json(
            &json!({ "restored": objects, "removed": is_removed, "safety_snapshot": safety }),
        );
    }
    let done = if plan == Plan::Remove {
        format!("removed {}, which did not exist in the snapshot", output::path(&args.path))
    } else {
        format!("restored {objects} files and directories")
    };
    output::line(&format!("{done}; snapshot {safety} has the previous state"));
    Ok(())
}
