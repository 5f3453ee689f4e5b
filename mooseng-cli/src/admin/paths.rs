//! Interprets the paths that commands take: on a mount, or from the file system root.
//!
//! A path that enters a mount is on that mount. Any other absolute path starts at the file system root, and so does one
//! that is written `:/PATH`, whatever this machine has at `/PATH`.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, bail};
use mooseng_protocol::pb;
use mooseng_tree::mount::{is_on_mount, normalize, split_at_mount};

use super::scans::while_scanning;
use super::{Cells, Masters};
use crate::output;

/// What a command does if its path is on no mount, but names something on this machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OnLocalPath {
    /// It says that it uses the cluster's path. This suits commands that only read, and those that have accepted such a
    /// path in an earlier release.
    Note,
    /// It fails.
    Refuse,
}

impl OnLocalPath {
    /// Prints the note, or fails, if `typed` is such a path.
    pub(crate) fn check(self, typed: &Path) -> anyhow::Result<()> {
        let whole = std::path::absolute(typed).with_context(|| output::path(typed))?;
        if self == Self::Refuse {
            refuse_upward(typed)?;
        }
        // `/` exists on every machine, but can only mean the root of the cluster.
        if marked(typed).is_some() || is_on_mount(&whole) || typed == Path::new("/") {
            return Ok(());
        }
        // An absolute path that does not exist on this machine can only mean the cluster's.
        if typed.is_absolute() && typed.symlink_metadata().is_err() {
            return Ok(());
        }
        let shown = output::path(typed);
        let meant = output::path(&normalize(&whole));
        let problem = format!("{shown} is a local path that is not on a mounted MooseNG");
        match self {
            Self::Note => output::note(&format!("{problem}; using {meant} in the cluster")),
            Self::Refuse => bail!("{problem}: for {meant} in the cluster, write :{meant}"),
        }
        Ok(())
    }
}

/// Fails for `..` in a path from the root. It would undo the name before it even if that is a symbolic link.
pub(crate) fn refuse_upward(typed: &Path) -> anyhow::Result<()> {
    let goes_up =
        rooted(typed).is_some() && typed.components().any(|component| component == Component::ParentDir);
    anyhow::ensure!(!goes_up, "write {} without `..`", output::path(typed));
    Ok(())
}

/// Returns the path of `:/PATH`, unless the working directory has an entry named `:`.
fn marked(typed: &Path) -> Option<PathBuf> {
    let is_marked =
        typed.as_os_str().as_bytes().starts_with(b":/") && Path::new(":").symlink_metadata().is_err();
    if !is_marked {
        return None;
    }
    let below = typed.strip_prefix(":").ok()?;
    Some(normalize(&Path::new("/").join(below)))
}

/// Returns a path that was typed from the file system root, and `None` for a relative one or one on a mount.
pub(crate) fn rooted(typed: &Path) -> Option<PathBuf> {
    let enters_mount = |path: &Path| is_on_mount(path) || split_at_mount(path).is_some();
    let is_rooted = || typed.is_absolute() && !enters_mount(typed) && !enters_mount(&unescaped(typed));
    marked(typed).or_else(|| is_rooted().then(|| normalize(typed)))
}

/// Returns the absolute form of a path on a mount.
pub(crate) fn mounted(typed: &Path) -> Option<PathBuf> {
    std::path::absolute(typed).ok().filter(|whole| marked(typed).is_none() && is_on_mount(whole))
}

/// Resolves the symbolic links in a path on a mount, as far as its directories exist. The last name counts as a directory
/// only before a slash. Any other path is returned as it is.
pub(crate) fn resolved(typed: &Path) -> anyhow::Result<PathBuf> {
    let Some(whole) = mounted(typed) else { return Ok(typed.to_owned()) };
    // The first of the ancestors is the path itself. It is skipped unless it counts as a directory.
    let skipped = usize::from(whole.file_name().is_some() && !typed.as_os_str().as_bytes().ends_with(b"/"));
    let real = whole.ancestors().skip(skipped).find_map(|above| resolved_to(&whole, above)).unwrap_or(whole);
    anyhow::ensure!(is_on_mount(&real), outside(&real));
    Ok(real)
}

/// Returns `whole` with the symbolic links in its ancestor `above` resolved; `None` if that fails.
fn resolved_to(whole: &Path, above: &Path) -> Option<PathBuf> {
    Some(normalize(&above.canonicalize().ok()?.join(whole.strip_prefix(above).ok()?)))
}

/// Fails for a relative path outside the mounts, because the masters have no working directory.
pub(crate) fn require_anchored(typed: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(
        typed.is_absolute() || marked(typed).or_else(|| mounted(typed)).is_some(),
        outside(typed)
    );
    Ok(())
}

/// Describes a local path that leads to no mount.
pub(crate) fn outside(typed: &Path) -> String {
    format!(
        "{} is not on a mounted MooseNG: give a path on one, or from the file system root, with a leading /",
        output::path(typed)
    )
}

/// Undoes the escapes with which names are printed.
pub(crate) fn unescaped(typed: &Path) -> PathBuf {
    OsString::from_vec(output::unescape(typed.as_os_str().as_bytes())).into()
}

/// Takes a typed path literally or as an escaped name, whichever exists. Refuses it if both do.
pub(crate) fn choose(typed: &Path, exists: impl Fn(&Path) -> bool) -> anyhow::Result<PathBuf> {
    let unescaped = unescaped(typed);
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

/// Fails for a path on a backup mount, whose inode numbers a command would take for those of the live objects. `place`
/// is any path on the same mount.
pub(crate) fn refuse_backup_mount(path: &Path, place: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(
        !mooseng_client::is_on_backup_mount(place),
        "{} is on a backup mount: use its path under .snapshots on another mount",
        output::path(path)
    );
    Ok(())
}

/// A path on a mounted MooseNG is taken relative to the mounted directory; any other path is used as it is. Only a
/// path with `..` is looked up below the mount point, so that this also works for a cell without a leader.
pub(crate) fn from_root(cells: &Cells, path: &Path) -> anyhow::Result<Vec<u8>> {
    if let Some(path) = marked(path) {
        return Ok(path.into_os_string().into_vec());
    }
    let whole = std::path::absolute(path).with_context(|| output::path(path))?;
    // After a symbolic link, `..` does not undo the name before it, so the path is resolved up to its last `..`.
    let upward = whole.ancestors().find(|above| above.ends_with("..")).filter(|above| is_on_mount(above));
    let real = upward.and_then(|above| resolved_to(&whole, above)).filter(|real| is_on_mount(real));
    let whole = real.unwrap_or_else(|| normalize(&whole));
    let Some((mount, below)) = split_at_mount(&whole) else {
        return Ok(whole.as_os_str().as_bytes().to_vec());
    };
    if mooseng_env::mount_table::at(&mount).is_some_and(|entry| entry.options.starts_with("ro,")) {
        refuse_backup_mount(path, &mount)?;
    }
    // A mount may show any directory of the file system. Its inode number leads to its path from the root.
    let top_inode = mount.metadata().with_context(|| output::path(&mount))?.ino();
    let mounted =
        while_scanning(&cells.owner(top_inode), "finding the mounted directory", || cells.path_of(top_inode));
    let full = mounted.with_context(|| output::path(&mount))?.join(below);
    Ok(normalize(&full).as_os_str().as_bytes().to_vec())
}

impl Cells {
    /// Returns the junction at or above a typed path, which is literal or escaped, or `None` for the root directory.
    /// Refuses other paths, so that a typing error does not select the root cell.
    pub(crate) fn junction_of(&self, typed: &Path) -> anyhow::Result<Option<&pb::Junction>> {
        let literal = from_root(self, typed)?;
        if let Some(junction) =
            self.junction_at(&literal).or_else(|| self.junction_at(&output::unescape(&literal)))
        {
            return Ok(Some(junction));
        }
        let shown = output::printable(&output::raw_name(&literal));
        anyhow::ensure!(
            literal == b"/",
            "no cell is at or above {shown}: see mooseng cell list; the root cell is / or 0"
        );
        Ok(None)
    }

    /// Returns the local path of each silent cell below a path on a mount, with a message that names the cell. A system
    /// call there would wait if the cell has no leader. Fails if the path itself is in such a cell.
    pub(crate) fn silent_below(&self, local: &Path) -> anyhow::Result<Vec<(PathBuf, String)>> {
        if self.silent().is_empty() {
            return Ok(Vec::new());
        }
        self.silent_below_root(&from_root(self, local)?, local)
    }

    /// Returns the masters of the primary or selected cell at a typed path, and the path from their cell's root.
    pub(crate) fn place(&self, typed: &Path) -> anyhow::Result<(Masters, Vec<u8>)> {
        Ok(self.place_from_root(from_root(self, typed)?))
    }

    /// The same for a path from the file system root.
    pub(crate) fn place_from_root(&self, path: Vec<u8>) -> (Masters, Vec<u8>) {
        let (serving, below) = self.locate(&path);
        let junction = self.junction_at(&path).map(|junction| junction.id);
        // `--cell` applies only if that cell is at the path's junction, as a mirror or a member.
        let selected =
            self.selected.filter(|cell| self.junction(*cell).is_some_and(|own| Some(own.id) == junction));
        (selected.map_or(serving, |cell| self.masters(cell)), below)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::test_cells;

    #[test]
    fn unmounted_or_marked_path_starts_at_the_root() {
        for typed in ["/no such/a", "/no such/b/../a/", ":/no such/a", "://no such/./a", ":/../no such/a"] {
            assert_eq!(rooted(Path::new(typed)), Some("/no such/a".into()), "{typed}");
            assert_eq!(from_root(&test_cells(&[]), Path::new(typed)).unwrap(), b"/no such/a", "{typed}");
            require_anchored(Path::new(typed)).unwrap();
        }
        assert_eq!(rooted(Path::new(":/")), Some("/".into()));
        for typed in ["a", "./:/a", ":a", ":"] {
            assert_eq!(rooted(Path::new(typed)), None, "{typed}");
            assert!(require_anchored(Path::new(typed)).is_err(), "{typed}");
        }
    }

    #[test]
    fn local_namesake_is_refused_unless_the_path_is_marked() {
        let dir = tempfile::tempdir().unwrap();
        let marked = format!(":{}", dir.path().display());
        let refused = OnLocalPath::Refuse.check(dir.path()).unwrap_err().to_string();
        assert!(refused.ends_with(&format!("write {marked}")), "{refused}");
        for typed in ["no such", "/no such/link/../a", ":/link/../a"] {
            assert!(OnLocalPath::Refuse.check(Path::new(typed)).is_err(), "{typed}");
        }
        for typed in [Path::new(&marked), &dir.path().join("absent"), Path::new("/")] {
            OnLocalPath::Refuse.check(typed).unwrap();
        }
    }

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
}
