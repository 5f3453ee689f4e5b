//! Gives a copy the owners, extended attributes, mode and times of its source, through a mount or the client library.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use mooseng_admin::escape;
use rustix::fs;
use rustix::io::Errno;

pub(crate) const SET_ID: u16 = 0o6000;
/// The kernel's limit on a value, and on a list of names.
const XATTR_MAX: usize = 64 << 10;

/// Extended attributes, by name.
pub(crate) type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

/// The calls that change a copy.
pub(crate) trait Target {
    /// Returns whether the copy has these owners afterwards.
    fn set_owners(&self, uid: Option<u32>, gid: Option<u32>) -> io::Result<bool>;
    fn set_xattr(&self, name: &OsStr, value: &[u8]) -> io::Result<()>;
    fn set_mode(&self, mode: u16) -> io::Result<()>;
    fn set_times(&self, source: &Metadata) -> io::Result<()>;
}

/// What a copy gets from its source. An owner that is `None` stays as it is.
pub(crate) struct Attributes {
    source: Metadata,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) mode: u16,
    pub(crate) xattrs: Xattrs,
}

impl Attributes {
    pub(crate) fn new(source: &Metadata, mode: u32, xattrs: Xattrs) -> Self {
        Self {
            source: source.clone(),
            uid: Some(source.uid()),
            gid: Some(source.gid()),
            mode: (mode & 0o7777) as u16,
            xattrs,
        }
    }

    /// Adapts the mode to a copy that belongs to another user, whose privileges a program must not get.
    pub(crate) fn drop_privileges(&mut self) {
        if !self.source.is_dir() {
            self.mode &= !SET_ID;
        }
    }

    /// The first step, because a change of owner clears set-ID bits and capabilities. Returns whether it was permitted.
    pub(crate) fn set_owners(&mut self, copy: &impl Target) -> io::Result<bool> {
        let has_owners = copy.set_owners(self.uid, self.gid)?;
        if !has_owners {
            self.drop_privileges();
        }
        Ok(has_owners)
    }

    /// The second step, which sets all the rest.
    pub(crate) fn complete(&self, copy: &impl Target) -> Result<()> {
        // The names are set in reverse order, so that `user.*` precedes `system.*`. An ACL, which is in `system`, may
        // take away the write permission that `user.*` needs.
        for (name, value) in self.xattrs.iter().rev() {
            copy.set_xattr(OsStr::from_bytes(name), value)
                .with_context(|| format!("set {}", escape::raw_name(name)))?;
        }
        if !self.source.is_symlink() {
            copy.set_mode(self.mode)?;
        }
        Ok(copy.set_times(&self.source)?)
    }
}

pub(crate) fn xattr_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let mut names = vec![0; XATTR_MAX];
    let length = fs::llistxattr(path, &mut names[..])?;
    Ok(names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
}

fn xattr(path: &Path, name: &[u8]) -> io::Result<Vec<u8>> {
    let mut value = Vec::with_capacity(XATTR_MAX);
    fs::lgetxattr(path, name, rustix::buffer::spare_capacity(&mut value))?;
    value.shrink_to_fit();
    Ok(value)
}

/// Returns `true` if a call has succeeded, and `false` if it has failed with `EPERM`, because only root may make it.
pub(crate) fn if_permitted(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::PERM) => Ok(false),
        other => other.map(|()| true),
    }
}

/// Reads those of these extended attributes that an object has.
pub(crate) fn read_xattrs(path: &Path, names: impl IntoIterator<Item = Vec<u8>>) -> io::Result<Xattrs> {
    let mut xattrs = Xattrs::new();
    for name in names {
        if let Some(value) = if_present(xattr(path, &name))? {
            xattrs.insert(name, value);
        }
    }
    Ok(xattrs)
}

/// Returns `None` if an attribute is missing, or if the file system has none.
pub(crate) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NODATA | Errno::OPNOTSUPP)) => {
            Ok(None)
        }
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Records the calls of a user who cannot give a copy away.
    impl Target for RefCell<Vec<String>> {
        fn set_owners(&self, _: Option<u32>, _: Option<u32>) -> io::Result<bool> {
            Ok(false)
        }

        fn set_xattr(&self, name: &OsStr, _: &[u8]) -> io::Result<()> {
            self.borrow_mut().push(name.display().to_string());
            Ok(())
        }

        fn set_mode(&self, mode: u16) -> io::Result<()> {
            self.borrow_mut().push(format!("{mode:o}"));
            Ok(())
        }

        fn set_times(&self, _: &Metadata) -> io::Result<()> {
            self.borrow_mut().push("times".into());
            Ok(())
        }
    }

    #[test]
    fn permissions_come_last_and_a_file_with_another_owner_loses_set_id() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let directory = tempfile::tempdir().unwrap();
        for (path, mode) in [(file.path(), "555"), (directory.path(), "6555")] {
            let source = path.metadata().unwrap();
            let calls = RefCell::new(Vec::new());
            let xattrs = ["system.posix_acl_access", "user.a"].map(|name| (name.into(), Vec::new()));
            let mut attributes = Attributes::new(&source, 0o6555, xattrs.into());
            assert!(!attributes.set_owners(&calls).unwrap());
            attributes.complete(&calls).unwrap();
            assert_eq!(calls.into_inner(), ["user.a", "system.posix_acl_access", mode, "times"]);
        }
    }
}
