//! Refuses a pass whose source or destination is probably not the intended one.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use mooseng_admin::escape;
use mooseng_client::FileSystem;
use prost::Message;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};

use super::destination::if_found;
use super::exclude::Excluded;
use super::item::Level;
use super::job::Job;
use super::neighbours;
use super::state::{Table, as_bytes, as_path};
use crate::mount::mount_point;

/// What identifies the two directories from one pass to the next. Device numbers change with each mount.
#[derive(Clone, PartialEq, Message)]
struct Pairing {
    /// The type of the source's file system.
    #[prost(string, tag = "1")]
    file_system: String,
    /// Where that is mounted.
    #[prost(bytes = "vec", tag = "2")]
    mount_point: Vec<u8>,
    #[prost(uint64, tag = "3")]
    source_inode: u64,
    #[prost(uint64, tag = "4")]
    destination_inode: u64,
    /// When the source was created, if its file system tells. The roots of all file systems of a type have one inode number.
    #[prost(uint64, optional, tag = "5")]
    source_created_ns: Option<u64>,
    /// Whether the destination had content of unknown origin, which no pass may delete yet.
    #[prost(bool, tag = "6")]
    is_assumed: bool,
    /// The patterns that the last pass has excluded.
    #[prost(string, repeated, tag = "7")]
    excluded: Vec<String>,
}

/// Checks the directories against those of earlier passes, and records them. A dry run only warns.
pub(super) fn check(job: &Job<'_>) -> Result<()> {
    let Some(tree) = &job.destination.tree else { return Ok(()) };
    let source = job.source.metadata()?;
    let created = source.created().ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
    let mut present = Pairing {
        source_created_ns: created.map(|since| since.as_nanos() as u64),
        file_system: format!("{:x}", rustix::fs::statfs(&job.source)?.f_type),
        mount_point: as_bytes(&mount_point(&job.source).unwrap_or_default()).into(),
        source_inode: source.ino(),
        destination_inode: tree.metadata(".")?.inode.raw(),
        is_assumed: false,
        excluded: Vec::new(),
    };
    let earlier = job.state.get::<Pairing>(Table::Pairing, &[])?;
    // `doubt` is the reason to refuse the pass. If there is none, `present` is recorded for the next pass. An empty
    // destination has nothing to lose. One that earlier passes have filled needs a source on the same file system, and
    // with `--delete` the same directory. Any other has content of unknown origin, which must look like a copy of the
    // source.
    let mut doubt = match earlier {
        _ if job.options.force || tree.metadata(".")?.size == 0 => None,
        Some(earlier) if earlier.destination_inode == present.destination_inode => {
            // Another source directory may be copied, but only --force lets it cause deletions. The earlier pairing
            // therefore stays the recorded one.
            let observed = std::mem::replace(&mut present, earlier.clone());
            other_source(job, &earlier, &observed)
        }
        None if has_older_state(job, &present)? => None,
        _ => {
            present.is_assumed = true;
            foreign_content(job)?
        }
    };
    if doubt.is_none() && job.options.delete && present.is_assumed {
        // If nothing would be deleted, the source has all of the unknown content, which then counts as its copy.
        present.is_assumed = false;
        doubt = first_deletion(job, tree, Path::new(""))?.map(|path| {
            format!(
                "--delete would remove the copy of {}, but the destination had content before the first recorded pass: check that the source is mounted, review a --dry-run, and use --force",
                escape::path(&path)
            )
        });
    }
    // `dropped` holds the patterns that the last pass excluded and this one does not.
    let mut dropped = std::mem::replace(&mut present.excluded, job.options.exclude.clone());
    dropped.retain(|pattern| !present.excluded.contains(pattern));
    if doubt.is_none() && !dropped.is_empty() {
        doubt = first_exposed(job, tree, Path::new(""), &Excluded::parse(&dropped)?)?.map(|path| {
            format!(
                "the last pass left {} alone, and this one would overwrite or delete it: add --exclude '{}', or use --force",
                escape::path(&job.options.destination.join(path)),
                escape::printable(&dropped.join("' --exclude '"))
            )
        });
    }
    match (doubt, job.options.dry_run) {
        (Some(doubt), false) => bail!("{doubt}"),
        (Some(doubt), true) => job.observer.notice(&doubt),
        (None, false) => {
            neighbours::record(&job.state, &tree.metadata(".")?)?;
            job.state.put(Table::Pairing, &[], &present).and_then(|()| job.state.sync())?;
        }
        (None, true) => {}
    }
    Ok(())
}

/// Returns an object of the destination that only `dropped` patterns match, so that this pass would change it. It may
/// be a tree to which users have moved already.
fn first_exposed(
    job: &Job<'_>,
    copy: &FileSystem,
    directory: &Path,
    dropped: &Excluded,
) -> Result<Option<PathBuf>> {
    for entry in copy.read_dir(".")? {
        job.check()?;
        let entry = entry?;
        let below = directory.join(entry.file_name());
        let is_directory = entry.metadata()?.is_dir();
        let found = if job.excluded.has(&below, is_directory) {
            None
        } else if dropped.has(&below, is_directory) {
            Some(below)
        } else if is_directory {
            first_exposed(job, &copy.with_root(entry.file_name())?, &below, dropped)?
        } else {
            None
        };
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Returns a path that the source lacks, or at which it would replace a directory.
fn first_deletion(job: &Job<'_>, copy: &FileSystem, directory: &Path) -> Result<Option<PathBuf>> {
    for entry in copy.read_dir(".")? {
        let entry = entry?;
        let below = directory.join(entry.file_name());
        let is_directory = entry.metadata()?.is_dir();
        if job.excluded.has(&below, is_directory) {
            continue;
        }
        let path = job.source.join(&below);
        let found = match path.symlink_metadata() {
            // The pass reports this, and spares the copy.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => None,
            Ok(_) if !is_directory => None,
            Ok(stat) if stat.is_dir() => first_deletion(job, &copy.with_root(entry.file_name())?, &below)?,
            _ => Some(path),
        };
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Records a mount point in the source, and refuses it unless it binds a part of the same file system. With `--delete`
/// it also refuses a former one, whose copy has what was mounted there.
pub(super) fn check_directory(job: &Job<'_>, level: &Level, name: &OsStr, stat: &Metadata) -> Result<()> {
    let path = level.path.join(name);
    let is_foreign = stat.dev() != job.device;
    if name != "." && (is_foreign || is_mount_root(&level.source.entry(name))) {
        job.state.put(Table::MountPoints, &mount_key(&path), &())?;
    } else if job.options.delete && job.state.get::<()>(Table::MountPoints, &mount_key(&path))?.is_some() {
        release_mount_points(job, &path)?;
    }
    ensure!(!is_foreign, "another file system is mounted here: import it separately");
    Ok(())
}

/// Must precede a deletion in the copy of a tree. It fails if a pass has seen a mount point in that tree, because the
/// source may lack the files only while that is unmounted. With `--force`, it forgets those mount points instead.
pub(super) fn release_mount_points(job: &Job<'_>, tree: &Path) -> Result<()> {
    for row in job.state.scan::<()>(Table::MountPoints, &mount_key(tree)) {
        let (key, ()) = row?;
        ensure!(
            job.options.force,
            "a file system was mounted on {}: mount it again, or use --force to delete its copy",
            escape::path(&job.source.join(as_path(&key)).components().collect::<PathBuf>())
        );
        if !job.options.dry_run {
            job.state.remove(Table::MountPoints, &key)?;
        }
    }
    Ok(())
}

/// Returns the key of a path in `Table::MountPoints`. The final slash makes it a prefix of exactly the keys below it.
fn mount_key(path: &Path) -> Vec<u8> {
    [as_bytes(path), b"/"].concat()
}

fn is_mount_root(path: &Path) -> bool {
    rustix::fs::statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT, StatxFlags::empty())
        .is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Returns the reason to refuse the pass if its source is not that of the earlier passes.
fn other_source(job: &Job<'_>, earlier: &Pairing, present: &Pairing) -> Option<String> {
    let source = escape::path(&job.source);
    if (&earlier.file_system, &earlier.mount_point) != (&present.file_system, &present.mount_point) {
        let mount_point = escape::path(as_path(&earlier.mount_point));
        return Some(format!(
            "{source} is not on the file system of the earlier passes: check that {mount_point} is mounted, or use --force if the source has moved"
        ));
    }
    let directory = |pairing: &Pairing| (pairing.source_inode, pairing.source_created_ns);
    (job.options.delete && directory(earlier) != directory(present)).then(|| {
        format!("{source} is not the directory of the earlier passes: check what is mounted there, or use --force if it was replaced")
    })
}

/// Whether a release that recorded no pairing has copied the same directories. Either it has a record of the top
/// directory, or it was killed. The latter is weaker evidence, and does not suffice for `--delete`.
fn has_older_state(job: &Job<'_>, present: &Pairing) -> Result<bool> {
    let was_killed = !job.options.delete && job.state.get::<()>(Table::Running, &[])?.is_some();
    Ok(was_killed
        || job
            .state
            .record(present.source_inode)?
            .is_some_and(|record| record.inode == present.destination_inode))
}

/// Describes what shows that a populated destination is no copy of the source.
fn foreign_content(job: &Job<'_>) -> Result<Option<String>> {
    let tree = job.destination.tree()?;
    let mut sign = None;
    for entry in tree.read_dir(".")? {
        let entry = entry?;
        let name = entry.file_name().to_owned();
        if name == "lost+found" || job.excluded.has(name.as_ref(), entry.metadata()?.is_dir()) {
            continue;
        }
        if if_found(job.source.join(&name).symlink_metadata())?.is_none() {
            sign = Some(format!("has {}, which the source lacks", escape::path(name.as_ref())));
            break;
        }
        sign = sign.or_else(|| other_owner(job));
    }
    Ok(sign.map(|sign| {
        format!(
            "{} {sign}, and would become a copy of the source, with its owner and mode: name a new directory inside it, or check that the source is mounted and use --force",
            escape::path(&job.options.destination)
        )
    }))
}

/// Only root gives a copy the owner of its source.
fn other_owner(job: &Job<'_>) -> Option<String> {
    let source = job.source.metadata().ok()?;
    let copy = job.destination.find(".".as_ref())?;
    (source.uid() != copy.uid && rustix::process::geteuid().is_root())
        .then(|| "has files and another owner".into())
}
