//! Converts paths on a mount to paths from the file system root.

use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use mooseng_protocol::pb;
use mooseng_types::{CellId, InodeId};

use super::{Cells, Masters, call_scan};
use crate::output;

/// Whether `path` is `above` or below it.
pub(crate) fn is_at_or_below(path: &[u8], above: &[u8]) -> bool {
    let below = path.strip_prefix(above.strip_suffix(b"/").unwrap_or(above));
    below.is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
}

/// A path on a mounted MooseNG is taken relative to the mounted directory; any other path is used as it is. Nothing
/// below the mount point is looked up, so that this also works for a cell without a leader.
pub(crate) fn from_root(cells: &Cells, path: &Path) -> anyhow::Result<Vec<u8>> {
    let whole = normalize(&std::path::absolute(path).with_context(|| output::path(path))?);
    let Some((mount, below)) = split_at_mount(&whole) else {
        return Ok(whole.as_os_str().as_bytes().to_vec());
    };
    let top = mount.metadata().with_context(|| output::path(&mount))?.ino();
    let full = cells.path_of(top).with_context(|| output::path(&mount))?.join(below);
    Ok(normalize(&full).as_os_str().as_bytes().to_vec())
}

/// Whether an absolute path enters a mounted MooseNG.
pub(crate) fn is_on_mount(whole: &Path) -> bool {
    split_at_mount(&normalize(whole)).is_some()
}

/// Returns the point of the mount that a path enters, and the rest of the path.
fn split_at_mount(whole: &Path) -> Option<(PathBuf, PathBuf)> {
    let mut from_the_top: Vec<&Path> = whole.ancestors().collect();
    from_the_top.reverse();
    from_the_top.into_iter().find_map(|above| {
        // A symbolic link can lead into the middle of a mount.
        let real = above.canonicalize().ok()?;
        let (_, mount) = real.ancestors().find_map(mooseng_client::mount_source)?;
        let below = real.strip_prefix(&mount).ok()?.join(whole.strip_prefix(above).ok()?);
        Some((mount, below))
    })
}

/// Removes `.`, `..` and trailing slashes from an absolute path.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            normal.pop();
        } else {
            normal.push(part);
        }
    }
    normal
}

impl Cells {
    /// Returns a directory's path from the file system root.
    pub(crate) fn path_of(&self, directory: u64) -> anyhow::Result<PathBuf> {
        let masters = self.owner(directory);
        let full = |path: &[u8]| std::ffi::OsStr::from_bytes(&masters.full_path(path)).into();
        if InodeId::from_raw(directory) == masters.cell().root() {
            return Ok(full(b"/"));
        }
        let request = pb::FindNamesRequest { inodes: vec![directory] };
        let reply = call_scan(&masters, &request, "finding the mounted directory")?;
        Ok(full(reply.objects.first().and_then(|it| it.paths.first()).context("the directory was removed")?))
    }

    /// Returns the masters of the primary or selected cell at a typed path, and the path from their cell's root.
    pub(crate) fn place(&self, typed: &Path) -> anyhow::Result<(Masters, Vec<u8>)> {
        Ok(self.place_from_root(from_root(self, typed)?))
    }

    /// The same for a path from the file system root.
    pub(crate) fn place_from_root(&self, path: Vec<u8>) -> (Masters, Vec<u8>) {
        let Some(junction) = self.junction_at(&path) else { return (self.masters(CellId::ROOT), path) };
        let selected = Some(self.chosen().cell())
            .filter(|cell| self.junction(*cell).is_some_and(|it| it.id == junction.id));
        let cell = selected.unwrap_or_else(|| self.serving(junction));
        let below = Some(&path[junction.path.len()..]).filter(|below| !below.is_empty());
        (self.masters(cell), below.unwrap_or(b"/").to_vec())
    }

    /// Changes the quota of the directory at a path from the file system root.
    pub(crate) fn set_quota(&self, path: Vec<u8>, limits: pb::SetQuotaRequest) -> anyhow::Result<()> {
        let (masters, path) = self.place_from_root(path);
        super::call_leader(
            &masters,
            &pb::SetQuotaRequest { account: Some(pb::QuotaAccount::default()), path: path.into(), ..limits },
        )
        .map(drop)
    }
}
