//! The end of a history: healing and the final audit.

use mooseng_types::{ChunkId, ChunkIndex};

use super::{STEPS_MAX, TICKS_MAX, World};
use crate::shared::member::Member;
use crate::shared::rounds::is_idle;
use crate::shared::{Checked, require};

/// The passes over all links after which the rounds must have stopped.
const PASSES_MAX: usize = 12;

impl World {
    /// Ends all faults, and runs the survivors until none logs anything.
    pub(super) fn heal(&mut self) -> Checked {
        self.note(0, "healing", String::new);
        self.partitions.clear();
        let survivors = self.survivors();
        for &at in &survivors {
            self.members[at].handles.clear();
            self.read_map(at)?;
        }
        let logged = |world: &Self| world.members.iter().map(|it| it.state.applied_index()).sum::<u64>();
        for _ in 0..PASSES_MAX {
            let (before, mut is_quiet) = (logged(self), true);
            for &at in &survivors {
                self.maintain(at)?;
                for &source in survivors.iter().filter(|it| **it != at) {
                    is_quiet &= is_idle(&self.members[at], &self.members[source]);
                    self.pull(at, source, TICKS_MAX)?;
                }
            }
            if is_quiet && logged(self) == before {
                return Ok(());
            }
        }
        require(false, "rounds_stop", || "the members still exchange rounds, or one is stuck".to_owned())
    }

    /// Checks the state after healing.
    pub(super) fn audit(&mut self) -> Checked {
        self.model.is_healed = true;
        let survivors = self.survivors();
        for &at in &survivors {
            self.check(at)?;
            let (member, first) = (&self.members[at], &self.members[survivors[0]]);
            let is_equal = member.tree.keys().eq(first.tree.keys())
                && member.tree.values().zip(first.tree.values()).all(|(a, b)| a.equals(b));
            require(is_equal && (self.is_inexact || member.seen == first.seen), "trees_converge", || {
                format!(
                    "{:?} has {:?}, but {:?} has {:?}",
                    member.cell(),
                    member.tree,
                    first.cell(),
                    first.tree
                )
            })?;
            let totals = member.state.totals();
            // The entry of a removed directory stays while a concurrent change keeps the directory.
            let is_needed = |key: &_| {
                member.state.path_table().has_paths_below(key)
                    && member.state.path_table().path_row(key).directory.is_some()
            };
            require(
                member.state.path_table().tombstone_paths(None, usize::MAX).iter().all(is_needed),
                "tombstones_end",
                || {
                    format!(
                        "{:?} keeps {:?}",
                        member.cell(),
                        member.state.path_table().tombstone_paths(None, STEPS_MAX)
                    )
                },
            )?;
            let chunks = member.state.chunk_table().chunks(ChunkId::from_raw(0), usize::MAX);
            let of = |inode| {
                member
                    .state
                    .chunk_table()
                    .chunks_of(inode, ChunkIndex::from_raw(0), usize::MAX)
                    .unwrap_or_default()
            };
            let is_used = |chunk| member.tree.values().any(|it| of(it.inode).contains(chunk));
            let is_exact =
                totals.inodes == member.tree.len() as u64 && chunks.iter().all(|(chunk, _)| is_used(chunk));
            require(is_exact, "nothing_leaks", || {
                format!("{:?} has {totals:?} and {chunks:?}", member.cell())
            })?;
        }
        self.members.iter().try_for_each(Member::fsck)
    }
}
