//! Reads the owner from a disk's mark (its file `identity`), and gives a disk to another server of its cluster.

use std::io;
use std::path::{Path, PathBuf};

use mooseng_env::Disk;
use mooseng_types::ClusterId;

use super::{ServerUuid, disk_error};
use crate::error::StartError;
use crate::store::IDENTITY_FILE;

/// What a new file system, or an interrupted first use, leaves in a directory.
const LEFTOVERS: [&str; 3] = ["lock", "lost+found", "identity.tmp"];

/// The file that names the server which has adopted a disk. The mark itself never changes, because the checksums of the
/// disk's containers derive from it.
const ADOPTER_FILE: &str = "adopter";

/// Whose disk a server has been given in place of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ForeignOwner {
    /// Another server of its cluster.
    Server,
    Cluster,
}

impl ForeignOwner {
    /// Returns `None` if the disk belongs to this server, or is unmarked.
    pub(crate) fn of(disk: &dyn Disk, root: &Path, cluster: ClusterId, server: ServerUuid) -> Option<Self> {
        if marked_id(disk, root, "cluster")? != cluster {
            return Some(Self::Cluster);
        }
        (marked_id(disk, root, "server")? != server).then_some(Self::Server)
    }

    /// Says what is wrong with the disk, and what to do.
    pub(crate) fn advice(self) -> &'static str {
        match self {
            Self::Server => {
                "belongs to another server: run `mooseng disk add DIR` on its machine to adopt it, or mount the right disk"
            }
            Self::Cluster => "belongs to another cluster: mount the right disk, or correct the path",
        }
    }
}

/// Returns the id that a disk's mark gives under `key`: `cluster`, `server` or `disk`. Returns `None` if the disk is
/// unmarked or unreadable. For an adopted disk, `server` is the adopter.
pub(crate) fn marked_id(disk: &dyn Disk, root: &Path, key: &str) -> Option<ClusterId> {
    let id_in = |file: &str| {
        let text = disk.read_whole(&root.join(file)).ok()?;
        let mut lines = str::from_utf8(&text).ok()?.lines();
        ClusterId::parse(lines.find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))?)
    };
    let marked = id_in(IDENTITY_FILE)?;
    Some(id_in(ADOPTER_FILE).unwrap_or(marked))
}

/// Gives a disk to this server. The caller holds its lock.
pub(super) fn adopt(disk: &dyn Disk, root: &Path, server: ServerUuid) -> Result<(), StartError> {
    disk.write_whole(&root.join(ADOPTER_FILE), format!("server {server}\n").as_bytes())
        .map_err(disk_error(root))
}

/// Returns the first marked disk and its server; `None` if no disk is marked. Fails if two belong to different servers.
pub(crate) fn common_server<'a>(
    disk: &dyn Disk,
    roots: &'a [PathBuf],
) -> Result<Option<(&'a PathBuf, ServerUuid)>, StartError> {
    let mut marked = roots.iter().filter_map(|root| Some((root, marked_id(disk, root, "server")?)));
    let Some((first, server)) = marked.next() else { return Ok(None) };
    match marked.find(|(_, other)| *other != server) {
        None => Ok(Some((first, server))),
        Some((other, _)) => Err(StartError::named(format!(
            "disks: {} belongs to another server than {}: give each chunkserver the disks of one",
            other.display(),
            first.display()
        ))),
    }
}

/// Fails if an unmarked directory has files.
pub(crate) fn check_empty(disk: &dyn Disk, root: &Path) -> Result<(), StartError> {
    let entries = match disk.list(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(disk_error(root))?,
    };
    match entries.iter().find(|entry| !LEFTOVERS.iter().any(|known| entry.ends_with(known))) {
        None => Ok(()),
        Some(foreign) => Err(StartError::named(format!(
            "disks: {} is not empty ({}) and is not a chunk directory: mount an empty disk, or name another directory",
            root.display(),
            foreign.display()
        ))),
    }
}
