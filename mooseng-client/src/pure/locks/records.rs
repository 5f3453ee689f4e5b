//! Describes the locks for the ledger, and rebuilds them from an earlier process's records.
//!
//! The *ledger* is shared memory with the records from which a new process, the *successor*, takes over a mount.
//!
//! A successor does not know which requests reached the masters. It returns every delegation, which is harmless if it has
//! none. If an owner had a request in flight, the successor assumes that the masters may hold any lock for that owner.

use mooseng_types::InodeId;
use mooseng_types::lock::{Lock, LockMode, LockOwner, LockRange};

use super::file::{FileLocks, Place};
use super::{Action, CellRole, Conditions, Locks};
use crate::common::ledger::{OwnerStatus, Record};
use crate::common::program::Program;

/// What becomes of an owner's locks on a file in a new process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockRecovery {
    Kept,
    /// The owner has closed the file.
    Released,
    /// They are released, and the owner is fenced.
    Lost,
}

impl Locks {
    /// Returns a state that tracks which files' records change.
    pub(crate) fn recorded() -> Self {
        Self { touched: Some(Vec::new()), ..Self::default() }
    }

    /// Takes a file whose records may have changed.
    pub(crate) fn pop_touched(&mut self) -> Option<InodeId> {
        self.touched.as_mut()?.pop()
    }

    pub(crate) fn records(&self, inode: InodeId) -> Vec<Record> {
        let mut records = Vec::new();
        for (key, (_process, programs)) in &self.fenced {
            let (file, owner) = *key;
            if file != inode {
                continue;
            }
            let status =
                if self.forfeited.contains(key) { OwnerStatus::Forfeited } else { OwnerStatus::Fenced };
            records.extend(programs.iter().map(|program| Record::Owner(inode, owner, *program, status)));
        }
        let Some(file) = self.files.get(&inode) else { return records };
        let generation =
            if let Some(CellRole::Serving(generation)) = self.role { Some(generation) } else { None };
        records.push(Record::Locked { inode, is_local: file.place == Place::Mount, generation });
        records.extend(file.held.iter().map(|lock| Record::Lock(inode, lock)));
        for owner in file.held.owners() {
            records.extend(
                file.programs
                    .of(owner)
                    .map(|program| Record::Owner(inode, owner, program, OwnerStatus::Holding)),
            );
        }
        let acquiring = file.running.iter().filter_map(|running| match running.action {
            Action::Acquire { lock, .. } => Some(lock.owner),
            _ => None,
        });
        let unsettled = file.surplus.iter().copied().chain(acquiring);
        records.extend(
            unsettled.map(|owner| Record::Owner(inode, owner, Program::default(), OwnerStatus::Unsettled)),
        );
        records
    }

    /// Rebuilds the state. The next tick starts its requests.
    pub(crate) fn inherit(
        &mut self,
        records: &[Record],
        fate: impl Fn(InodeId, LockOwner) -> LockRecovery,
        now: Conditions,
    ) {
        // The files come first, because their locks and owners are added to them.
        for record in records {
            let Record::Locked { inode, is_local, generation } = *record else { continue };
            // A file's locks are local to the mount if the masters did not support locks when it got its first one.
            let mut file = FileLocks::new(inode, Conditions { is_supported: !is_local, ..now });
            file.recall();
            self.files.insert(inode, file);
            self.active.insert(inode);
            self.role = self.role.or(generation.map(CellRole::Serving));
        }
        // The locks that programs keep.
        for record in records {
            if let Record::Lock(inode, lock) = *record
                && fate(inode, lock.owner) == LockRecovery::Kept
                && let Some(file) = self.files.get_mut(&inode)
            {
                file.change(lock, Some(lock), &mut self.totals);
                file.stored.set(lock);
            }
        }
        // The owners, of which some are fenced or may have further locks at the masters.
        for record in records {
            let Record::Owner(inode, owner, program, status) = *record else { continue };
            self.inherit_owner((inode, owner), program, status, fate(inode, owner));
        }
    }

    fn inherit_owner(
        &mut self,
        key: (InodeId, LockOwner),
        program: Program,
        status: OwnerStatus,
        fate: LockRecovery,
    ) {
        let (inode, owner) = key;
        let is_holding = (status, fate) == (OwnerStatus::Holding, LockRecovery::Kept);
        match self.files.get_mut(&inode) {
            Some(file) if is_holding => file.programs.add(owner, program),
            Some(file) if file.place == Place::Masters => {
                // The masters may have any lock of this owner, so assume the strongest and release the surplus.
                file.stored.set(Lock { owner, mode: LockMode::Exclusive, range: LockRange::ALL, pid: 0 });
                file.surplus.insert(owner);
            }
            Some(_) => {}
            None => {
                if let Some(touched) = &mut self.touched {
                    touched.push(inode);
                }
            }
        }
        // The owner is fenced if it was so before or loses its locks now, unless it has closed the file. An unsettled
        // record says nothing about the locks that programs hold.
        if !is_holding && status != OwnerStatus::Unsettled && fate != LockRecovery::Released {
            let (_, programs) = self.fenced.entry(key).or_insert((program.process.unwrap_or(0), Vec::new()));
            programs.push(program);
            if status == OwnerStatus::Forfeited {
                self.forfeited.insert(key);
            }
        }
    }

    /// Whether the owner has lost a lock on the file, and not closed it yet.
    pub(crate) fn has_lost(&self, inode: InodeId, owner: LockOwner) -> bool {
        self.fenced.contains_key(&(inode, owner))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mooseng_types::SessionId;
    use mooseng_types::lock::LockKind;

    use super::*;
    use crate::pure::locks::{CallKind, Effect, Outcome};

    const FILE: InodeId = InodeId::from_raw(7);
    const OWNER: LockOwner = LockOwner { session: SessionId::from_raw(0), kind: LockKind::Posix, id: 1 };
    const LOCK: Lock = Lock { owner: OWNER, mode: LockMode::Exclusive, range: LockRange::ALL, pid: 0 };
    const PROGRAM: Program = Program { process: Some(5), uid: Some(0) };
    const NOW: Conditions = Conditions {
        time: Duration::ZERO,
        is_supported: true,
        is_confirmed: true,
        patience: Duration::MAX,
        changes: 0,
    };

    /// Returns the requests of a successor after a lock call with this reply, and whether it fences the program.
    fn succeed(reply: Option<Outcome>, fate: LockRecovery) -> (Vec<Action>, bool) {
        let mut old = Locks::default();
        let mut new = Locks::default();
        let mut actions = Vec::new();
        old.call(1, FILE, CallKind::Try, LOCK, NOW);
        old.attribute(FILE, OWNER, PROGRAM, |_| false);
        if let Some(reply) = reply {
            old.done(FILE, Ok(reply), NOW);
        }
        new.inherit(&old.records(FILE), |_, _| fate, NOW);
        new.tick(NOW);
        while let Some(Effect::Run(job)) = new.take_effects().pop() {
            actions.push(job.action);
            new.done(FILE, Ok(Outcome::Granted), NOW);
        }
        (actions, new.is_fenced(PROGRAM))
    }

    #[test]
    fn masters_end_up_with_exactly_the_kept_locks() {
        let released = vec![
            Action::Return(Vec::new()),
            Action::Release { lock: LOCK, unlock: true, was_exclusive: true },
        ];
        for reply in [Outcome::Granted, Outcome::Delegated].map(Some) {
            assert_eq!(succeed(reply, LockRecovery::Kept), (vec![Action::Return(vec![LOCK])], false));
            assert_eq!(succeed(reply, LockRecovery::Released), (released.clone(), false));
            assert_eq!(succeed(reply, LockRecovery::Lost), (released.clone(), true));
        }
        assert_eq!(succeed(None, LockRecovery::Kept), (released, false), "the masters may have granted it");
    }
}
