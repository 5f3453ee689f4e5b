//! The masters that the leaders have named. The list is stored, so that a server that restarts finds them even if all
//! those in its configuration are gone, or in another region.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use mooseng_env::Disk;
use mooseng_env::known_masters::{KnownMasters, MASTERS_MAX};
use mooseng_protocol::pb;

/// The latest list of masters.
#[derive(Debug)]
pub(crate) struct MasterList {
    disk: Arc<dyn Disk>,
    file: KnownMasters,
    /// The masters in the configuration file.
    configured: Vec<String>,
    /// The masters that a leader has last named, or after a start those of the stored list.
    addresses: BTreeSet<String>,
    /// Masters that followers have named since the root cell's leader last replied.
    hinted: BTreeSet<String>,
    /// Whether the file needs no update.
    is_stored: bool,
    /// The epoch and index of the root cell's state from which the list came.
    position: (u64, u64),
}

impl MasterList {
    /// Loads the list from `data`. It is only a hint, so an unreadable file counts as none.
    pub(crate) fn load(disk: Arc<dyn Disk>, data: &Path, configured: &[String]) -> Self {
        let file = KnownMasters::in_data(data);
        let addresses = file.read(&*disk).into_iter().collect();
        Self {
            disk,
            file,
            configured: configured.to_vec(),
            addresses,
            hinted: BTreeSet::new(),
            is_stored: true,
            position: (0, 0),
        }
    }

    pub(crate) fn addresses(&self) -> BTreeSet<String> {
        &self.addresses | &self.hinted
    }

    /// Adds masters that a follower names. The leader may have moved or joined while this server was away.
    pub(crate) fn hint(&mut self, masters: &[String]) {
        let room = MASTERS_MAX - self.hinted.len();
        self.hinted.extend(masters.iter().take(room).cloned());
    }

    /// Adds the masters in a follower's reply, if it knows more than the last leader did.
    pub(crate) fn hear_follower(&mut self, reply: &pb::HeartbeatReply) {
        if (reply.epoch, reply.root_index) > self.position {
            self.hint(&reply.masters);
        }
    }

    /// Takes the list from the reply of any cell's leader. Returns `false`, and changes nothing, if that master's view
    /// of the root cell is older than the one from which the current list came.
    pub(crate) fn learn(&mut self, reply: &pb::HeartbeatReply) -> bool {
        let position = (reply.epoch, reply.root_index);
        // The list is part of the root cell's state. `follows_root` means that the sender does not lead that cell, so
        // its list may be out of date. The list of the root cell's own leader is always taken.
        if reply.follows_root && position < self.position {
            return false;
        }
        self.position = position;
        if !reply.follows_root {
            self.hinted.clear();
        }
        let addresses = reply.masters.iter().take(MASTERS_MAX).cloned().collect();
        if self.addresses != addresses || !self.is_stored {
            self.addresses = addresses;
            // A failed write is retried at the next heartbeat.
            self.is_stored = self.file.update(&*self.disk, &self.configured, &reply.masters).is_ok();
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
        let disk = MemoryDisk::new(1 << 20);
        let data = Path::new("/data");
        disk.create_dir_all(data).unwrap();
        let load = || MasterList::load(Arc::new(disk.clone()), data, &["m0:1".into()]);
        let reply = |masters: u32, root_index, follows_root| pb::HeartbeatReply {
            masters: (0..masters).map(|number| format!("m{number}:1")).collect(),
            cells: if follows_root { vec![pb::CellEpoch { cell: 1, epoch: 1 }] } else { Vec::new() },
            root_index,
            follows_root,
            ..Default::default()
        };
        let mut list = load();
        assert!(list.learn(&reply(3, 10, false)));
        assert_eq!(load().addresses().len(), 3);
        assert!(!list.learn(&reply(2, 9, true)));
        assert!(list.learn(&reply(20, 11, true)));
        assert_eq!(load().addresses().len(), 20);
    }

    #[test]
    fn followers_add_masters_until_the_leader_replies() {
        let mut list = MasterList::load(Arc::new(MemoryDisk::new(1 << 20)), Path::new("/"), &[]);
        let reply = |master: &str, root_index| pb::HeartbeatReply {
            masters: vec![master.into()],
            root_index,
            ..Default::default()
        };
        list.learn(&reply("old:1", 5));
        list.hear_follower(&reply("stale:1", 4));
        list.hear_follower(&reply("new:1", 6));
        assert_eq!(Vec::from_iter(list.addresses()), ["new:1", "old:1"]);
        list.learn(&reply("last:1", 7));
        assert_eq!(Vec::from_iter(list.addresses()), ["last:1"]);
    }
}
