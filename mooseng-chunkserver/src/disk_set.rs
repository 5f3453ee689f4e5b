//! Locks the server's directories and persists the administrative state of each disk.
//!
//! The states are stored in the server's own directory, keyed by disk id: a removed disk cannot record its own removal,
//! and an empty mount point must not be mistaken for a new disk.

mod mount_points;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mooseng_env::daemon::DirLock;
use mooseng_env::mounts::Mounts;
use mooseng_env::{Disk, Entropy};
use mooseng_types::ClusterId;
use parking_lot::Mutex;

use self::mount_points::MountPoints;
use crate::error::StartError;
use crate::identity::owner::ForeignOwner;
use crate::identity::{Identity, read_disk_id};
use crate::store::{DiskState, IDENTITY_FILE};

/// The file in the server's directory.
const FILE: &str = "disks";
const FIRST_LINE: &str = "mooseng disks, format 1";
/// The advice for a directory that cannot be claimed. The command checks the mount before it changes the owner.
const REMEDY: &str = "mount a working disk there, and run `mooseng disk add DIR` on its machine";
const STATE_NAMES: [(DiskState, &str); 4] = [
    (DiskState::ReadWrite, "read-write"),
    (DiskState::ReadOnly, "read-only"),
    (DiskState::Draining, "draining"),
    (DiskState::Removed, "removed"),
];

/// The recorded state of a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
struct DiskRecord {
    /// The disk's own id, which merely has the same form as a cluster's.
    disk: ClusterId,
    state: DiskState,
    root: PathBuf,
}

/// The directories of this server.
#[derive(Debug)]
pub(crate) struct DiskSet {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    inner: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// Holds the lock on the server's own directory; `None` once the server has stopped.
    identity: Option<Arc<Identity>>,
    /// Read-write disks have no record.
    records: Vec<DiskRecord>,
    locks: Vec<(PathBuf, DirLock)>,
    mount_points: MountPoints,
    missing: BTreeMap<PathBuf, MissingDisk>,
}

/// A disk without which the server has started.
#[derive(Debug)]
struct MissingDisk {
    reason: String,
    /// The id of the disk that was last seen in its directory, if any. `DiskSet::appeared` offers only another one.
    tried: Option<ClusterId>,
}

/// Describes a mount point without its file system.
pub(crate) fn not_mounted(point: &Path) -> String {
    format!("{} is not mounted: mount the disk there", point.display())
}

impl DiskSet {
    /// Locks the directories of all disks except removed ones. `data` is the server's own directory. A disk that
    /// [is missing](Self::why_missing) is returned as removed, so that the store does not access it.
    pub(crate) fn open(
        identity: Identity,
        disk: Arc<dyn Disk>,
        entropy: &dyn Entropy,
        data: &Path,
        roots: &[PathBuf],
    ) -> Result<(Self, Vec<DiskState>), StartError> {
        let path = data.join(FILE);
        let state = State {
            identity: Some(Arc::new(identity)),
            records: read(&*disk, &path)?,
            locks: Vec::new(),
            mount_points: MountPoints::load(&*disk, data, roots),
            missing: BTreeMap::new(),
        };
        let set = Self { disk, path, inner: Mutex::new(state) };
        // A server that has only another cluster's disks is misconfigured as a whole. Locking such a disk fails, which
        // ends the start with that error, whereas `open_disk` would start without the disk.
        if roots.iter().all(|root| set.foreign_owner(root) == Some(ForeignOwner::Cluster)) {
            for root in roots {
                set.lock(entropy, root)?;
            }
        }
        let states = roots.iter().map(|root| set.open_disk(entropy, root)).collect::<Result<_, _>>()?;
        Ok((set, states))
    }

    fn open_disk(&self, entropy: &dyn Entropy, root: &Path) -> Result<DiskState, StartError> {
        let id = read_disk_id(&*self.disk, root);
        // A disk with a different id is a replacement, not an empty mount point.
        let is_removed = |record: &DiskRecord| {
            record.state == DiskState::Removed && record.root == root && id.is_none_or(|id| id == record.disk)
        };
        if self.inner.lock().records.iter().any(is_removed) {
            return Ok(DiskState::Removed);
        }
        let foreign = self.foreign_owner(root).map(|foreign| format!("the disk {}", foreign.advice()));
        let reason = match foreign.or_else(|| self.why_absent(root)) {
            Some(reason) => reason,
            None => match self.lock(entropy, root) {
                Ok(()) => return Ok(self.state_of(id)),
                Err(error @ StartError::Io { .. }) => format!("{error}: {REMEDY}"),
                Err(error) => return Err(error),
            },
        };
        tracing::error!(disk = %root.display(), reason, "starting without a disk");
        self.inner.lock().missing.insert(root.to_owned(), MissingDisk { reason, tried: id });
        Ok(DiskState::Removed)
    }

    /// Returns why the directory seems to have lost its disk, so that a start must not make a new disk of it. Returns
    /// `None` if it has a disk's identity file, or may become a new disk.
    fn why_absent(&self, root: &Path) -> Option<String> {
        if self.disk.read_whole(&root.join(IDENTITY_FILE)).is_ok_and(|mark| mark.starts_with(b"mooseng")) {
            return None;
        }
        let earlier_mount_point = self.inner.lock().mount_points.of(root);
        if let Some(point) = Mounts::read().missing(root, earlier_mount_point.as_deref()) {
            return Some(not_mounted(&point));
        }
        // A directory that once held a disk and has no identity file is probably an empty mount point. If it has been
        // deleted, it is no mount point, and is created again.
        let is_deleted = self.disk.device(root).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        let reason = "the disk is not mounted or cannot be read: mount it, or mount a new one and run `mooseng disk replace DIR` on its machine";
        (earlier_mount_point.is_some() && !is_deleted).then(|| reason.to_owned())
    }

    fn state_of(&self, id: Option<ClusterId>) -> DiskState {
        let inner = self.inner.lock();
        let known =
            inner.records.iter().find(|record| Some(record.disk) == id && record.state != DiskState::Removed);
        known.map_or(DiskState::ReadWrite, |record| record.state)
    }

    /// Returns why the server has started without this disk.
    pub(crate) fn why_missing(&self, root: &Path) -> Option<String> {
        self.inner.lock().missing.get(root).map(|disk| disk.reason.clone())
    }

    /// Returns the state of a missing disk that is now mounted. It does so only once per mount, because the caller then
    /// scans the disk, and repeating a scan that fails would be costly.
    pub(crate) fn appeared(&self, root: &Path) -> Option<DiskState> {
        // Only a missing disk can appear, so the directories of the others are not read.
        self.why_missing(root)?;
        let id = read_disk_id(&*self.disk, root);
        let tried = std::mem::replace(&mut self.inner.lock().missing.get_mut(root)?.tried, id);
        (id.is_some() && id != tried).then(|| self.state_of(id))
    }

    /// Fails if the directory is missing or, without `force`, looks like a mount point without its disk.
    pub(crate) fn check_mounted(&self, root: &Path, force: bool) -> Result<(), String> {
        let shown = root.display();
        self.disk.device(root).map_err(|error| format!("{shown}: {error}: mount the disk there first"))?;
        if force || read_disk_id(&*self.disk, root).is_some() {
            return Ok(());
        }
        let earlier_mount_point = self.inner.lock().mount_points.of(root);
        let mounts = Mounts::read();
        match mounts.missing(root, earlier_mount_point.as_deref()) {
            Some(point) => Err(not_mounted(&point)),
            // Only `/` has no parent.
            None if mounts.point_of(root).parent().is_none()
                && self.inner.lock().mount_points.avoid_root() =>
            {
                Err(format!(
                    "{shown} is on the root file system, unlike the other disks: mount the disk there first"
                ))
            }
            None => Ok(()),
        }
    }

    /// Locks the directory of a removed or failed disk, which may have been replaced.
    pub(crate) fn claim(&self, entropy: &dyn Entropy, root: &Path) -> Result<(), StartError> {
        // A missing directory is created only at startup.
        self.check_mounted(root, true).map_err(StartError::named)?;
        self.release(root);
        self.lock(entropy, root).map_err(|error| match &error {
            StartError::Io { source, .. } if source.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                StartError::named(format!(
                    "{error}: mount the disk for writing, and outside /usr, /boot and /etc"
                ))
            }
            StartError::Io { .. } => StartError::named(format!("{error}: {REMEDY}")),
            _ => error,
        })
    }

    fn identity(&self) -> Result<Arc<Identity>, StartError> {
        self.inner.lock().identity.clone().ok_or_else(|| StartError::named("the server is stopping".into()))
    }

    fn foreign_owner(&self, root: &Path) -> Option<ForeignOwner> {
        self.identity().ok()?.foreign_owner(&*self.disk, root)
    }

    /// Makes the disk at `root` this server's, if it belongs to another server of the cluster.
    pub(crate) fn adopt(&self, root: &Path) -> Result<(), StartError> {
        self.identity()?.adopt_disk(&*self.disk, root)
    }

    /// Claims a directory. The disk may hang, so the state stays unlocked meanwhile.
    fn lock(&self, entropy: &dyn Entropy, root: &Path) -> Result<(), StartError> {
        let lock = self.identity()?.claim_disk(&*self.disk, entropy, root)?;
        let mut inner = self.inner.lock();
        inner.locks.push((root.to_owned(), lock));
        inner.mount_points.record(&*self.disk, root);
        Ok(())
    }

    /// Unlocks a disk's directory so that it can be unmounted.
    pub(crate) fn release(&self, root: &Path) {
        self.inner.lock().locks.retain(|(other, _)| other != root);
    }

    /// Unlocks all directories after the server has stopped.
    pub(crate) fn release_all(&self) {
        let mut inner = self.inner.lock();
        inner.locks.clear();
        inner.identity = None;
    }

    /// Durably records the state of the disk at `root`.
    pub(crate) fn save_state(&self, root: &Path, state: DiskState) -> io::Result<()> {
        if root.to_str().is_none_or(|root| root.contains('\n')) {
            return Err(io::Error::other("the directory's name is not one line of UTF-8"));
        }
        let id = read_disk_id(&*self.disk, root);
        let mut inner = self.inner.lock();
        inner.missing.remove(root);
        // If the disk's id cannot be read, that of the directory's earlier record is used.
        let earlier = inner.records.iter().find(|record| record.root == root).map(|record| record.disk);
        let id = id.or(earlier);
        let mut records = inner.records.clone();
        records.retain(|record| record.root != root && Some(record.disk) != id);
        if state != DiskState::ReadWrite {
            // A failed disk's id may be unreadable; no disk has the zero id.
            let disk = id.unwrap_or(ClusterId::from_bytes([0; 16]));
            records.push(DiskRecord { disk, state, root: root.to_owned() });
        }
        self.disk.write_whole(&self.path, encode(&records).as_bytes())?;
        inner.records = records;
        Ok(())
    }
}

fn encode(records: &[DiskRecord]) -> String {
    let word = |state| STATE_NAMES.iter().find(|(known, _)| *known == state).map_or("", |(_, word)| word);
    let line =
        |record: &DiskRecord| format!("{} {} {}\n", record.disk, word(record.state), record.root.display());
    records.iter().fold(format!("{FIRST_LINE}\n"), |text, record| text + &line(record))
}

fn decode(text: &str) -> Option<Vec<DiskRecord>> {
    let mut lines = text.lines();
    if lines.next() != Some(FIRST_LINE) {
        return None;
    }
    let parse_record = |line: &str| {
        let mut fields = line.splitn(3, ' ');
        let disk = ClusterId::parse(fields.next()?)?;
        let word = fields.next()?;
        let (state, _) = STATE_NAMES.iter().find(|(_, name)| *name == word)?;
        Some(DiskRecord { disk, state: *state, root: fields.next()?.into() })
    };
    lines.map(parse_record).collect()
}

fn read(disk: &dyn Disk, path: &Path) -> Result<Vec<DiskRecord>, StartError> {
    let shown = path.display();
    match disk.read_whole(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(StartError::named(format!("{shown}: {error}"))),
        Ok(bytes) => std::str::from_utf8(&bytes).ok().and_then(decode).ok_or_else(|| {
            StartError::named(format!(
                "{shown} is damaged: remove it, then mark the read-only, draining and removed disks again"
            ))
        }),
    }
}

#[cfg(test)]
mod tests {
    use mooseng_env::{FsDisk, SystemEntropy};

    use super::*;

    fn take(data: &Path, roots: &[PathBuf]) -> Result<(DiskSet, Vec<DiskState>), StartError> {
        let disk: Arc<dyn Disk> = Arc::new(FsDisk);
        let identity = Identity::load(&*disk, &SystemEntropy, data, Some(ClusterId::from_bytes([1; 16])))?;
        DiskSet::open(identity, disk, &SystemEntropy, data, roots)
    }

    #[test]
    fn disk_state_follows_disk_across_restart() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let roots = ["a b", "c"].map(|name| dir.path().join(name));
        let (disk_set, states) = take(&data, &roots).unwrap();
        assert_eq!(states, [DiskState::ReadWrite; 2]);
        disk_set.save_state(&roots[0], DiskState::ReadOnly).unwrap();
        disk_set.save_state(&roots[1], DiskState::Draining).unwrap();
        drop(disk_set);
        let (disk_set, states) = take(&data, &roots).unwrap();
        assert_eq!(states, [DiskState::ReadOnly, DiskState::Draining]);
        disk_set.save_state(&roots[1], DiskState::ReadWrite).unwrap();
        drop(disk_set);
        std::fs::rename(&roots[0], dir.path().join("elsewhere")).unwrap();
        std::fs::rename(&roots[1], &roots[0]).unwrap();
        std::fs::rename(dir.path().join("elsewhere"), &roots[1]).unwrap();
        assert_eq!(take(&data, &roots).unwrap().1, [DiskState::ReadWrite, DiskState::ReadOnly]);
    }

    #[test]
    fn removed_disk_directory_is_untouched_until_claimed_or_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let root = dir.path().join("disk");
        let roots = std::slice::from_ref(&root);
        let (disk_set, _) = take(&data, roots).unwrap();
        disk_set.save_state(&root, DiskState::Removed).unwrap();
        disk_set.release(&root);
        drop(DirLock::take(&root).unwrap());
        std::fs::remove_dir_all(&root).unwrap();
        drop(disk_set);
        let (disk_set, states) = take(&data, roots).unwrap();
        assert_eq!((states, root.exists()), (vec![DiskState::Removed], false));
        assert!(disk_set.claim(&SystemEntropy, &root).unwrap_err().to_string().contains("mount the disk"));
        std::fs::create_dir(&root).unwrap();
        disk_set.claim(&SystemEntropy, &root).unwrap();
        drop(disk_set);
        let (disk_set, states) = take(&data, roots).unwrap();
        assert_eq!(states, [DiskState::ReadWrite], "it is another disk");
        disk_set.save_state(&root, DiskState::ReadWrite).unwrap();
        assert!(disk_set.inner.lock().records.is_empty());
        drop(disk_set);
        std::fs::write(data.join(FILE), "mooseng disks, format 2\n").unwrap();
        assert!(take(&data, roots).unwrap_err().to_string().contains("is damaged"));
    }
}
