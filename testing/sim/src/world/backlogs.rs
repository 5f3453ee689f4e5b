//! Keeps the leaders' backlogs of purged entries, as their threads do. Only some scenarios give them the space.

use std::collections::BTreeMap;

use mooseng_master::raft::{BacklogWork, Block};
use mooseng_types::CellId;

use super::World;

#[derive(Debug, Default)]
pub(super) struct Backlogs {
    /// What happens to a block that is read, if the masters have space for backlogs.
    on_read: Option<fn(&mut Block)>,
    /// By master, process and cell.
    blocks: BTreeMap<(u64, u64, CellId), Vec<Block>>,
    pub(super) blocks_read: u64,
    /// Whether the scenario follows one snapshot's transfer, so that none is lost by chance.
    pub(super) needs_transfer: bool,
}

impl Backlogs {
    pub(super) fn enable(&mut self, on_read: fn(&mut Block)) {
        self.on_read = Some(on_read);
    }
}

impl World {
    /// Does the work that a master's core has for its backlogs.
    pub(super) fn tend_backlogs(&mut self, id: u64, incarnation: u64) {
        let Some(on_read) = self.backlogs.on_read else { return };
        let mut work = Vec::new();
        self.with_core(id, |core, now| {
            core.set_backlog_space(true);
            work = core.take_backlog_work(now.mono);
        });
        for (cell, work) in work {
            let blocks = self.backlogs.blocks.entry((id, incarnation, cell)).or_default();
            match work {
                BacklogWork::Append(new) => blocks.extend(new),
                BacklogWork::Discard => blocks.clear(),
                BacklogWork::Read(peer, index) => {
                    let has_it = |block: &&Block| block.entries.iter().any(|entry| entry.index == index);
                    let mut block = blocks.iter().find(has_it).cloned();
                    block.iter_mut().for_each(on_read);
                    self.backlogs.blocks_read += u64::from(block.is_some());
                    self.with_core(id, |core, _| core.backlog_read(cell, peer, block));
                }
            }
        }
    }
}
