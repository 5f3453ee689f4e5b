//! Queries the contents of the trash from the leader.

use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mooseng_protocol::pb;
use mooseng_types::{FileKind, InodeId, TimeNs};

use crate::admin::{Masters, call_scan};
use crate::command::file::objects::{self, Object};
use crate::output;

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
        output::printable(&output::raw_name(&self.path))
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
        let reply = call_scan(masters, &pb::ListTrashRequest { from }, "listing the trash")?;
        all.extend(reply.objects.into_iter().map(Deleted::from));
        if reply.next <= from {
            return Ok(all);
        }
        from = reply.next;
    }
}

/// Makes the mount that holds `path`, if any, send its queued removals, as it does before every request.
pub(super) fn publish_removals(path: &Path) {
    let whole = std::path::absolute(path).unwrap_or_default();
    whole.ancestors().any(|above| rustix::fs::statvfs(above).is_ok());
}

/// Converts a typed path to one from the file system root. It is taken literally or as an escaped name, whichever
/// matches something in `all`.
pub(super) fn select(masters: &Masters, all: &[Deleted], typed: &Path) -> anyhow::Result<Vec<u8>> {
    let matches = |path: &Path| {
        from_root(masters, path).is_ok_and(|path| all.iter().any(|it| it.is_at_or_below(&path)))
    };
    from_root(masters, &objects::choose(typed, matches)?)
}

/// A path on a mounted MooseNG is taken relative to the mounted directory; any other path is used as it is.
fn from_root(masters: &Masters, path: &Path) -> anyhow::Result<Vec<u8>> {
    let whole = std::path::absolute(path).with_context(|| output::path(path))?;
    let there = whole.ancestors().find(|above| above.symlink_metadata().is_ok());
    let Some(there) = there.filter(|there| Object::exactly_at(there).is_ok()) else {
        return Ok(whole.as_os_str().as_bytes().to_vec());
    };
    let mount = mount_point(there)?;
    let below = whole.strip_prefix(&mount).with_context(|| output::path(&whole))?;
    let top = mount.metadata().with_context(|| output::path(&mount))?.ino();
    let mut prefix = Vec::new();
    if top != InodeId::ROOT.raw() {
        let reply =
            call_scan(masters, &pb::FindNamesRequest { inodes: vec![top] }, "finding the mounted directory")?;
        let found = reply.objects.first().and_then(|it| it.paths.first());
        prefix =
            found.with_context(|| format!("the directory at {} was removed", output::path(&mount)))?.to_vec();
    }
    Ok([&prefix[..], b"/", below.as_os_str().as_bytes()].concat())
}

/// The highest directory above a path on the same file system.
fn mount_point(path: &Path) -> anyhow::Result<PathBuf> {
    let device = |path: &Path| path.symlink_metadata().map(|found| found.dev());
    let here = device(path).with_context(|| output::path(path))?;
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
        let masters = Masters::new(Vec::new(), mooseng_protocol::principal::PrincipalKey::new(&[0; 32]));
        let all = [deleted(5, "/no such dir/a\nb", (1, false))];
        let select = |typed| select(&masters, &all, Path::new(typed)).unwrap();
        assert_eq!(select("/dir/that is not there"), b"/dir/that is not there");
        assert_eq!(select(r"/no such dir/a\x0ab"), b"/no such dir/a\nb");
    }
}
