//! Locks the server's directories and persists the administrative state of each disk.
//!
//! The states are stored in the server's own directory, keyed by disk id: a removed disk cannot record its own removal,
//! and an empty mount point must not be mistaken for a new disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mooseng_env::daemon::DirLock;
use mooseng_env::{Disk, Entropy};
use mooseng_types::ClusterId;
use parking_lot::Mutex;

use crate::error::StartError;
use crate::identity::{Identity, read_disk_id};
use crate::store::DiskState;

/// The file in the server's directory.
const FILE: &str = "disks";
const FIRST_LINE: &str = "mooseng disks, format 1";
const STATE_NAMES: [(DiskState, &str); 4] = [
    (DiskState::ReadWrite, "read-write"),
    (DiskState::ReadOnly, "read-only"),
    (DiskState::Draining, "draining"),
    (DiskState::Removed, "removed"),
];

/// The recorded state of a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
struct DiskRecord {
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
    identity: Option<Identity>,
    /// Read-write disks have no record.
    records: Vec<DiskRecord>,
    locks: Vec<(PathBuf, DirLock)>,
}

impl DiskSet {
    /// Locks the directories of all disks except removed ones. `data` is the server's own directory.
    pub(crate) fn open(
        identity: Identity,
        disk: Arc<dyn Disk>,
        entropy: &dyn Entropy,
        data: &Path,
        roots: &[PathBuf],
    ) -> Result<(Self, Vec<DiskState>), StartError> {
        let path = data.join(FILE);
        let records = read(&*disk, &path)?;
        let (mut locks, mut states) = (Vec::new(), Vec::new());
        for root in roots {
            let id = read_disk_id(&*disk, root);
            let removed = |it: &&DiskRecord| it.state == DiskState::Removed && it.root == *root;
            // A disk with a different id is a replacement, not an empty mount point.
            if records.iter().filter(removed).any(|it| id.is_none_or(|id| id == it.disk)) {
                states.push(DiskState::Removed);
                continue;
            }
            locks.push((root.clone(), identity.claim_disk(&*disk, entropy, root)?));
            let known = records.iter().find(|it| Some(it.disk) == id && it.state != DiskState::Removed);
            states.push(known.map_or(DiskState::ReadWrite, |it| it.state));
        }
        let inner = Mutex::new(State { identity: Some(identity), records, locks });
        Ok((Self { disk, path, inner }, states))
    }

    /// Locks the directory of a removed or failed disk, which may have been replaced.
    pub(crate) fn claim(&self, entropy: &dyn Entropy, root: &Path) -> Result<(), StartError> {
        // A missing directory is created only at startup.
        self.disk.list(root).map_err(|error| {
            StartError::named(format!("{}: {error}: mount the disk there first", root.display()))
        })?;
        let mut inner = self.inner.lock();
        inner.locks.retain(|(other, _)| other != root);
        let identity =
            inner.identity.as_ref().ok_or_else(|| StartError::named("the server is stopping".into()))?;
        let lock = identity.claim_disk(&*self.disk, entropy, root)?;
        inner.locks.push((root.to_owned(), lock));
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
        let mut inner = self.inner.lock();
        let earlier = inner.records.iter().find(|it| it.root == root).map(|it| it.disk);
        let id = read_disk_id(&*self.disk, root).or(earlier);
        let mut records = inner.records.clone();
        records.retain(|it| it.root != root && Some(it.disk) != id);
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
    let word = |state| STATE_NAMES.iter().find(|(it, _)| *it == state).map_or("", |(_, word)| word);
    let line = |it: &DiskRecord| format!("{} {} {}\n", it.disk, word(it.state), it.root.display());
    records.iter().fold(format!("{FIRST_LINE}\n"), |text, it| text + &line(it))
}

fn decode(text: &str) -> Option<Vec<DiskRecord>> {
    let mut lines = text.lines();
    lines.next().filter(|line| *line == FIRST_LINE)?;
    let records = |line: &str| {
        let mut fields = line.splitn(3, ' ');
        let disk = ClusterId::parse(fields.next()?)?;
        let word = fields.next()?;
        let (state, _) = STATE_NAMES.iter().find(|(_, it)| *it == word)?;
        Some(DiskRecord { disk, state: *state, root: fields.next()?.into() })
    };
    lines.map(records).collect()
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
        let (data, roots) = (dir.path().join("data"), ["a b", "c"].map(|name| dir.path().join(name)));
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
        let (data, root) = (dir.path().join("data"), dir.path().join("disk"));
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
