//! Where a disk keeps the files of its copies, and the staging files of fetches.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use mooseng_env::Disk;
use mooseng_types::ReplicaId;

use super::{ChunkDisk, INCOMING};
use crate::store::name::{DATA, DELETED, META, Stem};
use crate::store::quarantine::CopyPaths;

/// Names, lists and removes the files of copies in a disk's directories.
pub(in crate::store) struct DiskLayout<'a> {
    disk: &'a dyn Disk,
    root: &'a Path,
}

impl ChunkDisk {
    pub(in crate::store) fn layout(&self) -> DiskLayout<'_> {
        DiskLayout { disk: &*self.disk, root: &self.root }
    }

    /// Allocates a number for a fetch.
    pub(in crate::store) fn next_incoming(&self) -> u64 {
        self.incoming.fetch_add(1, Ordering::Relaxed)
    }
}

impl DiskLayout<'_> {
    /// The directory of a copy's files.
    pub(in crate::store) fn directory(&self, replica: ReplicaId) -> PathBuf {
        self.root.join(format!("{:02x}", replica.chunk().raw() & 0xff))
    }

    pub(in crate::store) fn data_path(&self, replica: ReplicaId) -> PathBuf {
        self.directory(replica).join(format!("{}.{DATA}", Stem(replica)))
    }

    pub(in crate::store) fn meta_path(&self, replica: ReplicaId) -> PathBuf {
        self.directory(replica).join(format!("{}.{META}", Stem(replica)))
    }

    /// Returns the regular paths of a copy's files.
    pub(in crate::store) fn paths(&self, replica: ReplicaId) -> CopyPaths {
        CopyPaths {
            directory: self.directory(replica),
            data: self.data_path(replica),
            meta: self.meta_path(replica),
        }
    }

    /// Returns the staging path of a copy. `number` distinguishes two fetches of the same copy.
    pub(in crate::store) fn incoming_path(
        &self,
        replica: ReplicaId,
        number: u64,
        extension: &str,
    ) -> PathBuf {
        self.root.join(INCOMING).join(format!("{}.{number}.{extension}", Stem(replica)))
    }

    /// Lists the staging files, including those left by an earlier process.
    pub(in crate::store) fn list_incoming(&self) -> io::Result<Vec<PathBuf>> {
        self.disk.list(&self.root.join(INCOMING))
    }

    /// Makes the names of fetched copies durable.
    pub(in crate::store) fn sync_incoming(&self) -> io::Result<()> {
        self.disk.sync_dir(&self.root.join(INCOMING))
    }

    /// Returns the path at which a sidecar marks the deletion of its copy.
    pub(in crate::store) fn deletion_path(&self, replica: ReplicaId) -> PathBuf {
        self.root.join(INCOMING).join(format!("{}.{DELETED}", Stem(replica)))
    }

    /// Removes both files of a copy. The sidecar moves away first and is removed last, so that startup can tell an
    /// interrupted deletion from a lost file.
    pub(in crate::store) fn delete_files(&self, replica: ReplicaId) -> io::Result<()> {
        let home = self.meta_path(replica);
        let mark = self.deletion_path(replica);
        // A full disk may have no room for the new name, and must still delete.
        let sidecar = if self.disk.rename(&home, &mark).is_ok() { mark } else { home };
        self.remove_if_exists(&self.data_path(replica))?;
        self.remove_if_exists(&sidecar)
    }

    /// Removes a file that may not be there.
    pub(in crate::store) fn remove_if_exists(&self, path: &Path) -> io::Result<()> {
        match self.disk.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}
