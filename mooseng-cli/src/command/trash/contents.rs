//! Queries the contents of the trash from the leader.

use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use mooseng_protocol::pb;
use mooseng_types::{FileKind, TimeNs};

use crate::admin::{Masters, call_leader_within};
use crate::command::file::objects;
use crate::output;

/// The timeout; the leader may have to finish another metadata scan first.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// A deleted object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Deleted {
    pub(super) inode: u64,
    pub(super) is_directory: bool,
    pub(super) length_bytes: u64,
    pub(super) uid: u32,
    /// Its last path, from the file system root.
    pub(super) path: Vec<u8>,
    pub(super) parent: u64,
    /// Whether its directory must be restored first.
    pub(super) is_parent_deleted: bool,
    pub(super) deleted: TimeNs,
    pub(super) end: TimeNs,
}

impl Deleted {
    /// Returns the last component of its path.
    pub(super) fn name(&self) -> &[u8] {
        self.path.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
    }

    /// Formats its path for display.
    pub(super) fn display_path(&self) -> String {
        output::name(&String::from_utf8_lossy(&self.path))
    }

    /// Whether it was at or below `path`.
    pub(super) fn is_at_or_below(&self, path: &[u8]) -> bool {
        let below = self.path.strip_prefix(path.strip_suffix(b"/").unwrap_or(path));
        below.is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
    }
}

impl From<pb::TrashedObject> for Deleted {
    fn from(it: pb::TrashedObject) -> Self {
        Self {
            inode: it.inode,
            is_directory: it.kind == u32::from(FileKind::Directory.raw()),
            length_bytes: it.length,
            uid: it.uid,
            path: it.path.into(),
            parent: it.parent,
            is_parent_deleted: it.is_parent_deleted,
            deleted: TimeNs::from_raw(it.deleted_ns),
            end: TimeNs::from_raw(it.end_ns),
        }
    }
}

/// Lists the whole trash.
pub(super) fn of(masters: &Masters) -> anyhow::Result<Vec<Deleted>> {
    let (mut from, mut all) = (0, Vec::new());
    loop {
        let reply = call_leader_within(masters, &pb::ListTrashRequest { from }, TIMEOUT)?;
        all.extend(reply.objects.into_iter().map(Deleted::from));
        if reply.next <= from {
            return Ok(all);
        }
        from = reply.next;
    }
}

/// Converts a path to one from the file system root. A path on a mounted MooseNG is taken relative to its mount point;
/// any other path is used as it is.
pub(super) fn from_root(path: &Path) -> anyhow::Result<Vec<u8>> {
    let whole = std::path::absolute(path).with_context(|| path.display().to_string())?;
    let Some(there) = whole.ancestors().find(|above| above.symlink_metadata().is_ok()) else {
        return Ok(whole.as_os_str().as_bytes().to_vec());
    };
    if objects::inode_of(there).is_err() {
        return Ok(whole.as_os_str().as_bytes().to_vec());
    }
    let mount = mount_point(there)?;
    let below = whole.strip_prefix(mount).with_context(|| whole.display().to_string())?;
    Ok([b"/", below.as_os_str().as_bytes()].concat())
}

/// The highest directory above a path on the same file system.
fn mount_point(path: &Path) -> anyhow::Result<PathBuf> {
    let device = |path: &Path| path.symlink_metadata().map(|found| found.dev());
    let here = device(path).with_context(|| path.display().to_string())?;
    let same = path.ancestors().take_while(|above| device(above).is_ok_and(|device| device == here));
    Ok(same.last().unwrap_or(path).to_owned())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in super::super) fn deleted(inode: u64, path: &str, parent: (u64, bool)) -> Deleted {
        Deleted {
            inode,
            is_directory: path.ends_with('/'),
            length_bytes: 1,
            uid: 0,
            path: path.trim_end_matches('/').as_bytes().to_vec(),
            parent: parent.0,
            is_parent_deleted: parent.1,
            deleted: TimeNs::from_raw(i64::try_from(inode).unwrap()),
            end: TimeNs::from_raw(99),
        }
    }

    #[test]
    fn path_prefix_matches_whole_components() {
        let file = deleted(5, "/dir/file", (1, false));
        for above in ["/", "/dir", "/dir/", "/dir/file"] {
            assert!(file.is_at_or_below(above.as_bytes()), "{above}");
        }
        for other in ["/di", "/dir/fil", "/dir/file/x", "/other"] {
            assert!(!file.is_at_or_below(other.as_bytes()), "{other}");
        }
        assert_eq!(file.name(), b"file");
    }

    #[test]
    fn unmounted_path_is_relative_to_root() {
        assert_eq!(from_root(Path::new("/dir/that is not there")).unwrap(), b"/dir/that is not there");
    }
}
