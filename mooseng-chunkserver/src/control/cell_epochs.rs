//! Tracks the epoch of each cell's group, as [`super::epoch`] does for the root cell. A master that a forced recovery
//! has excluded from one cell may still lead others, so only its commands for that cell's chunks are ignored.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mooseng_env::Disk;
use mooseng_protocol::pb;
use mooseng_types::CellId;
use parking_lot::{Mutex, MutexGuard};

use crate::error::StartError;

/// The file in the data directory. Each line has a cell and its epoch, separated by a space.
const FILE: &str = "cell-epochs";
/// The epoch of a group that was never force-recovered. It is not recorded.
const FIRST_EPOCH: u64 = 1;

/// The epochs of the cells that a master hosts; `None` until its first heartbeat reply on a connection.
pub(crate) type StatedEpochs = Option<BTreeMap<CellId, u64>>;

/// The highest epoch seen of each cell that was force-recovered.
#[derive(Debug)]
pub(crate) struct CellEpochs {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    highest: Mutex<BTreeMap<CellId, u64>>,
    /// The epochs in the file; they lag while it cannot be written.
    stored: Mutex<BTreeMap<CellId, u64>>,
}

impl CellEpochs {
    /// Loads the epochs from `data`.
    pub(crate) fn load(disk: Arc<dyn Disk>, data: &Path) -> Result<Self, StartError> {
        let path = data.join(FILE);
        let parse = |line: &str| {
            let (cell, epoch) = line.split_once(' ')?;
            Some((CellId::from_raw(cell.parse().ok()?), epoch.parse().ok()?))
        };
        let highest: BTreeMap<CellId, u64> = match disk.read_whole(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(StartError::named(format!("{}: {error}", path.display()))),
            Ok(bytes) => String::from_utf8_lossy(&bytes).lines().map(parse).collect::<Option<_>>().ok_or_else(|| {
                let shown = path.display();
                StartError::named(format!(
                    "{shown} is damaged: copy it from another chunkserver, or delete it once the masters that were excluded from a cell are stopped"
                ))
            })?,
        };
        Ok(Self { disk, path, stored: Mutex::new(highest.clone()), highest: Mutex::new(highest) })
    }

    fn highest(&self) -> MutexGuard<'_, BTreeMap<CellId, u64>> {
        self.highest.lock()
    }

    /// Returns the highest epoch of any cell; 0 if none was recovered.
    pub(crate) fn highest_of_all(&self) -> u64 {
        self.highest().values().copied().max().unwrap_or(0)
    }

    /// Records the epochs in a heartbeat reply, and returns them. A failed write is retried at the next heartbeat.
    pub(crate) fn observe(&self, cells: &[pb::CellEpoch]) -> StatedEpochs {
        let parse =
            |stated: &pb::CellEpoch| Some((CellId::from_raw(stated.cell.try_into().ok()?), stated.epoch));
        let stated: BTreeMap<CellId, u64> = cells.iter().filter_map(parse).collect();
        let mut stored = self.stored.lock();
        let mut highest = self.highest();
        let mut is_new = false;
        for (&cell, &epoch) in &stated {
            if epoch > highest.get(&cell).copied().unwrap_or(FIRST_EPOCH) {
                highest.insert(cell, epoch);
                is_new = true;
            }
        }
        let wanted = highest.clone();
        // `obeys` takes this lock for each command, and must not wait for the write below.
        drop(highest);
        if *stored != wanted {
            let lines: Vec<String> =
                wanted.iter().map(|(cell, epoch)| format!("{} {epoch}\n", cell.raw())).collect();
            match self.disk.write_whole(&self.path, lines.concat().as_bytes()) {
                Ok(()) => *stored = wanted,
                Err(error) if is_new => {
                    let path = self.path.display();
                    tracing::warn!(%path, %error, "failed to store the cells' epochs; retrying, but a restart before then loses them");
                }
                // A failed retry is not logged, because it would be at every heartbeat.
                Err(_) => {}
            }
        }
        Some(stated)
    }

    /// Whether a master with these epochs is obeyed for a cell's chunks. Every master is, unless the cell was
    /// force-recovered. Then the master must have stated its epochs, and that of the cell must not be below the highest
    /// seen. A master that states none for the cell does not host it, and is obeyed too: it sends commands for that
    /// cell only as the root cell's leader, after the cell was removed.
    pub(crate) fn obeys(&self, stated: &StatedEpochs, cell: CellId) -> bool {
        self.highest().get(&cell).is_none_or(|highest| {
            stated.as_ref().is_some_and(|stated| stated.get(&cell).is_none_or(|epoch| epoch >= highest))
        })
    }
}

#[cfg(test)]
mod tests {
    use mooseng_env::MemoryDisk;

    use super::*;

    #[test]
    fn excluded_master_is_ignored_for_that_cell_only() {
        let disk = MemoryDisk::new(1 << 20);
        let data = Path::new("/data");
        disk.create_dir_all(data).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        let load = || CellEpochs::load(Arc::new(disk.clone()), data);
        let hosts = |first| [pb::CellEpoch { cell: 1, epoch: first }, pb::CellEpoch { cell: 2, epoch: 1 }];
        load().unwrap().observe(&hosts(2));
        disk.power_cut(|| false);

        let epochs = load().unwrap();
        let obeyed =
            |stated: StatedEpochs| [0, 1, 2].map(|cell| epochs.obeys(&stated, CellId::from_raw(cell)));
        assert_eq!(obeyed(None), [true, false, true], "before the first heartbeat");
        assert_eq!(obeyed(epochs.observe(&hosts(1))), [true, false, true]);
        assert_eq!(obeyed(epochs.observe(&hosts(2))), [true; 3]);
        assert_eq!(obeyed(epochs.observe(&[])), [true; 3]);

        disk.write_whole(&data.join(FILE), b"1 two\n").unwrap();
        assert!(load().unwrap_err().to_string().contains("/data/cell-epochs is damaged"));
    }
}
