//! The snapshots of MooseFS: clones with a mark, which merge into existing directories, and their removal.
//!
//! The *mark* is an extended attribute by which `mfsrmsnapshot` recognises what `mfsmakesnapshot` has made. It lapses
//! when the object's modification time changes.

use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Result;
use mooseng_protocol::schema;
use mooseng_types::InodeId;
use rustix::fs::RenameFlags;
use rustix::io::Errno;

use crate::clone::{by_job, with_frozen};
use crate::copy::Copier;
use crate::directory::{Directory, Entry, Stage, remove_entry, split};
use crate::error::{Error, NeedsMount, is_denied};
use crate::observer::Observer;
use crate::original::Fidelity;
pub use crate::original::Style;
use crate::{dated, mark};

/// Clones `source` to the canonical path `to`. Unless it `overwrites`, an existing file is an error.
pub fn make(
    source: &Path,
    to: &Path,
    style: Style,
    overwrites: bool,
    observer: &dyn Observer,
) -> Result<(), Error> {
    clone(source, to, style, overwrites, observer).map_err(Error)
}

/// What to remove if only a part of a tree is marked and removable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Partly {
    /// Nothing.
    Nothing,
    /// That part.
    MarkedPart,
}

/// Removes the marked objects of a tree, and returns whether that was all.
pub fn remove(path: &Path, partly: Partly, observer: &dyn Observer) -> Result<bool, Error> {
    let remove = || {
        // Usually the whole tree is marked, and is removed without a walk by this process.
        if remove_marked(path, Partly::Nothing, observer)? {
            return Ok(true);
        }
        let (parent, name) = split(path)?;
        // If no mark could be renewed, a second attempt at the whole tree would fail like the first.
        let renewed = dated::renew_marks((&parent, name), observer)?;
        if renewed == 0 && partly == Partly::Nothing {
            return Ok(false);
        }
        remove_marked(path, partly, observer)
    };
    remove().map_err(Error)
}

/// Has a job of the masters remove the marked objects, or else does so through the mount. Returns whether that was all.
fn remove_marked(path: &Path, partly: Partly, observer: &dyn Observer) -> Result<bool> {
    let scope =
        if partly == Partly::Nothing { schema::RemoveScope::Marked } else { schema::RemoveScope::MarkedPart };
    // With `Partly::Nothing`, a first sweep checks that the whole tree can be removed.
    let by_calls = || {
        Ok((partly == Partly::MarkedPart || sweep_tree(path, Sweep::Check)?)
            && sweep_tree(path, Sweep::Remove)?)
    };
    match crate::remove::run(path, scope, observer) {
        Err(error) if error.is::<NeedsMount>() => by_calls(),
        Err(error) if is_denied(&error) => Ok(false),
        status => status.map(|status| status.left == 0),
    }
}

fn require(is_met: bool, errno: Errno) -> Result<()> {
    if is_met { Ok(()) } else { Err(io::Error::from(errno).into()) }
}

fn clone(source: &Path, to: &Path, style: Style, overwrites: bool, observer: &dyn Observer) -> Result<()> {
    let original = source.symlink_metadata()?;
    let is_onto_itself = to.symlink_metadata().is_ok_and(|stat| stat.ino() == original.ino());
    require(!is_onto_itself, Errno::INVAL)?;
    let is_into_itself = original.is_dir() && to.starts_with(source.canonicalize()?);
    require(!is_into_itself, Errno::INVAL)?;
    let existing = if overwrites { schema::CloneExisting::Overwrite } else { schema::CloneExisting::Merge };
    let Style { splits_links, marks, umask } = style;
    let options =
        schema::CloneTask { existing: existing.into(), splits_links, marks, umask, ..Default::default() };
    // A job of the masters needs the destination to be an entry of a directory on the source's mount and in its cell.
    // The root of a mount or of a cell is not.
    let is_beside = |parent: &Directory| {
        let place = |stat: Metadata| (stat.dev(), InodeId::from_raw(stat.ino()).cell());
        parent.stat(".".as_ref()).ok().map(place) == Some(place(original.clone()))
    };
    if let Some((parent, name)) = split(to).ok().filter(|(parent, _)| is_beside(parent)) {
        match by_job(source, (&parent, name), options, observer) {
            Err(error) if error.is::<NeedsMount>() => {}
            result => return result.map(drop),
        }
    }
    // Without a job, this process makes the copy through the mount.
    let has_directory = to.symlink_metadata().is_ok_and(|stat| stat.is_dir());
    let (parent, name) = if has_directory { (Directory::open(to)?, ".".as_ref()) } else { split(to)? };
    with_frozen(source, &parent, observer, |from, old_name| {
        let from = (from, old_name);
        let to = (&parent, name);
        check_merge(from, to, overwrites)?;
        keeping_mark(&parent, has_directory, || {
            let links = Stage::new(&parent, observer)?;
            let flags = if overwrites { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
            merge(&Copier::new(&links, style, Fidelity::AsPermitted)?, from, (&links, name), flags)
        })
    })
}

/// Fails if an existing object is in the way, before anything has changed.
fn check_merge(from: Entry<'_>, to: Entry<'_>, overwrites: bool) -> Result<()> {
    let (from_parent, from_name) = from;
    let (to_parent, to_name) = to;
    let Ok(present) = to_parent.stat(to_name) else { return Ok(()) };
    require(from_parent.stat(from_name)?.file_type() == present.file_type(), Errno::PERM)?;
    if !present.is_dir() {
        return require(overwrites, Errno::EXIST);
    }
    let from = from_parent.enter(from_name)?;
    let to = to_parent.enter(to_name)?;
    from.list()?.keys().try_for_each(|name| check_merge((&from, name), (&to, name), overwrites))
}

fn merge(
    copier: &Copier<'_>,
    from: Entry<'_>,
    (stage, name): (&Stage<'_>, &OsStr),
    flags: RenameFlags,
) -> Result<()> {
    if !stage.parent.stat(name).is_ok_and(|stat| stat.is_dir()) {
        return copier.place(from, stage, name, flags);
    }
    let (from_parent, from_name) = from;
    let from = from_parent.enter(from_name)?;
    let to = stage.parent.enter(name)?;
    keeping_mark(&to, true, || {
        let stage = Stage::new(&to, copier.observer)?;
        from.list()?.keys().try_for_each(|name| merge(copier, (&from, name), (&stage, name), flags))
    })
}

/// Runs a change of a directory's entries. A mark lapses when the modification time changes, so if `applies` and the
/// directory is marked, that time is restored.
fn keeping_mark(directory: &Directory, applies: bool, change: impl FnOnce() -> Result<()>) -> Result<()> {
    let path = directory.entry(".");
    let before = directory.stat(".".as_ref())?;
    let is_marked = applies && mark::is_set(&path, &before);
    let changed = change();
    if is_marked {
        fs::File::open(path)?.set_modified(before.modified()?)?;
    }
    changed
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Sweep {
    Check,
    Remove,
}

fn sweep_tree(path: &Path, action: Sweep) -> Result<bool> {
    let (parent, name) = split(path)?;
    sweep((&parent, name), &parent.stat(name)?, false, action)
}

/// Returns whether a whole tree is marked and removable. With `Sweep::Remove`, also removes the marked part. Symbolic
/// links and special files cannot have a mark, and count as marked in a directory that is.
fn sweep((parent, name): Entry<'_>, stat: &Metadata, is_in_marked: bool, action: Sweep) -> Result<bool> {
    let removes = action == Sweep::Remove;
    let path = parent.entry(name);
    let is_marked = if stat.is_file() || stat.is_dir() { mark::is_set(&path, stat) } else { is_in_marked };
    let mut is_whole = is_marked;
    if stat.is_dir() && (is_marked || removes) {
        let directory = parent.enter(name)?;
        let entries = directory.list()?;
        is_whole &= entries.is_empty()
            || rustix::fs::access(directory.entry("."), rustix::fs::Access::WRITE_OK).is_ok();
        keeping_mark(&directory, removes && is_whole, || {
            for (name, stat) in &entries {
                is_whole &= sweep((&directory, name), stat, is_marked, action)?;
            }
            Ok(())
        })?;
    }
    if !is_whole || !removes {
        return Ok(is_whole);
    }
    match remove_entry(&path, stat) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(false),
        removed => Ok(removed.map(|()| true)?),
    }
}
