//! Reports the state of this master's storage to the core, and replaces a damaged store.

use std::io;

use mooseng_env::restart;
use mooseng_protocol::pb;
use mooseng_types::CellId;

use super::Server;
use super::inbox::Arrived;
use crate::core::{Group, Now};

impl Server {
    pub(super) fn report_storage(&mut self) {
        let space = self.maintenance.space();
        let found = self.maintenance.damaged();
        let groups = &self.core.groups;
        self.storeless.retain(|cell| groups.get(*cell).is_some());
        let is_damaged = |cell: &CellId| {
            self.storeless.contains(cell) || found.iter().any(|dir| dir == self.place.of(*cell).dir())
        };
        let reports = &mut self.core.service.storage;
        reports.own = pb::StorageReport {
            damaged_cells: groups
                .iter()
                .map(Group::cell)
                .filter(is_damaged)
                .map(|cell| cell.raw().into())
                .collect(),
            reserve_bytes: if space.is_low() { space.reserve_bytes } else { 0 },
            is_full: space.is_full,
        };
        if let Some(request) = reports.scrub.take() {
            self.maintenance.scrub(request.bytes_per_s);
        }
        self.core.set_backlog_space(space.has_spare());
        self.core.set_disk_space((space.total_bytes, space.free_bytes));
    }

    /// Passes a snapshot to the core. If the cell's store is damaged or missing, makes the snapshot's store the current
    /// one and restarts the master instead, or drops the snapshot if it is outdated. The start replays the log from the
    /// snapshot on, and then removes the old store.
    pub(super) fn snapshot_arrived(
        &mut self,
        now: Now,
        Arrived { cell, message, store, dir }: Arrived,
    ) -> io::Result<()> {
        let Some(group) = self.core.groups().get(cell).filter(|group| group.storage().needs_store()) else {
            self.incoming.insert(cell, dir);
            self.core.snapshot_received(now, cell, message, store);
            return Ok(());
        };
        if group.storage().can_restart_from(&message) {
            // If the switch fails, either store may be current. The log continues both, so restart in any case.
            match self.place.of(cell).switch(&dir) {
                Ok(_) => {
                    tracing::warn!(%cell, "rebuilt the metadata store from another master; restarting with it")
                }
                Err(error) => {
                    tracing::error!(%cell, %error, "failed to switch to the rebuilt store; restarting")
                }
            }
            // The sender waits for the reply to its last frame.
            drop(self.connections.flush(self.poll.registry()));
            if restart::is_enabled() {
                restart::immediately();
            }
            return Err(io::Error::other("a damaged store was replaced: open this master again"));
        }
        tracing::warn!(%cell, "dropped an outdated snapshot; the leader sends another");
        // The next start removes what is left.
        drop(self.threads.spawn("discard-store", move || {
            drop(store);
            drop(std::fs::remove_dir_all(dir));
        }));
        Ok(())
    }
}
