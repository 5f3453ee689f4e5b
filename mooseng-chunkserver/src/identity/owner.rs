//! Reads from a disk's mark whom it belongs to, for a server that has lost its own directory and for the command line.

use std::io;
use std::path::{Path, PathBuf};

use mooseng_env::Disk;
use mooseng_types::ClusterId;

use super::{ServerUuid, disk_error};
use crate::error::StartError;
use crate::store::IDENTITY_FILE;

/// What a new file system, or an interrupted first use, leaves in a directory.
const LEFTOVERS: [&str; 3] = ["lock", "lost+found", "identity.tmp"];

/// Returns the id that a disk's mark gives under `key`; `None` if the disk is unmarked or unreadable.
pub(crate) fn marked_id(disk: &dyn Disk, root: &Path, key: &str) -> Option<ClusterId> {
    let mark = disk.read_whole(&root.join(IDENTITY_FILE)).ok()?;
    let line =
        str::from_utf8(&mark).ok()?.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))?;
    ClusterId::parse(line)
}

/// Returns the one server that the marked ones among these disks belong to, with the first of them.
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
