//! Remembers the directories that have held a disk, each with the mount point of its file system.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use mooseng_env::Disk;
use mooseng_env::mounts::Mounts;

/// The file in the server's directory: pairs of paths, each path ended by a zero byte.
const FILE: &str = "mount-points";

/// The mount point of each known directory.
#[derive(Debug)]
pub(super) struct MountPoints {
    path: PathBuf,
    known: BTreeMap<PathBuf, PathBuf>,
}

impl MountPoints {
    /// Loads the entries of `roots`. An unreadable file counts as empty, because each mounted disk is recorded again.
    pub(super) fn load(disk: &dyn Disk, data: &Path, roots: &[PathBuf]) -> Self {
        let path = data.join(FILE);
        let bytes = disk.read_whole(&path).unwrap_or_default();
        let mut paths = bytes.split(|byte| *byte == 0).map(|path| PathBuf::from(OsStr::from_bytes(path)));
        let pairs = std::iter::from_fn(|| paths.next().zip(paths.next()));
        Self { path, known: pairs.filter(|(root, _)| roots.contains(root)).collect() }
    }

    pub(super) fn of(&self, root: &Path) -> Option<PathBuf> {
        self.known.get(root).cloned()
    }

    /// Whether there are disks, and none is on the root file system.
    pub(super) fn avoid_root(&self) -> bool {
        !self.known.is_empty() && self.known.values().all(|point| point.parent().is_some())
    }

    /// Records where the disk at `root` is mounted. A failed write is only logged, so that a full system disk does not
    /// keep this disk out of service.
    pub(super) fn record(&mut self, disk: &dyn Disk, root: &Path) {
        let point = Mounts::read().point_of(root);
        let previous = self.known.insert(root.to_owned(), point.clone());
        if previous == Some(point) {
            return;
        }
        let paths = self.known.iter().flat_map(|(root, point)| [root, point]);
        let bytes: Vec<u8> = paths.flat_map(|path| [path.as_os_str().as_bytes(), &[0]].concat()).collect();
        if let Err(error) = disk.write_whole(&self.path, &bytes) {
            tracing::warn!(%error, "failed to record a disk's mount point; the next start tries again");
        }
    }
}
