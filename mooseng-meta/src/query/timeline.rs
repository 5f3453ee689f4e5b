//! Queries of the [timelines](crate::timeline).

use mooseng_types::{CellId, ChunkId, Export, InodeId};

use crate::codec::v1::row::{Number, decode};
use crate::key;
use crate::state::MetaState;
use crate::tables::Timelines;
use crate::timeline::{ID_KINDS, ISSUED_MAX, Mark, PolicyRows, Timeline};

/// The number of id counters, at the start of a mark's `issued`, that every cell has. The others matter only in the
/// root cell, or change only with the timeline.
const CELL_ID_KINDS: usize = 3;

impl<'a> Timelines<'a> {
    /// Returns the current timeline.
    #[must_use]
    #[doc(hidden)]
    pub fn timeline(self) -> &'a Timeline {
        &self.tables.timeline
    }

    /// Returns a number that distinguishes a chunk from those with its id in other histories; 0 in the first timeline.
    #[must_use]
    #[doc(hidden)]
    pub fn origin_of(self, chunk: ChunkId) -> u32 {
        let Timeline { number, id, .. } = self.timeline_of(chunk);
        // The result is the upper half of the timeline's id, but at least 1 after the first timeline.
        ((id >> 32) as u32).max((number > 0).into())
    }

    /// Whether the cell was ever restored or force-recovered.
    #[must_use]
    #[doc(hidden)]
    pub fn was_restored(self) -> bool {
        self.timeline().restore.number > 0
    }

    /// Whether a file is known to have changed in the history that the latest restore has lost.
    #[must_use]
    #[doc(hidden)]
    pub fn is_changed_file(self, inode: InodeId) -> bool {
        self.tables
            .row(&key::changed_file(inode))
            .is_some_and(|Number(number)| number == self.timeline().restore.number)
    }

    /// Returns up to `limit` files after `after` that a lost history has changed. The flag is true if that history was
    /// lost by the latest restore, and false if by an earlier one.
    #[must_use]
    #[doc(hidden)]
    pub fn changed_files(self, after: InodeId, limit: usize) -> Vec<(InodeId, bool)> {
        let from = key::after(&key::changed_file(after));
        self.tables.rows.collect(key::CHANGED_FILES, &from, limit, |key, value| {
            let inode = InodeId::from_raw(key::number_at(key, key::CHANGED_FILES.len()));
            (inode, decode::<Number>(key, value).0 == self.timeline().restore.number)
        })
    }

    fn timeline_at(self, number: u64) -> Option<Timeline> {
        if self.tables.timeline.number == number {
            return Some(self.tables.timeline);
        }
        self.tables.row(&key::past_timeline(number))
    }

    /// Returns the timeline that issued or skipped a chunk id.
    fn timeline_of(self, chunk: ChunkId) -> Timeline {
        let mut latest_first =
            (1..=self.timeline().number).rev().filter_map(|number| self.timeline_at(number));
        latest_first.find(|timeline| timeline.skipped_chunk <= chunk.count()).unwrap_or_default()
    }
}

#[doc(hidden)]
impl MetaState {
    /// Returns the mark of this state.
    #[must_use]
    pub fn mark(&self) -> Mark {
        let Timeline { number, id, generation, .. } = self.tables.timeline;
        let issued = self.timelines().issued();
        let issued = std::array::from_fn(|kind| issued[kind].min(ISSUED_MAX[kind]));
        Mark { timeline: number, timeline_id: id, index: self.applied_index(), generation, issued }
    }

    /// Returns the rows from which restored masters can reinstate the current policy.
    #[must_use]
    pub fn policy_rows(&self) -> PolicyRows {
        let exports = self.access().exports().map(|export| Export::clone(export)).collect();
        let mut rows = PolicyRows {
            mark: self.mark(),
            security: self.access().security().clone(),
            exports,
            s3_keys: self.access().s3_keys(),
        };
        if rows.encode().len() > PolicyRows::BYTES_MAX {
            // Paths are only shown.
            for export in &mut rows.exports {
                export.path = b"/...".into();
            }
        }
        rows
    }

    /// Checks what a chunkserver has seen of this cell: its last mark, and the highest chunk that it stores. Returns
    /// the counters to exceed if that proves a new rollback. The state must include every committed entry.
    #[must_use]
    pub fn rollback_shown_by(&self, mut mark: Mark, highest: ChunkId) -> Option<Mark> {
        // A stored chunk proves that its id was issued, even if the mark is older.
        let [_, next_chunk, ..] = &mut mark.issued;
        *next_chunk = (highest.count() + 1).min(ISSUED_MAX[1]).max(*next_chunk);
        let kinds = if self.cell() == CellId::ROOT { ID_KINDS } else { CELL_ID_KINDS };
        // A rollback is proved by an id that this state has not issued, by a mark that is not on its history, or by a
        // chunk whose id a start since the last rollback has skipped.
        let is_ahead =
            mark.issued.iter().zip(self.timelines().issued()).take(kinds).any(|(seen, own)| *seen > own);
        let has_diverged =
            mark.generation >= self.timelines().timeline().generation && !self.has_passed(&mark);
        let timeline = self.timelines().timeline_of(highest);
        let was_skipped = highest.count() < timeline.first_chunk
            && timeline.number > self.timelines().timeline().last_rollback;
        (is_ahead || has_diverged || was_skipped).then_some(mark)
    }

    /// Whether an unconfirmed restore may have lost the policy with this epoch and number. Such a policy is newer than
    /// the one in the backup (`known_policy`), and older than the one that the restore has made (`own_policy`).
    #[must_use]
    pub fn may_lack_policy(&self, epoch: u64, number: u64) -> bool {
        let Timeline { holds_deletions, restore, .. } = self.tables.timeline;
        holds_deletions
            && number > restore.known_policy
            && (epoch, number) < (self.membership().epoch, restore.own_policy)
    }

    /// Whether these rows are from a lost history, and newer than all that the state has from it.
    #[must_use]
    pub fn lacks_policy(&self, rows: &PolicyRows) -> bool {
        rows.security.number > self.timelines().timeline().restore.known_policy
            && !self.has_passed(&rows.mark)
    }

    /// Whether a mark lies on the history of this state.
    fn has_passed(&self, mark: &Mark) -> bool {
        // The mark's timeline ends where the next one begins, or after the last applied entry if it is the current one.
        let end = || {
            self.timelines()
                .timeline_at(mark.timeline + 1)
                .map_or(self.applied_index() + 1, |timeline| timeline.first_index)
        };
        self.timelines().timeline_at(mark.timeline).is_some_and(|timeline| timeline.id == mark.timeline_id)
            && mark.index < end()
    }
}
