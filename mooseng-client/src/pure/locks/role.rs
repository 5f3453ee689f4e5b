//! Ends the locks in a cell that another has replaced, because the successor grants them anew.
//!
//! A *junction* is the directory at which a cell and its mirrors are attached.

use std::collections::BTreeSet;

use mooseng_types::lock::{Lock, LockKind, LockMode};
use mooseng_types::{FsError, InodeId};

use super::{CallKind, Conditions, Locks};
use crate::common::program::Program;

/// Whether a cell's locks exclude the writers of its directory, according to a client's cell map.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub enum CellRole {
    /// They do, in this generation of its junction.
    Serving(u64),
    /// Another cell is the primary, and the client reads from this one.
    Mirror,
    /// The junction leads to another cell, or this one is removed.
    Superseded,
}

impl Locks {
    /// Records the cell's role. When a generation ends, waiting calls fail, and all locks are released and their
    /// holders fenced. Returns the files that were locked.
    #[doc(hidden)]
    pub fn follow(&mut self, role: CellRole, now: Conditions) -> Vec<InodeId> {
        let mut locked = Vec::new();
        let old = self.role.replace(role);
        let was_serving = matches!(old, Some(CellRole::Serving(_)));
        if !was_serving || old == Some(role) {
            return locked;
        }
        for (&inode, file) in &mut self.files {
            for Lock { owner, pid, .. } in file.held.iter() {
                self.fenced.insert((inode, owner), (pid, file.programs.of(owner).collect()));
                self.forfeited.insert((inode, owner));
            }
            if !file.held.is_empty() {
                locked.push(inode);
            }
            file.forfeit(&mut self.totals);
        }
        self.active.extend(&locked);
        self.tick(now);
        locked
    }

    pub(crate) fn cell_role(&self) -> Option<CellRole> {
        self.role
    }

    /// Returns the error for a lock that would exclude no writer. The client must check this itself, because the
    /// masters see no request for a lock that it grants under a delegation.
    pub(super) fn refusal(&self, kind: CallKind, mode: LockMode) -> Option<FsError> {
        match (self.role?, kind, mode) {
            (CellRole::Mirror, CallKind::Try | CallKind::Wait, LockMode::Exclusive) => {
                Some(FsError::ReadOnly)
            }
            (CellRole::Superseded, CallKind::Try | CallKind::Wait, _) => Some(FsError::Stale),
            _ => None,
        }
    }

    /// Whether the program may have taken a lock that is still held.
    pub(crate) fn is_holder(&self, program: Program) -> bool {
        self.files.values().any(|file| {
            file.held.owners().any(|owner| file.programs.of(owner).any(|taker| taker.may_be(program)))
        })
    }

    /// Returns the files on which a `flock` is held.
    pub(crate) fn held_flocks(&self) -> BTreeSet<InodeId> {
        let files =
            self.files.values().filter(|file| file.held.owners().any(|owner| owner.kind == LockKind::Flock));
        files.map(|file| file.inode).collect()
    }

    /// Returns the files whose `flock` has ended with the cell's generation, while its description is open.
    pub(crate) fn forfeited_flocks(&self) -> BTreeSet<InodeId> {
        let flocks = self.forfeited.iter().filter(|(_, owner)| owner.kind == LockKind::Flock);
        flocks.map(|(inode, _)| *inode).collect()
    }

    /// Returns the processes whose locks have ended with the cell's generation, while they have the file open.
    pub(crate) fn forfeited_processes(&self) -> BTreeSet<u32> {
        self.forfeited.iter().filter_map(|key| self.fenced.get(key)).map(|(pid, _)| *pid).collect()
    }
}
