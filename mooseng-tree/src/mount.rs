//! Recognizes the local paths that lead into a mount.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

/// Whether an absolute path enters a mounted MooseNG.
pub fn is_on_mount(whole: &Path) -> bool {
    split_at_mount(&normalize(whole)).is_some()
}

/// Returns the point of the mount that a path enters, and the rest of the path.
pub fn split_at_mount(whole: &Path) -> Option<(PathBuf, PathBuf)> {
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

/// Returns the highest directory above a path that is on the same device.
pub(crate) fn mount_point(path: &Path) -> Option<PathBuf> {
    let device = |path: &Path| path.metadata().ok().map(|stat| stat.dev());
    path.ancestors().take_while(|ancestor| device(ancestor) == device(path)).last().map(Path::to_owned)
}

/// Removes `.`, `..` and trailing slashes from an absolute path.
pub fn normalize(path: &Path) -> PathBuf {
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
