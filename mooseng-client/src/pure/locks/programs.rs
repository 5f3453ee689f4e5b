//! The programs behind lock owners.

use std::collections::BTreeSet;

use mooseng_types::lock::LockOwner;

use crate::common::program::Program;

/// The programs that have asked for locks on a file.
#[derive(Debug, Default)]
pub(super) struct Programs {
    pub(super) by_owner: BTreeSet<(LockOwner, Program)>,
    /// The programs whose owners have no lock any more. They are kept while they have queued changes.
    pub(super) former: BTreeSet<Program>,
}

impl Programs {
    pub(super) fn add(&mut self, owner: LockOwner, program: Program) {
        self.by_owner.insert((owner, program));
    }

    /// Ends an owner whose file was closed. The kernel gives its number to other programs.
    pub(super) fn closed(&mut self, owner: LockOwner) {
        self.former
            .extend(self.by_owner.extract_if(.., |(other, _)| *other == owner).map(|(_, program)| program));
    }

    pub(super) fn of(&self, owner: LockOwner) -> impl Iterator<Item = Program> + '_ {
        self.by_owner
            .range((owner, Program::default())..)
            .take_while(move |(other, _)| *other == owner)
            .map(|(_, program)| *program)
    }
}
