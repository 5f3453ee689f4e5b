//! Which programs a revocation of locks *fences*. Their changes may have relied on a lost lock, and so must not reach
//! the masters.

use std::collections::BTreeSet;

use mooseng_types::InodeId;
use mooseng_types::lock::LockOwner;

use super::Locks;
use super::file::{FileLocks, Place, Stage};
use crate::common::program::Program;

/// The programs that are distinguished for one file. Further ones count as any program.
const PROGRAMS_MAX: usize = 8192;

impl Locks {
    /// Records the program that has just asked for a lock. `has_changes` returns whether a program has queued changes.
    pub(crate) fn attribute(
        &mut self,
        inode: InodeId,
        owner: LockOwner,
        program: Program,
        has_changes: impl Fn(Program) -> bool,
    ) {
        let Some(FileLocks { programs, held, calls, .. }) = self.files.get_mut(&inode) else { return };
        if programs.by_owner.contains(&(owner, program)) {
            return;
        }
        // An owner without a lock or a call is dropped. Its program is kept while it has queued changes.
        let active: BTreeSet<_> = held.owners().chain(calls.iter().map(|call| call.lock.owner)).collect();
        let ended = programs.by_owner.extract_if(.., |(owner, _)| !active.contains(owner));
        programs.former.extend(ended.map(|(_, program)| program));
        programs.former.retain(|former| has_changes(*former));
        let has_space = programs.by_owner.len() + programs.former.len() < PROGRAMS_MAX;
        programs.by_owner.insert((owner, if has_space { program } else { Program::default() }));
    }

    /// Returns the programs whose queued changes may have been made under the file's locks. `is_sent` returns whether
    /// the masters have received a given number of [changes](super::Conditions::changes).
    pub(crate) fn dependents(&self, inode: InodeId, is_sent: impl FnOnce(u64) -> bool) -> BTreeSet<Program> {
        let Some(FileLocks { programs, held, calls, changes, .. }) =
            self.files.get(&inode).filter(|file| file.place != Place::Mount)
        else {
            return BTreeSet::new();
        };
        // Changes from before the last release are still queued, so past holders count too.
        if !is_sent(*changes) {
            return programs
                .by_owner
                .iter()
                .map(|(_, program)| *program)
                .chain(programs.former.iter().copied())
                .collect();
        }
        let releasing =
            calls.iter().filter(|call| call.stage == Stage::Releasing).map(|call| call.lock.owner);
        held.owners().chain(releasing).flat_map(|owner| programs.of(owner)).collect()
    }

    /// Whether the program may have lost a lock whose file is still open.
    pub(crate) fn is_fenced(&self, program: Program) -> bool {
        self.fenced.values().flat_map(|(_, programs)| programs).any(|fenced| fenced.may_be(program))
    }
}
