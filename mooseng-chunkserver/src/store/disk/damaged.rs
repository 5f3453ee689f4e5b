//! Keeps a disk's damaged copies in a separate directory. A copy stays broken across restarts until a good one replaces
//! it or the masters delete it. Until then its intact blocks can be read (`store/salvage.rs`).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mooseng_env::Disk;
use mooseng_env::disk::OpenMode;
use mooseng_types::{CHUNK_SIZE, ChunkVersion, ClusterId, ReplicaId};
use parking_lot::Mutex;

use super::errors::is_full;

use crate::store::name::{DATA, META, Stem};
use crate::store::quarantine::CopyPaths;
use crate::store::sidecar::{HEADER_SIZE, Header};

/// The directory below the disk's root.
pub(super) const DAMAGED: &str = "damaged";
/// The file name suffix once the copy has been replaced or deleted.
const OLD: &str = "old";

/// Bad blocks that are remembered for one replica. A failed repair ends at a block that all its sources have just found
/// bad, so the latest are enough to show that it cannot succeed.
const BAD_BLOCKS_MAX: usize = 16;

/// A damaged replica whose sidecar is clean, so that each block can still be verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Salvageable {
    /// The number in the names of its files.
    number: u64,
    pub(crate) version: ChunkVersion,
    pub(in crate::store) length: u64,
    /// The blocks that reads have found damaged since startup, oldest first.
    pub(crate) bad_blocks: Vec<u32>,
}

/// The directory of damaged copies, and its index.
#[derive(Debug)]
pub(in crate::store) struct Damaged {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    cluster: ClusterId,
    /// Counts the copies moved here, to give each a unique name.
    moved: AtomicU64,
    /// The broken copies that have not been replaced. The value is `None` if no block of the copy can be salvaged.
    broken: Mutex<BTreeMap<ReplicaId, Option<Salvageable>>>,
}

impl Damaged {
    pub(in crate::store) fn new(disk: Arc<dyn Disk>, root: &Path, cluster: ClusterId) -> Self {
        Self {
            disk,
            directory: root.join(DAMAGED),
            cluster,
            moved: AtomicU64::new(0),
            broken: Mutex::default(),
        }
    }

    /// Scans the directory.
    pub(in crate::store) fn load(&self) -> io::Result<()> {
        let files = self.disk.list(&self.directory)?;
        self.moved.store(files.len() as u64, Ordering::Relaxed);
        self.broken.lock().clear();
        let mut copies: Vec<_> = files.iter().filter_map(|path| broken_by(path)).collect();
        // The data file and the sidecar of a copy each give an item.
        copies.dedup();
        for (replica, number) in copies {
            self.mark(replica);
            self.inspect(replica, number);
        }
        Ok(())
    }

    /// Records a broken replica as salvageable if its header is clean and shows no lost writes. Of several damaged
    /// copies of one replica, the highest version is kept.
    fn inspect(&self, replica: ReplicaId, number: u64) {
        let mut sector = [0; HEADER_SIZE];
        let meta = self.disk.open(&self.path(replica, number, META), OpenMode::Read);
        let read = meta.and_then(|meta| meta.read_exact_at(&mut sector, 0));
        let Some(header) = read.ok().and_then(|()| Header::decode(&sector).ok()) else { return };
        let version = header.version;
        let length = u64::from(header.length);
        let is_complete = !(header.dirty || header.interrupted || header.in_doubt);
        if (header.part, header.cluster) == (replica, self.cluster)
            && is_complete
            && length <= CHUNK_SIZE
            && let Some(known) = self.broken.lock().get_mut(&replica)
            && known.as_ref().is_none_or(|known| known.version <= version)
        {
            *known = Some(Salvageable { number, version, length, bad_blocks: Vec::new() });
        }
    }

    fn path(&self, replica: ReplicaId, number: u64, extension: &str) -> PathBuf {
        self.directory.join(format!("{}.{number}.{extension}", Stem(replica)))
    }

    /// The path of the data file (`data`) or the sidecar (`meta`) of a salvageable replica.
    pub(in crate::store) fn path_of(
        &self,
        replica: ReplicaId,
        damaged_copy: &Salvageable,
        extension: &str,
    ) -> PathBuf {
        self.path(replica, damaged_copy.number, extension)
    }

    /// The replica, if its intact blocks can be read.
    pub(in crate::store) fn salvageable(&self, replica: ReplicaId) -> Option<Salvageable> {
        self.broken.lock().get(&replica).cloned().flatten()
    }

    /// Records that a block is damaged. Returns whether that is new.
    pub(in crate::store) fn record_bad_block(&self, replica: ReplicaId, block: u32) -> bool {
        let mut broken = self.broken.lock();
        let Some(Some(Salvageable { bad_blocks, .. })) = broken.get_mut(&replica) else { return false };
        let is_new = !bad_blocks.contains(&block);
        // The block moves to the end of the list, and the oldest ones make room for it.
        bad_blocks.retain(|other| *other != block);
        bad_blocks.drain(..bad_blocks.len().saturating_sub(BAD_BLOCKS_MAX - 1));
        bad_blocks.push(block);
        is_new
    }

    /// Records that a file of the replica is gone. Returns whether that is new.
    pub(in crate::store) fn mark_unsalvageable(&self, replica: ReplicaId) -> bool {
        self.broken.lock().get_mut(&replica).and_then(Option::take).is_some()
    }

    /// Marks a copy as broken.
    pub(in crate::store) fn mark(&self, replica: ReplicaId) {
        self.broken.lock().entry(replica).or_default();
    }

    /// Moves a copy's remaining files here. With `is_old`, they do not mark the copy as broken. Files stay where they
    /// are if a full disk has no room for their new names.
    pub(in crate::store) fn move_in(
        &self,
        replica: ReplicaId,
        paths: &CopyPaths,
        is_old: bool,
    ) -> io::Result<()> {
        // The two files must get the same number, even if a crash came between their moves.
        let earlier_number = if is_old { None } else { self.interrupted_move(replica, paths) };
        let number = earlier_number.unwrap_or_else(|| self.moved.fetch_add(1, Ordering::Relaxed));
        let suffix = if is_old { format!(".{OLD}") } else { String::new() };
        let mut result = Ok(());
        for (path, extension) in [(&paths.data, DATA), (&paths.meta, META)] {
            let here = self.path(replica, number, &format!("{extension}{suffix}"));
            match self.disk.rename(path, &here) {
                // Failing the disk would take all its intact copies away. A later read finds the damage again.
                Err(error) if is_full(&error) => {
                    tracing::warn!(path = %path.display(), %error, "failed to move a file aside; it stays until its copy is replaced");
                    break;
                }
                Err(error) if error.kind() != io::ErrorKind::NotFound => result = Err(error),
                _ => {}
            }
        }
        if !is_old {
            self.inspect(replica, number);
        }
        // The next start must also see the copy as broken.
        let synced = self.disk.sync_dir(&self.directory);
        result?;
        synced
    }

    /// Returns the number of a copy's data file if a crash has left it here without its sidecar.
    fn interrupted_move(&self, replica: ReplicaId, paths: &CopyPaths) -> Option<u64> {
        let opened = self.disk.open(&paths.data, OpenMode::Read);
        let has_data_moved = opened.is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if !has_data_moved {
            return None;
        }
        let files = self.disk.list(&self.directory).ok()?;
        let numbers = files.iter().filter_map(|path| broken_by(path)).filter(|(of, _)| *of == replica);
        numbers
            .map(|(_, number)| number)
            .filter(|number| !files.contains(&self.path(replica, *number, META)))
            .max()
    }

    /// Lists the broken copies.
    pub(in crate::store) fn list(&self) -> Vec<ReplicaId> {
        self.broken.lock().keys().copied().collect()
    }

    /// Whether the copy is broken.
    pub(in crate::store) fn has(&self, replica: ReplicaId) -> bool {
        self.broken.lock().contains_key(&replica)
    }

    /// Clears the broken mark of a replaced or deleted copy. Its files remain for manual inspection.
    pub(in crate::store) fn unmark(&self, replica: ReplicaId) {
        if self.broken.lock().remove(&replica).is_none() {
            return;
        }
        let renamed = self.disk.list(&self.directory).and_then(|files| {
            for path in files.iter().filter(|path| broken_by(path).is_some_and(|(of, _)| of == replica)) {
                let mut old = path.clone().into_os_string();
                old.push(format!(".{OLD}"));
                self.disk.rename(path, Path::new(&old))?;
            }
            self.disk.sync_dir(&self.directory)
        });
        if let Err(error) = renamed {
            tracing::warn!(copy = %replica, %error, "failed to clear a damage marker; the next start treats the copy as broken unless a good one exists");
        }
    }
}

/// Returns the copy that a file marks as broken and the number in its name, or `None` if it marks none.
fn broken_by(path: &Path) -> Option<(ReplicaId, u64)> {
    let (replica, rest) = Stem::split(path.file_name()?.to_str()?)?;
    let (number, extension) = rest.split_once('.')?;
    [DATA, META].contains(&extension).then_some((replica, number.parse().ok()?))
}
