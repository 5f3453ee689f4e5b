//! Moves renamed directories back before a restore. A copy would lack their quotas, exports and snapshots.

use std::ffi::OsStr;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use mooseng_admin::escape;
use rustix::fs::{CWD, RenameFlags};

use crate::changes::{self, Change};
use crate::directory::{Directory, Entry, temporary_name};
use crate::object::Object;
use crate::observer::Observer;
use crate::restore::enter_kept;

fn rename((from, name): (&Directory, &OsStr), (to, new_name): (&Directory, &OsStr)) -> Result<()> {
    Ok(rustix::fs::renameat_with(CWD, from.entry(name), CWD, to.entry(new_name), RenameFlags::NOREPLACE)?)
}

/// Frees a name, by giving its object a temporary one. The restore then removes that object, like any that was added.
fn free_name(directory: &Directory, name: &OsStr) -> Result<()> {
    match directory.stat(name) {
        Ok(_) => rename((directory, name), (directory, &temporary_name())),
        Err(_) => Ok(()),
    }
}

/// Returns the directory and the name of a path below `root`. With `creates`, it makes the missing directories above
/// that name.
fn resolve<'a>(root: &Directory, path: &'a Path, creates: bool) -> Result<(Directory, &'a OsStr)> {
    let mut names = path.iter();
    let mut at = root.enter(".".as_ref())?;
    let last = names.next_back().context("the root has no name")?;
    for name in names {
        if creates && !at.stat(name).is_ok_and(|stat| stat.is_dir()) {
            free_name(&at, name)?;
            DirBuilder::new().mode(0o700).create(at.entry(name))?;
        }
        at = at.enter(name)?;
    }
    Ok((at, last))
}

/// Moves the directories below `live` back to where the snapshot `wanted` has them. `kept` is a fresh snapshot of
/// `live`. Returns whether any directory had been renamed between the two snapshots.
pub(crate) fn undo(wanted: &Object, kept: &Object, live: Entry<'_>, observer: &dyn Observer) -> Result<bool> {
    if !wanted.stat.is_dir() || !kept.stat.is_dir() {
        return Ok(false);
    }
    // Each renamed directory keeps a descriptor of its parent open.
    mooseng_env::daemon::raise_open_files();
    let changes = changes::compare(Some(wanted), Some(kept))?;
    let wanted = wanted.nearest_directory()?;
    let live = &enter_kept(live, &kept.stat)?;
    let mut moved = Vec::new();
    for (path, change) in &changes {
        if let Change::Renamed(present_path) = change
            && wanted.stat(path.as_os_str())?.is_dir()
        {
            moved.push((path, resolve(live, present_path, false)?, temporary_name()));
        }
    }
    // All get a temporary name first, because they may have changed places. Parents then return before their children.
    for (_, (parent, name), aside) in &moved {
        rename((parent, name), (parent, aside)).with_context(|| parent.show(name))?;
    }
    for (path, (parent, name), aside) in &moved {
        let returned = resolve(live, path, true).and_then(|(to, new_name)| {
            free_name(&to, new_name).and_then(|()| rename((parent, aside), (&to, new_name)))
        });
        if let Err(error) = returned {
            // The restore can go on with the directory under either name, so a failure of this rename is ignored.
            rename((parent, aside), (parent, name)).ok();
            observer.notice(&format!(
                "{} is restored as a copy, without any quota or export: {error}",
                escape::path(path)
            ));
        }
    }
    Ok(!moved.is_empty())
}
