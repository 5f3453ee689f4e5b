//! Keeps a program that has lost a lock from changing what the lock protected, such as a journal that it finds by name.

use mooseng_types::{CellId, FsError};

use super::{CellFs, require};
use crate::common::program::Program;
use crate::pure::locks::CellRole;
use crate::runtime::revocations::Subject;
use crate::{Namespace, Result};

impl CellFs {
    /// Runs a change so that a revocation can fence it. Fails if the program is fenced already.
    pub(crate) fn under_fence<T>(&self, program: Program, change: impl FnOnce() -> T) -> Result<T> {
        let revocations = &self.client.masters.revocations;
        revocations.scope(Subject::Names(program), || {
            revocations.await_handled(self.client.masters.time_limit())?;
            self.check_fence(|| program).map(|()| change())
        })
    }

    /// Fails for a program that has lost a lock in this cell, whichever cell its change goes to. A program that
    /// `holds_lock` during a switch of the primary waits, because the new primary grants locks before this client
    /// learns of the switch.
    pub(crate) fn check_cell_role(
        &self,
        namespace: &Namespace,
        program: impl FnOnce() -> Program,
        holds_lock: impl Fn() -> bool,
    ) -> Result<()> {
        self.client.admission.await_switch(holds_lock)?;
        self.follow_cell_role(namespace);
        self.check_fence(program)
    }

    /// Fences the holders of this cell's locks if another cell has replaced it.
    pub(crate) fn follow_cell_role(&self, namespace: &Namespace) {
        self.client.lock_caches.follow_cell_role(|| namespace.cell_role(self.client.cell()));
    }

    /// Brings the cell's role up to date for a lock call.
    pub(crate) fn prepare_lock(&self, namespace: &Namespace, is_exclusive: bool) {
        if self.client.cell() == CellId::ROOT {
            return;
        }
        if is_exclusive && namespace.cell_role(self.client.cell()) == CellRole::Mirror {
            // The cell may have been promoted since the map was read.
            self.client.masters.cell().refresh();
        }
        self.follow_cell_role(namespace);
    }

    fn check_fence(&self, program: impl FnOnce() -> Program) -> Result<()> {
        require(!self.client.locks.is_fenced(program), FsError::LocksRevoked)
    }
}
