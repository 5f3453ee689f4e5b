//! Resolves paths on a mounted MooseNG to inodes. A mount shows the masters' inode numbers.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use rustix::fs::StatVfsMountFlags;

use crate::{admin, output};

/// `FUSE_SUPER_MAGIC` of `statfs(2)`.
const FUSE: u64 = 0x6573_5546;

/// A file, directory or other object.
#[derive(Debug)]
pub(crate) struct Object {
    pub(crate) path: PathBuf,
    pub(crate) stat: fs::Metadata,
}

impl Object {
    /// Finds the object at a typed path, without following a final symbolic link. The masters know it afterwards,
    /// because `statfs` makes the mount send its pending changes first.
    pub(crate) fn at(typed: &Path) -> anyhow::Result<Self> {
        Self::exactly_at(&choose(typed, |path| path.symlink_metadata().is_ok())?)
    }

    /// Like [`Self::at`], and returns `None` for a path from the file system root: an absolute one outside any mount.
    pub(crate) fn on_mount(typed: &Path) -> anyhow::Result<Option<Self>> {
        let is_local = typed.is_relative() || mooseng_tree::mount::is_on_mount(typed);
        is_local.then(|| Self::at(typed)).transpose()
    }

    /// The same as [`Self::at`] for a path that is not escaped.
    pub(crate) fn exactly_at(path: &Path) -> anyhow::Result<Self> {
        let stat = fs::symlink_metadata(path).with_context(|| output::path(path))?;
        // A symbolic link may point elsewhere, so check its directory.
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let place = if stat.is_symlink() { parent } else { path };
        let system = rustix::fs::statfs(place).with_context(|| output::path(path))?;
        ensure!(
            u64::try_from(system.f_type).is_ok_and(|kind| kind == FUSE),
            "{} is not on a mounted MooseNG",
            output::path(path)
        );
        if system.f_flags as u64 & StatVfsMountFlags::RDONLY.bits() != 0 {
            admin::refuse_backup_mount(path, place)?;
        }
        Ok(Self { path: path.to_owned(), stat })
    }
}

/// Returns the inode at a typed path.
pub(crate) fn inode_of(typed: &Path) -> anyhow::Result<u64> {
    Ok(Object::at(typed)?.stat.ino())
}

/// Takes a typed path literally or as an escaped name, whichever exists. Refuses it if both do.
pub(crate) fn choose(typed: &Path, exists: impl Fn(&Path) -> bool) -> anyhow::Result<PathBuf> {
    let unescaped = PathBuf::from(OsString::from_vec(output::unescape(typed.as_os_str().as_bytes())));
    if unescaped == typed || !exists(&unescaped) {
        return Ok(typed.to_owned());
    }
    if exists(typed) {
        bail!(
            "{0} is ambiguous: for the name with a backslash, type '{1}'; for the other, let the shell expand $'{0}'",
            typed.display(),
            output::path(typed)
        );
    }
    Ok(unescaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_path_is_literal_or_escaped() {
        let among = |names: &[&str]| {
            choose(Path::new(r"a\x0a"), |path| names.iter().any(|name| path == Path::new(name))).ok()
        };
        assert_eq!(among(&["a\n"]), Some("a\n".into()));
        assert_eq!(among(&[r"a\x0a"]), Some(r"a\x0a".into()));
        assert_eq!(among(&[]), Some(r"a\x0a".into()));
        assert_eq!(among(&["a\n", r"a\x0a"]), None);
    }

    #[test]
    fn foreign_file_system_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let refused = inode_of(dir.path()).unwrap_err().to_string();
        assert!(refused.contains("is not on a mounted MooseNG"), "{refused}");
    }
}
