//! Lock calls in a mount with several cells, and the fencing of programs that have lost a lock.
//!
//! A *fenced* program's changes fail. A lock in one cell may protect files in any other, above all in a mirror that is
//! promoted to replace that cell, so a lock that is lost in one cell fences the program in all.

use std::collections::BTreeSet;
use std::sync::Arc;

use fuser::{Errno, ReplyEmpty};
use mooseng_types::{CellId, FsError, InodeId};

use super::{LockRequest, LockUsers};
use crate::Result;
use crate::fuse::serving::calls::Request;
use crate::fuse::{FuseFs, Reply, Router};
use crate::pure::locks::Locks;

impl Router {
    /// Sets or removes a lock, under the cell's present role.
    pub(crate) fn set_lock(
        self: &Arc<Self>,
        call: Request,
        request: LockRequest,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        self.with_locks(call, reply, move |router, fs, reply| {
            fs.posix.prepare_lock(&router.namespace, request.typ == fuser::LockType::Write);
            fs.set_lock(request, waits, reply);
        });
    }

    /// Starts a lock call, which keeps its own reply. It waits only for a cell that is being restored.
    pub(crate) fn with_locks<R: Reply>(
        self: &Arc<Self>,
        request: Request,
        reply: R,
        start: impl FnOnce(&Self, &FuseFs, R) + Send + 'static,
    ) {
        if self.succession.is_restoring(request.cell()) {
            return self.dispatch(request, reply, [], |router, request, call, []| {
                router.in_cell(request, call, |fs| call.finish(Ok(()), |reply, ()| start(router, fs, reply)));
            });
        }
        let _guard = self.dispatcher.begin_request();
        match self.cells.get(request.cell()) {
            Some(fs) => start(self, &fs, reply),
            None => reply.into_any().error(Errno::ESTALE),
        }
    }

    /// Fails for a program that has lost a lock in any cell.
    pub(crate) fn check_locks(&self, request: &Request) -> Result<()> {
        if !self.junctions.has_cells() {
            return Ok(());
        }
        for fs in self.cells.all_even_retired() {
            fs.posix.check_cell_role(&self.namespace, || fs.program(request), || fs.holds_lock(request))?;
            if fs.shares_flock(request, Locks::forfeited_flocks) || fs.serves_former_holder(request) {
                return Err(FsError::LocksRevoked.into());
            }
        }
        Ok(())
    }

    /// Returns who uses the locks of a cell, even of a removed one.
    pub(crate) fn lock_users(&self, cell: CellId) -> Option<Arc<LockUsers>> {
        Some(Arc::clone(&self.cells.get_even_retired(cell)?.lock_users))
    }
}

impl FuseFs {
    fn holds_lock(&self, request: &Request) -> bool {
        let program = self.program(request);
        self.client.locks.inspect(|locks| locks.is_holder(program))
            || self.shares_flock(request, Locks::held_flocks)
    }

    /// Whether the caller descends from a process that has lost a lock. A job that makes its changes only through the
    /// programs that it starts would otherwise never be fenced.
    fn serves_former_holder(&self, request: &Request) -> bool {
        let holders = self.client.locks.inspect(Locks::forfeited_processes);
        let processes = &self.lock_users.processes;
        let now = self.client.clock.monotonic();
        !holders.is_empty()
            && processes.ancestors(request.thread, now).any(|ancestor| holders.contains(&ancestor))
    }

    /// Whether the caller has one of these files open. A job under `flock(1)` inherits the locked descriptor, and so
    /// holds the lock without having made a lock call.
    fn shares_flock(&self, request: &Request, files: fn(&Locks) -> BTreeSet<InodeId>) -> bool {
        let files = self.client.locks.inspect(files);
        !files.is_empty()
            && self.lock_users.processes.has_open(request.thread, files, self.client.clock.monotonic())
    }
}
