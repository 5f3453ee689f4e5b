//! Queries of the [timelines](crate::timeline).

use std::ops::Range;

use mooseng_types::{CellId, ChunkId, ChunkVersion, Export, InodeId};

use crate::chunk::ChunkRow;
use crate::codec::v1::row::{Number, decode};
use crate::key;
use crate::state::MetaState;
use crate::timeline::{ID_KINDS, ISSUED_MAX, Mark, PolicyRows, Timeline};

/// The counters that every cell has. The others matter only in the root cell, or change only with the timeline.
const CELL_ID_KINDS: usize = 3;

#[doc(hidden)]
impl MetaState {
    /// Returns the current timeline.
    #[must_use]
    pub fn timeline(&self) -> &Timeline {
        &self.tables.timeline
    }

    /// Returns the mark of this state.
    #[must_use]
    pub fn mark(&self) -> Mark {
        let Timeline { number, id, generation, .. } = self.tables.timeline;
        let issued = self.tables.issued();
        let issued = std::array::from_fn(|kind| issued[kind].min(ISSUED_MAX[kind]));
        Mark { timeline: number, timeline_id: id, index: self.applied_index(), generation, issued }
    }

    /// Checks what a chunkserver has seen of this cell: its last mark, and the highest chunk that it stores. Returns
    /// the counters to exceed if that proves a new rollback. The state must include every committed entry.
    #[must_use]
    pub fn rollback_shown_by(&self, mut mark: Mark, highest: ChunkId) -> Option<Mark> {
        let [_, next_chunk, ..] = &mut mark.issued;
        *next_chunk = (highest.count() + 1).min(ISSUED_MAX[1]).max(*next_chunk);
        let kinds = if self.cell() == CellId::ROOT { ID_KINDS } else { CELL_ID_KINDS };
        let is_ahead =
            mark.issued.iter().zip(self.tables.issued()).take(kinds).any(|(seen, own)| *seen > own);
        let has_diverged = mark.generation >= self.timeline().generation && !self.has_passed(&mark);
        let timeline = self.timeline_of(highest);
        let was_skipped =
            highest.count() < timeline.first_chunk && timeline.number > self.timeline().last_rollback;
        (is_ahead || has_diverged || was_skipped).then_some(mark)
    }

    /// Returns a number that distinguishes a chunk from those with its id in other histories; 0 in the first timeline.
    #[must_use]
    pub fn origin_of(&self, chunk: ChunkId) -> u32 {
        let Timeline { number, id, .. } = self.timeline_of(chunk);
        ((id >> 32) as u32).max((number > 0).into())
    }

    /// Returns the version that follows `granted` for a chunk without a lease.
    #[must_use]
    pub fn next_version(&self, chunk: ChunkId, granted: ChunkVersion) -> ChunkVersion {
        self.tables.next_version(chunk, granted)
    }

    /// Whether the cell was ever restored or force-recovered.
    #[must_use]
    pub fn was_restored(&self) -> bool {
        self.timeline().restore.number > 0
    }

    /// Returns the versions that a lost history may have given to a file's chunk. There are none once the chunk has
    /// been written or reconciled.
    #[must_use]
    pub fn lost_versions(&self, chunk: ChunkId, row: &ChunkRow) -> Range<ChunkVersion> {
        self.tables.lost_versions(chunk, row)
    }

    /// Whether the patch over a chunk may have bytes from after the restore.
    #[must_use]
    pub fn has_new_patch(&self, chunk: ChunkId, row: &ChunkRow) -> bool {
        self.tables.has_new_patch(chunk, row)
    }

    /// Whether a file is known to have changed in the history that the latest restore has lost.
    #[must_use]
    pub fn is_changed_file(&self, inode: InodeId) -> bool {
        self.tables
            .row(&key::changed_file(inode))
            .is_some_and(|Number(number)| number == self.timeline().restore.number)
    }

    /// Returns up to `limit` files after `after` that a lost history has changed, each with whether the latest restore
    /// has lost it.
    #[must_use]
    pub fn changed_files(&self, after: InodeId, limit: usize) -> Vec<(InodeId, bool)> {
        let from = key::after(&key::changed_file(after));
        self.tables.rows.collect(key::CHANGED_FILES, &from, limit, |key, value| {
            let inode = InodeId::from_raw(key::number_at(key, key::CHANGED_FILES.len()));
            (inode, decode::<Number>(key, value).0 == self.timeline().restore.number)
        })
    }

    /// Returns the rows from which restored masters can reinstate the current policy.
    #[must_use]
    pub fn policy_rows(&self) -> PolicyRows {
        let exports = self.exports().map(|export| Export::clone(export)).collect();
        let mut rows = PolicyRows {
            mark: self.mark(),
            security: self.security().clone(),
            exports,
            s3_keys: self.s3_keys(),
        };
        if rows.encode().len() > PolicyRows::BYTES_MAX {
            // Paths are only shown.
            for export in &mut rows.exports {
                export.path = b"/...".into();
            }
        }
        rows
    }

    /// Whether an unconfirmed restore may have lost the policy with this epoch and number.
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
        rows.security.number > self.timeline().restore.known_policy && !self.has_passed(&rows.mark)
    }

    fn has_passed(&self, mark: &Mark) -> bool {
        let end = || {
            self.timeline_at(mark.timeline + 1)
                .map_or(self.applied_index() + 1, |timeline| timeline.first_index)
        };
        self.timeline_at(mark.timeline).is_some_and(|timeline| timeline.id == mark.timeline_id)
            && mark.index < end()
    }

    fn timeline_at(&self, number: u64) -> Option<Timeline> {
        let current = Some(self.tables.timeline).filter(|timeline| timeline.number == number);
        current.or_else(|| self.tables.row(&key::past_timeline(number)))
    }

    /// Returns the timeline that issued or skipped a chunk id.
    fn timeline_of(&self, chunk: ChunkId) -> Timeline {
        let mut latest_first =
            (1..=self.timeline().number).rev().filter_map(|number| self.timeline_at(number));
        latest_first.find(|timeline| timeline.skipped_chunk <= chunk.count()).unwrap_or_default()
    }
}
