//! The masters that the leaders have named. In a cluster with cells the list is stored, so that a server that restarts
//! in an isolated region finds the masters there even if its configuration names only others.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mooseng_env::Disk;
use mooseng_protocol::pb;

/// The file in the data directory, with one address per line.
const FILE: &str = "known-masters";
/// Maximum number of masters in a cluster.
const MASTERS_MAX: usize = 256;

/// The latest list of masters.
#[derive(Debug)]
pub(crate) struct MasterList {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    addresses: BTreeSet<String>,
    /// The addresses in the file, if there is one.
    stored: Option<BTreeSet<String>>,
    /// The epoch and index of the root cell's state from which the list came.
    position: (u64, u64),
}

impl MasterList {
    /// Loads the list from `data`. It is only a hint, so an unreadable file counts as none.
    pub(crate) fn load(disk: Arc<dyn Disk>, data: &Path) -> Self {
        let path = data.join(FILE);
        let text = disk.read_whole(&path).ok().and_then(|bytes| String::from_utf8(bytes.to_vec()).ok());
        let stored: Option<BTreeSet<String>> =
            text.map(|text| text.lines().take(MASTERS_MAX).map(str::to_owned).collect());
        Self { disk, path, addresses: stored.clone().unwrap_or_default(), stored, position: (0, 0) }
    }

    pub(crate) fn addresses(&self) -> &BTreeSet<String> {
        &self.addresses
    }

    /// Takes the list from a leader's reply. Returns `false`, and changes nothing, if the reply comes from an older copy
    /// of the root cell than an earlier one.
    pub(crate) fn learn(&mut self, reply: &pb::HeartbeatReply) -> bool {
        let position = (reply.epoch, reply.root_index);
        if reply.follows_root && position < self.position {
            return false;
        }
        self.position = position;
        self.addresses = reply.masters.iter().take(MASTERS_MAX).cloned().collect();
        let is_kept = self.stored.is_some() || !reply.cells.is_empty();
        if is_kept && self.stored.as_ref() != Some(&self.addresses) {
            let lines: Vec<String> = self.addresses.iter().map(|address| format!("{address}\n")).collect();
            // A failed write is retried at the next heartbeat.
            if self.disk.write_whole(&self.path, lines.concat().as_bytes()).is_ok() {
                self.stored = Some(self.addresses.clone());
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use mooseng_env::MemoryDisk;

    use super::*;

    #[test]
    fn newest_list_wins_and_survives_restart() {
        let (disk, data) = (MemoryDisk::new(1 << 20), Path::new("/data"));
        disk.create_dir_all(data).unwrap();
        let load = || MasterList::load(Arc::new(disk.clone()), data);
        let reply = |masters: u32, root_index, follows_root| pb::HeartbeatReply {
            masters: (0..masters).map(|number| format!("m{number}:1")).collect(),
            cells: if follows_root { vec![pb::CellEpoch { cell: 1, epoch: 1 }] } else { Vec::new() },
            root_index,
            follows_root,
            ..Default::default()
        };
        let mut list = load();
        assert!(list.learn(&reply(3, 10, false)));
        assert!(load().addresses().is_empty(), "nothing is stored without cells");
        assert!(!list.learn(&reply(2, 9, true)));
        assert!(list.learn(&reply(20, 11, true)));
        assert_eq!(load().addresses().len(), 20);
    }
}
