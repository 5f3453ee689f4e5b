//! Stores the identity of the server and the ownership of its disks. Both are written once and checked at every start,
//! so that two servers or clusters never share a disk.
//!
//! A disk's *mark* is its file `identity`, which has a line each for the format, the cluster, the server and the disk's
//! id.

pub(crate) mod clones;
pub(crate) mod first_start;
mod legacy;
pub(crate) mod machine;
pub(crate) mod owner;
pub(crate) mod siblings;

use std::io;
use std::path::Path;

use mooseng_env::daemon::DirLock;
use mooseng_env::{Disk, Entropy, excerpt};
use mooseng_types::ClusterId;

use self::owner::ForeignOwner;
use crate::error::StartError;
use crate::store::IDENTITY_FILE;

/// The files in the server's own directory.
const CLUSTER_ID_FILE: &str = "cluster-id";
const SERVER_UUID_FILE: &str = "server-uuid";
/// It exists once a master of the cluster has accepted this server.
pub(crate) const EPOCH_FILE: &str = "masters-epoch";

/// A server's permanent random 16-byte id, printed like a cluster id.
pub(crate) type ServerUuid = ClusterId;

/// The identity of this server.
#[derive(Debug)]
pub(crate) struct Identity {
    /// The server.
    pub(crate) uuid: ServerUuid,
    /// Its cluster.
    pub(crate) cluster: ClusterId,
    _lock: DirLock,
}

impl Identity {
    /// Reads or creates the identity in `data`. `configured` is the cluster id from the configuration, if any.
    pub(crate) fn load(
        disk: &dyn Disk,
        entropy: &dyn Entropy,
        data: &Path,
        configured: Option<ClusterId>,
    ) -> Result<Self, StartError> {
        let lock = lock(disk, data)?;
        let known = read_id(disk, &data.join(CLUSTER_ID_FILE))?;
        let cluster = choose_cluster(data, known, configured)?;
        if known.is_none() {
            write_id(disk, &data.join(CLUSTER_ID_FILE), cluster)?;
        }
        let uuid_path = data.join(SERVER_UUID_FILE);
        let uuid = match read_id(disk, &uuid_path)? {
            Some(uuid) => uuid,
            None => {
                let mut bytes = [0; 16];
                entropy.fill(&mut bytes);
                let uuid = ServerUuid::from_bytes(bytes);
                write_id(disk, &uuid_path, uuid)?;
                uuid
            }
        };
        Ok(Self { uuid, cluster, _lock: lock })
    }

    /// Locks a chunk directory. A new one is marked as this server's; another server's is refused.
    pub(crate) fn claim_disk(
        &self,
        disk: &dyn Disk,
        entropy: &dyn Entropy,
        root: &Path,
    ) -> Result<DirLock, StartError> {
        let lock = lock_disk(disk, root)?;
        mark_disk(disk, entropy, root, self.cluster, self.uuid)?;
        Ok(lock)
    }

    /// Returns whose disk a directory is, unless it is this server's or unmarked.
    pub(crate) fn foreign_owner(&self, disk: &dyn Disk, root: &Path) -> Option<ForeignOwner> {
        ForeignOwner::of(disk, root, self.cluster, self.uuid)
    }

    /// Makes a disk of another server of the cluster this server's. Leaves any other directory alone.
    pub(crate) fn adopt_disk(&self, disk: &dyn Disk, root: &Path) -> Result<(), StartError> {
        if self.foreign_owner(disk, root) != Some(ForeignOwner::Server) {
            return Ok(());
        }
        let _lock = lock_disk(disk, root)?;
        tracing::warn!(disk = %root.display(), "adopting the disk of another server");
        owner::adopt(disk, root, self.uuid)
    }
}

/// Fails unless the server with this data directory could adopt another server's disk.
pub(crate) fn check_adoptable(disk: &dyn Disk, data: &Path, root: &Path) -> Result<(), StartError> {
    if owner::marked_id(disk, root, "cluster") != read_id(disk, &data.join(CLUSTER_ID_FILE))? {
        return Err(StartError::named(format!("{} {}", root.display(), ForeignOwner::Cluster.advice())));
    }
    // The lock is released at once. Taking it shows that no process uses the disk.
    lock_disk(disk, root).map(drop)
}

/// Returns the server's cluster, given the id stored in `data` and the one in the configuration.
fn choose_cluster(
    data: &Path,
    known: Option<ClusterId>,
    configured: Option<ClusterId>,
) -> Result<ClusterId, StartError> {
    match (known, configured) {
        (Some(known), Some(other)) if known != other => Err(StartError::named(format!(
            "data: {} belongs to cluster {known}, cluster_id says {other}: correct one of them",
            data.display()
        ))),
        (Some(cluster), _) | (None, Some(cluster)) => Ok(cluster),
        (None, None) => Err(StartError::named(
            "cluster_id: needed at the first start, give the digits that the master shows".into(),
        )),
    }
}

/// Returns the disk's id, or `None` if the disk is unmarked or unreadable.
pub(crate) fn read_disk_id(disk: &dyn Disk, root: &Path) -> Option<ClusterId> {
    owner::marked_id(disk, root, "disk")
}

/// Marks a new chunk directory with its cluster, its server and a new disk id. An existing mark must match the cluster
/// and the server.
pub(crate) fn mark_disk(
    disk: &dyn Disk,
    entropy: &dyn Entropy,
    root: &Path,
    cluster: ClusterId,
    server: ServerUuid,
) -> Result<(), StartError> {
    let path = root.join(IDENTITY_FILE);
    let mark_of =
        |server: ServerUuid| format!("mooseng chunks, format 1\ncluster {cluster}\nserver {server}\n");
    let before_disk_id = format!("{}disk ", mark_of(server));
    let write_mark = || {
        let mut number = [0; 16];
        entropy.fill(&mut number);
        let mark = format!("{before_disk_id}{}\n", ClusterId::from_bytes(number));
        disk.write_whole(&path, mark.as_bytes()).map_err(disk_error(root))
    };
    let shown = root.display();
    match disk.read_whole(&path) {
        Ok(found) => {
            let found = String::from_utf8_lossy(&found);
            let format = found.lines().next().and_then(|line| line.strip_prefix("mooseng chunks, format "));
            if let Some(format) = format.filter(|format| *format != "1").map(excerpt::first_line) {
                return Err(StartError::named(format!(
                    "disks: {shown} has format {format}, this release supports format 1: run the release that wrote it"
                )));
            }
            if let Some(foreign) = ForeignOwner::of(disk, root, cluster, server) {
                return Err(StartError::named(format!("disks: {shown} {}", foreign.advice())));
            }
            // An adoption leaves the mark unchanged, so it may name another server than this one.
            let first_owner = found.lines().find_map(|line| ServerUuid::parse(line.strip_prefix("server ")?));
            match first_owner.and_then(|first_owner| found.strip_prefix(&mark_of(first_owner))) {
                Some(rest) if rest.starts_with("disk ") => Ok(()),
                // Release 113c388 wrote no disk id. Adding one completes the conversion.
                Some("") => {
                    tracing::info!(disk = %shown, "converting the disk from the format of release 113c388");
                    legacy::convert_sidecars(disk, root)
                        .map_err(StartError::io(&format!("convert {shown}")))?;
                    write_mark()
                }
                _ => Err(StartError::named(format!(
                    "disks: {shown} is not a chunk directory that this release supports: mount the right disk, or correct the path"
                ))),
            }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            owner::check_empty(disk, root)?;
            write_mark()
        }
        Err(error) => Err(disk_error(root)(error)),
    }
}

/// Locks the server's own directory.
fn lock(disk: &dyn Disk, data: &Path) -> Result<DirLock, StartError> {
    lock_disk(disk, data).map_err(|error| match error {
        StartError::Io { source, .. } => path_error(data, &source),
        error => error,
    })
}

fn lock_disk(disk: &dyn Disk, root: &Path) -> Result<DirLock, StartError> {
    disk.create_dir_all(root).and_then(|()| DirLock::take(root)).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => StartError::named(format!(
            "{} is in use by another process: stop that one, or name another directory",
            root.display()
        )),
        _ => disk_error(root)(error),
    })
}

/// Wraps an I/O error of a chunk disk as `StartError::Io`, which takes only that disk out of service.
fn disk_error(root: &Path) -> impl FnOnce(io::Error) -> StartError {
    move |source| StartError::Io { action: root.display().to_string(), source }
}

fn path_error(path: &Path, error: &io::Error) -> StartError {
    StartError::named(format!(
        "{}: {error}: check that its file system is mounted and has space, and that the server runs as its owner",
        path.display()
    ))
}

fn read_id(disk: &dyn Disk, path: &Path) -> Result<Option<ClusterId>, StartError> {
    match disk.read_whole(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(path_error(path, &error)),
        Ok(bytes) => {
            let id = std::str::from_utf8(&bytes).ok().and_then(|text| ClusterId::parse(text.trim()));
            id.map(Some).ok_or_else(|| {
                let shown = path.display();
                StartError::named(format!(
                    "{shown} is damaged: remove it, and the server takes the id from cluster_id or its disks"
                ))
            })
        }
    }
}

fn write_id(disk: &dyn Disk, path: &Path, id: ClusterId) -> Result<(), StartError> {
    disk.write_whole(path, format!("{id}\n").as_bytes()).map_err(|error| path_error(path, &error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooseng_env::{FsDisk, SystemEntropy};

    fn load(data: &Path, cluster: Option<u8>) -> Result<Identity, StartError> {
        Identity::load(&FsDisk, &SystemEntropy, data, cluster.map(|byte| ClusterId::from_bytes([byte; 16])))
    }

    #[test]
    fn identity_is_created_once_and_bound_to_cluster() {
        let dir = tempfile::tempdir().unwrap();
        assert!(load(dir.path(), None).unwrap_err().to_string().contains("cluster_id"));
        let first = load(dir.path(), Some(1)).unwrap();
        assert!(load(dir.path(), Some(1)).unwrap_err().to_string().contains("in use by another process"));
        let uuid = first.uuid;
        drop(first);
        assert_eq!(load(dir.path(), None).unwrap().uuid, uuid);
        assert!(load(dir.path(), Some(2)).unwrap_err().to_string().contains("belongs to cluster 0101"));
    }

    #[test]
    fn disk_belongs_to_one_server_and_cluster() {
        let dirs = [(); 4].map(|()| tempfile::tempdir().unwrap());
        let mine = load(dirs[0].path(), Some(1)).unwrap();
        let other = load(dirs[1].path(), Some(1)).unwrap();
        let foreign = load(dirs[2].path(), Some(2)).unwrap();
        let disk = dirs[3].path();
        let claim = |identity: &Identity| identity.claim_disk(&FsDisk, &SystemEntropy, disk);
        drop(claim(&mine).unwrap());
        let mark = std::fs::read(disk.join(IDENTITY_FILE)).unwrap();
        drop(claim(&mine).unwrap());
        assert_eq!(std::fs::read(disk.join(IDENTITY_FILE)).unwrap(), mark, "written once");
        let claim = |identity: &Identity| claim(identity).unwrap_err().to_string();
        assert!(claim(&other).contains("belongs to another server"));
        assert!(claim(&foreign).contains("belongs to another cluster"));
        for identity in &[&foreign, &other] {
            identity.adopt_disk(&FsDisk, disk).unwrap();
        }
        drop(other.claim_disk(&FsDisk, &SystemEntropy, disk).unwrap());
        assert!(
            claim(&mine).contains("belongs to another server") && claim(&foreign).contains("another cluster")
        );
        assert_eq!(std::fs::read(disk.join(IDENTITY_FILE)).unwrap(), mark, "an adoption keeps the mark");
        let non_empty = tempfile::tempdir().unwrap();
        std::fs::write(non_empty.path().join("holiday.jpg"), b"x").unwrap();
        let error = mine.claim_disk(&FsDisk, &SystemEntropy, non_empty.path()).unwrap_err().to_string();
        assert!(error.contains("is not empty"), "{error}");
    }

    #[test]
    fn legacy_disk_is_converted_by_owner_and_newer_format_is_refused() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let mine = load(dirs[0].path(), Some(1)).unwrap();
        let other = load(dirs[1].path(), Some(1)).unwrap();
        let disk = dirs[2].path();
        let path = dirs[2].path().join(IDENTITY_FILE);
        let claim = |identity: &Identity| identity.claim_disk(&FsDisk, &SystemEntropy, disk).map(drop);
        let legacy = format!("mooseng chunks, format 1\ncluster {}\nserver {}\n", mine.cluster, mine.uuid);
        std::fs::write(&path, &legacy).unwrap();
        assert!(claim(&other).unwrap_err().to_string().contains("belongs to another server"));
        claim(&mine).unwrap();
        let number = read_disk_id(&FsDisk, disk).unwrap();
        claim(&mine).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), format!("{legacy}disk {number}\n"));
        std::fs::write(&path, legacy.replace("format 1", "format 2")).unwrap();
        assert!(
            claim(&mine).unwrap_err().to_string().contains("has format 2, this release supports format 1")
        );
    }
}
