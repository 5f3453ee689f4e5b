//! Finds the path that `snapshot diff` and `restore` mean on a mount, and the snapshot that covers it.
//!
//! A symbolic link below the snapshot's directory is followed only to a directory that has a snapshot of that name itself,
//! and only if it has replaced nothing. Otherwise a user who replaces a directory by a link could direct its restore at the
//! files of another.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use mooseng_tree::Snapshot;

use crate::command::file::objects::{Object, choose};
use crate::output;

/// Returns the resolved form of a path that was typed on a mount, and opens it in the snapshot with this name.
pub(super) fn open(typed: &Path, name: &str) -> Result<(PathBuf, Snapshot)> {
    let exists = |path: &Path| {
        path.symlink_metadata().is_ok()
            || open_exactly(path, name).is_ok_and(|(_, found)| found.plan().is_ok())
    };
    open_exactly(&choose(typed, exists)?, name)
}

fn open_exactly(typed: &Path, name: &str) -> Result<(PathBuf, Snapshot)> {
    let path = resolve(typed, name)?;
    let existing = path.ancestors().find(|above| above.symlink_metadata().is_ok()).unwrap_or(&path);
    // The path may have been deleted, so its nearest existing ancestor must be on a mount.
    Object::exactly_at(existing)?;
    let snapshot = Snapshot::covering(&path, name)?;
    Ok((path, snapshot))
}

/// Returns the absolute path without `..`, and with symbolic links followed as far as the module's rule allows.
fn resolve(typed: &Path, name: &str) -> Result<PathBuf> {
    let whole = std::path::absolute(typed).with_context(|| output::path(typed))?;
    let has_slash = [&b"/"[..], b"/."].iter().any(|end| typed.as_os_str().as_bytes().ends_with(end));
    let mut parts = whole.components().peekable();
    let mut real = PathBuf::new();
    while let Some(part) = parts.next() {
        real.push(part);
        let is_link = real.is_symlink();
        if is_link && let Ok(covering) = Snapshot::covering(&real, name) {
            // The link itself is meant if it is the last component and no slash follows it.
            let means_link = parts.peek().is_none() && !has_slash;
            // `target` is where the whole path leads, if that is a directory with its own snapshot of this name.
            let target = whole.canonicalize().ok().filter(|target| Snapshot::open(target, name).is_ok());
            let link = output::path(&real);
            return match (means_link, target) {
                (true, None) => Ok(real),
                (_, Some(target)) if !has_replaced_an_object(&real, &covering, name) => {
                    output::note(&format!("{link} is a symbolic link: using {}", output::path(&target)));
                    Ok(target)
                }
                (_, Some(target)) => bail!(
                    "{link} is a symbolic link to {}, which has such a snapshot too: give that path, or remove the link first",
                    output::path(&target)
                ),
                (false, None) => {
                    bail!("{link} is a symbolic link: give the path that it leads to, or the link alone")
                }
            };
        }
        if is_link || part == Component::ParentDir {
            real = real.canonicalize().with_context(|| output::path(typed))?;
        }
    }
    Ok(real)
}

/// Whether the snapshot has a file, a directory or another link in the place of a link.
fn has_replaced_an_object(link: &Path, covering: &Snapshot, name: &str) -> bool {
    let depth = covering.below().iter().count();
    let directory = link.ancestors().nth(depth).unwrap_or(link);
    let earlier = directory.join(".snapshots").join(name).join(covering.below());
    earlier.symlink_metadata().is_ok() && earlier.read_link().ok() != link.read_link().ok()
}

/// Fails if a path from the file system root passes a symbolic link. `local` is its form on a temporary mount.
pub(super) fn refuse_links(rooted: &Path, local: &Path) -> Result<()> {
    for (shown, above) in rooted.ancestors().zip(local.ancestors()).skip(1) {
        let is_root = shown.parent().is_none();
        ensure!(
            is_root || !above.is_symlink(),
            "{} is a symbolic link: give the path that it leads to",
            output::path(shown)
        );
    }
    Ok(())
}
