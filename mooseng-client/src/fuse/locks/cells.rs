//! Fences across cells: a lock may protect files in any cell, above all in the one that replaces its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use fuser::{Errno, ReplyEmpty};
use mooseng_types::{CellId, FsError, InodeId};

use super::{LockRequest, LockUsers};
use crate::fuse::calls::Request;
use crate::fuse::{FuseFs, Router};
use crate::locks::{Locks, Tenure};
use crate::{Result, lock};

impl Router {
    /// Fences the holders of a cell's locks if another cell has replaced it.
    pub(in crate::fuse) fn follow_tenure(&self, fs: &FuseFs) {
        fs.client.follow_tenure(|| self.namespace.tenure(fs.client.cell()));
    }

    /// Sets or removes a lock, under the cell's present tenure.
    pub(in crate::fuse) fn set_lock(
        &self,
        cell: CellId,
        request: LockRequest,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let _guard = self.dispatcher.begin_request();
        let Some(fs) = self.open_cell(cell) else { return reply.error(Errno::ESTALE) };
        if cell != CellId::ROOT {
            if request.typ == libc::F_WRLCK && self.namespace.tenure(cell) == Tenure::Mirror {
                // The cell may have been promoted since the map was read.
                fs.client.masters.cell().refresh();
            }
            self.follow_tenure(&fs);
        }
        fs.set_lock(request, waits, reply);
    }

    /// Fails for a program that has lost a lock in any cell. One that may be about to lose it waits, because the successor
    /// grants locks before this mount hears of it.
    pub(in crate::fuse) fn check_locks(&self, request: &Request) -> Result<()> {
        if !self.junctions.has_cells() {
            return Ok(());
        }
        // A cell is retired before it stops being open, so this order misses none.
        let mut cells = self.open_cells();
        cells.extend(lock(&self.retired).values().cloned());
        for fs in cells {
            fs.client.await_switch(|| fs.holds_lock(request))?;
            self.follow_tenure(&fs);
            fs.check_fence(request)?;
            if fs.shares_flock(request, Locks::forfeited_flocks) || fs.serves_former_holder(request) {
                return Err(FsError::LocksRevoked.into());
            }
        }
        Ok(())
    }

    /// Returns who uses the locks of a cell, even of a removed one.
    pub(in crate::fuse) fn lock_users(&self, cell: CellId) -> Option<Arc<LockUsers>> {
        let fs = self.open_cell(cell).or_else(|| lock(&self.retired).get(&cell).cloned())?;
        Some(Arc::clone(&fs.lock_users))
    }

    /// Drops the removed cells whose holders have closed their files.
    pub(in crate::fuse) fn tick_retired(&self) {
        let retired = lock(&self.retired).clone();
        for (cell, fs) in retired {
            self.follow_tenure(&fs);
            fs.lock_users.tick();
            if fs.client.locks.inspect(|locks| locks.fenced_processes().next().is_none()) {
                lock(&self.retired).remove(&cell);
            }
        }
    }
}

impl FuseFs {
    fn holds_lock(&self, request: &Request) -> bool {
        let program = self.program(request);
        self.client.locks.inspect(|locks| locks.is_holder(program))
            || self.shares_flock(request, Locks::held_flocks)
    }

    /// Whether the caller descends from a process that has lost a lock. A job that only starts programs would otherwise
    /// never meet its fence.
    fn serves_former_holder(&self, request: &Request) -> bool {
        let holders = self.client.locks.inspect(Locks::forfeited_processes);
        let (processes, now) = (&self.lock_users.processes, self.client.clock.monotonic());
        !holders.is_empty() && processes.ancestors(request.thread, now).any(|it| holders.contains(&it))
    }

    /// Whether the caller has one of these files open. A job under `flock(1)` holds its lock without having asked for it.
    fn shares_flock(&self, request: &Request, files: fn(&Locks) -> BTreeSet<InodeId>) -> bool {
        let files = self.client.locks.inspect(files);
        !files.is_empty()
            && self.lock_users.processes.has_open(request.thread, files, self.client.clock.monotonic())
    }
}
