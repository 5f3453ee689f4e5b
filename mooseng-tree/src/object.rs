//! The object at a path in one state of a tree.

use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::directory::Directory;

/// An object of any type. The root of a tree is its own entry `.`.
pub(crate) struct Object {
    pub(crate) parent: Directory,
    pub(crate) name: OsString,
    pub(crate) stat: Metadata,
}

impl Object {
    /// Returns the object at a path below `root`, if there is one. No symbolic link is followed.
    pub(crate) fn find(root: &Directory, path: &Path) -> Result<Option<Self>> {
        let Some((parent, name)) = find_parent(root, path)? else { return Ok(None) };
        let Some(stat) = parent.stat_if_present(name)? else { return Ok(None) };
        Ok(Some(Self { parent, name: name.to_owned(), stat }))
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.parent.shown.join(&self.name).components().collect()
    }

    /// Opens the object if it is a directory, and otherwise the directory that holds it.
    pub(crate) fn nearest_directory(&self) -> Result<Directory> {
        self.parent.enter(if self.stat.is_dir() { &self.name } else { OsStr::new(".") })
    }
}

/// Returns the directory that holds the last name of a path below `root`, and that name.
pub(crate) fn find_parent<'a>(root: &Directory, path: &'a Path) -> Result<Option<(Directory, &'a OsStr)>> {
    let mut names = path.iter();
    let last = names.next_back().unwrap_or(OsStr::new("."));
    let mut parent = root.enter(OsStr::new("."))?;
    for name in names {
        match parent.enter_if_directory(name)? {
            Some(inner) => parent = inner,
            None => return Ok(None),
        }
    }
    Ok(Some((parent, last)))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn path_leads_through_no_symbolic_link_and_no_file() {
        let scratch = tempfile::tempdir().unwrap();
        fs::create_dir(scratch.path().join("directory")).unwrap();
        fs::write(scratch.path().join("directory/file"), "").unwrap();
        symlink("directory", scratch.path().join("link")).unwrap();
        let root = Directory::open(scratch.path()).unwrap();
        let find = |path: &str| Object::find(&root, Path::new(path)).unwrap();

        assert_eq!(find("").unwrap().path(), scratch.path());
        assert!(find("directory/file").unwrap().stat.is_file());
        assert!(find("link").unwrap().stat.is_symlink());
        for path in ["link/file", "directory/file/below", "missing", "missing/below"] {
            assert!(find(path).is_none(), "{path}");
        }
    }
}
