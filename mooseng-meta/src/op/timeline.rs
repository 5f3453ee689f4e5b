//! Begins [timelines](crate::timeline), and skips the ids that a lost history may have issued.

use mooseng_types::{CellId, ChunkId, ChunkVersion, FormatVersion, FsError, SessionId};

use super::{adopt, chunk_reservation, join_token, member, tree_snapshot};
use crate::key;
use crate::reply::Reply;
use crate::tables::Tables;
use crate::timeline::{ISSUED_MAX, Issued, Mark, Restore, Start, Timeline, clear_of_unmerged};

/// More versions than a lost history can have given to a chunk.
const VERSIONS_SKIPPED: u64 = 1 << 24;
/// Covers the last heartbeat interval, which no mark shows. Small, because users see inode and session numbers.
const SKIPPED_IF_WITNESSED: Issued = [1 << 16, 1 << 24, 1 << 8, 0, 0, 0, 0, 0];
/// An ordinary power cut may cause this too, so inode numbers must long stay within 32 bits.
const SKIPPED_IF_UNWITNESSED: Issued = [1 << 24, 1 << 32, 1 << 16, 1 << 6, 0, 0, 0, 0];
/// The marks may be old, because their servers were down.
const SKIPPED_ON_ROLLBACK: Issued =
    [1 << 32, 1 << 32, 1 << 32, 1 << 12, 1 << 6, 1 << 16, 1 << 16, VERSIONS_SKIPPED];
/// A skip is limited to about this fraction of the remaining ids, so that a crash loop cannot soon use them up.
const REMAINDER_DIVISOR: u64 = 128;

/// Begins the timeline with this number and id, and closes the `ended` sessions.
pub(crate) fn begin(
    t: &mut Tables,
    number: u64,
    id: u64,
    start: Start,
    ended: &[SessionId],
) -> Result<Reply, FsError> {
    if number != t.timeline.number + 1 {
        return Err(FsError::Stale);
    }

    let (seen, skipped) = match start {
        Start::Witnessed => (Mark::default(), SKIPPED_IF_WITNESSED),
        Start::Unwitnessed => (Mark::default(), SKIPPED_IF_UNWITNESSED),
        Start::Rollback(seen) | Start::LateRollback(seen) => (seen, SKIPPED_ON_ROLLBACK),
    };
    let own = t.issued();
    let mut limits = ISSUED_MAX;
    limits[0] = t.cell_state.last_inode_count();
    t.end_timeline(t.context.index, id);
    t.note_backup(!matches!(start, Start::LateRollback(_)));
    // Without a forced recovery, the restored group may have run before this start.
    t.timeline.restore.is_amended |= !t.timeline.holds_deletions;
    t.raise_issued(std::array::from_fn(|kind| {
        let next = own[kind].max(seen.issued[kind]);
        let least = skipped[kind].min(limits[kind].saturating_sub(next) / REMAINDER_DIVISOR);
        // The random part separates two restores of one backup that have no chunkserver in common.
        next + least + id.checked_rem(least).unwrap_or(0)
    }));
    t.timeline.first_chunk = t.counters.next_chunk;
    if start.is_rollback() {
        t.timeline.generation = t.timeline.generation.max(seen.generation) + 1;
        t.timeline.last_rollback = number;
        if t.supports_integrity() {
            tree_snapshot::skip_numbers(t, id);
            let [.., floor_max] = ISSUED_MAX;
            t.timeline.version_floor = clear_of_unmerged(t.timeline.version_floor).min(floor_max);
        }
        t.distrust_past();
    }
    for &session in ended {
        adopt::note_writer(t, session);
        member::close_session(t, session);
    }
    t.put_timeline();
    Ok(Reply::Done)
}

/// Lets deletion resume.
pub(crate) fn confirm(t: &mut Tables) -> Reply {
    if std::mem::take(&mut t.timeline.holds_deletions) {
        t.put_timeline();
    }
    Reply::Done
}

/// Prepares the state of a forced recovery, which loses the entries from `first_lost` on.
pub(crate) fn force_recover(t: &mut Tables, first_lost: u64) {
    let has_timelines = t.format_version >= FormatVersion::RESILIENCE;
    if has_timelines {
        // No mark names this timeline, because the master's start begins another.
        t.end_timeline(first_lost, 0);
        t.note_backup(true);
    }
    t.counters.skip_ids();
    t.distrust_past();
    if has_timelines {
        for session in t.windows.keys().copied().collect::<Vec<_>>() {
            adopt::note_writer(t, session);
        }
        tree_snapshot::skip_numbers(t, 0);
        let [.., floor_max] = ISSUED_MAX;
        t.timeline.first_chunk = t.counters.next_chunk;
        t.timeline.version_floor = (t.timeline.version_floor + VERSIONS_SKIPPED).min(floor_max);
        t.put_timeline();
    }
}

/// Prepares the state of a backup. The cells that were created since are lost with their masters, and count as removed.
pub(crate) fn restore_backup(t: &mut Tables, first_lost: u64) {
    let last_known = t.cell_map.last_id;
    force_recover(t, first_lost);
    if t.timeline.holds_deletions {
        for before in last_known..t.cell_map.last_id {
            t.put_removed_cell(CellId::from_raw(before + 1));
        }
    }
}

impl Tables {
    /// Returns the version that follows `granted` for a chunk without a lease. Its copies may have higher versions
    /// from a lost history, which must become stale.
    pub(crate) fn next_version(&self, chunk: ChunkId, granted: ChunkVersion) -> ChunkVersion {
        let floor = if chunk.count() < self.timeline.floor_below { self.timeline.version_floor } else { 0 };
        ChunkVersion::from_raw(granted.raw().saturating_add(1).max(u32::try_from(floor).unwrap_or(0)))
    }

    pub(crate) fn issued(&self) -> Issued {
        [
            self.counters.next_inode,
            self.counters.next_chunk,
            self.counters.next_session,
            self.counters.next_server.into(),
            self.cell_map.last_id.into(),
            self.next_export(),
            self.security.number,
            self.timeline.version_floor,
        ]
    }

    fn raise_issued(&mut self, [inode, chunk, session, server, cell, export, policy, floor]: Issued) {
        let counters = &mut self.counters;
        counters.next_inode = inode;
        counters.next_chunk = chunk;
        counters.next_session = session;
        counters.next_server = server.try_into().unwrap_or(counters.next_server);
        self.timeline.version_floor = floor;
        // Only a rollback raises these, and `distrust_past` then stores the cell map.
        if self.cell == CellId::ROOT && policy > self.security.number {
            self.cell_map.last_id = cell.try_into().unwrap_or(u16::MAX);
            self.set_next_export(export);
            self.security.number = policy;
            self.raise_policy_version();
        }
    }

    /// Notes the policy with which the group has started, as that of a backup, if `is_start`. A rollback may be proved
    /// long after the start. Until the confirmation, further ones belong to the same restore.
    fn note_backup(&mut self, is_start: bool) {
        if is_start && !self.timeline.holds_deletions {
            self.timeline.restore = Restore {
                known_policy: self.security.number,
                known_exports: self.next_export(),
                own_policy: self.security.number,
                is_amended: false,
                ..self.timeline.restore
            };
        }
        self.timeline.restore.is_amended = self.is_policy_amended();
    }

    /// Whether an administrator has changed the security policy since the restore.
    pub(super) fn is_policy_amended(&self) -> bool {
        self.timeline.restore.is_amended || self.security.number != self.timeline.restore.own_policy
    }

    /// Voids whatever lost entries may have used up or made known to other nodes.
    fn distrust_past(&mut self) {
        self.skip_cell_ids();
        self.skip_export_ids();
        self.void_merged_rounds();
        self.void_content_tags();
        chunk_reservation::forget_all(self);
        join_token::revoke_all(self);
        if self.format_version >= FormatVersion::RESILIENCE {
            if !self.timeline.holds_deletions {
                self.timeline.restore.number = self.timeline.number;
            }
            self.timeline.holds_deletions = true;
            self.timeline.floor_below = self.counters.next_chunk;
            self.timeline.restore.own_policy = self.security.number;
        }
    }

    /// Stores the current timeline as a past one. The caller completes and stores its successor.
    fn end_timeline(&mut self, first_index: u64, id: u64) {
        let ended = self.timeline;
        let skipped_chunk = self.counters.next_chunk;
        self.rows.put(&key::past_timeline(ended.number), ended.encode().into());
        self.timeline = Timeline { number: ended.number + 1, id, first_index, skipped_chunk, ..ended };
    }

    pub(super) fn put_timeline(&mut self) {
        self.rows.put(&key::TIMELINE, self.timeline.encode().into());
    }
}
