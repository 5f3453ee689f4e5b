//! Converts paths on a mount to paths from the file system root.

use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Context as _;
use mooseng_tree::mount::{normalize, split_at_mount};

use super::scans::while_scanning;
use super::{Cells, Masters};
use crate::output;

/// A command would take the inode numbers of a backup mount for those of the live objects. `place` is on the path's mount.
pub(crate) fn refuse_backup_mount(path: &Path, place: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(
        !mooseng_client::is_on_backup_mount(place),
        "{} is on a backup mount: use its path under .snapshots on another mount",
        output::path(path)
    );
    Ok(())
}

/// A path on a mounted MooseNG is taken relative to the mounted directory; any other path is used as it is. Nothing
/// below the mount point is looked up, so that this also works for a cell without a leader.
pub(crate) fn from_root(cells: &Cells, path: &Path) -> anyhow::Result<Vec<u8>> {
    let whole = normalize(&std::path::absolute(path).with_context(|| output::path(path))?);
    let Some((mount, below)) = split_at_mount(&whole) else {
        return Ok(whole.as_os_str().as_bytes().to_vec());
    };
    if mooseng_env::mount_table::at(&mount).is_some_and(|it| it.options.starts_with("ro,")) {
        refuse_backup_mount(path, &mount)?;
    }
    let top = mount.metadata().with_context(|| output::path(&mount))?.ino();
    let mounted = while_scanning(&cells.owner(top), "finding the mounted directory", || cells.path_of(top));
    let full = mounted.with_context(|| output::path(&mount))?.join(below);
    Ok(normalize(&full).as_os_str().as_bytes().to_vec())
}

impl Cells {
    /// Returns the masters of the primary or selected cell at a typed path, and the path from their cell's root.
    pub(crate) fn place(&self, typed: &Path) -> anyhow::Result<(Masters, Vec<u8>)> {
        Ok(self.place_from_root(from_root(self, typed)?))
    }

    /// The same for a path from the file system root.
    pub(crate) fn place_from_root(&self, path: Vec<u8>) -> (Masters, Vec<u8>) {
        let (serving, below) = self.locate(&path);
        let junction = self.junction_at(&path).map(|junction| junction.id);
        let selected =
            self.selected.filter(|cell| self.junction(*cell).is_some_and(|own| Some(own.id) == junction));
        (selected.map_or(serving, |cell| self.masters(cell)), below)
    }
}
