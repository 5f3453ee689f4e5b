//! Begins [timelines](crate::timeline), and skips the ids that a lost history may have issued.
//!
//! A *lost history* is what the masters had applied after the state to which they were restored. The chunkservers'
//! *marks* show how far the masters had got, and so can prove such a *rollback*. A start is *witnessed* if most
//! chunkservers have connected, and have seen no later state.

use mooseng_types::{CellId, ChunkId, ChunkVersion, FormatVersion, FsError, SessionId};

use super::{adopt, chunk_reservation, join_token, member, tree_snapshot};
use crate::key;
use crate::reply::Reply;
use crate::tables::{Tables, Timelines, TimelinesMut};
use crate::timeline::{ISSUED_MAX, Issued, Mark, Restore, Start, Timeline, clear_of_unmerged};

/// More versions than a lost history can have given to a chunk.
const VERSIONS_SKIPPED: u64 = 1 << 24;
/// The ids that a start skips, in the order of `Issued`: inodes, chunks, sessions, chunkservers, cells, exports, policy
/// numbers and chunk versions. A witnessed start must cover only the last heartbeat interval, which no mark shows. The
/// numbers are small, because users see inode and session numbers.
const SKIPPED_IF_WITNESSED: Issued = [1 << 16, 1 << 24, 1 << 8, 0, 0, 0, 0, 0];
/// The same if too few chunkservers have connected to tell. An ordinary power cut may cause that, so the skip is small
/// enough for inode numbers to stay within 32 bits for long.
const SKIPPED_IF_UNWITNESSED: Issued = [1 << 24, 1 << 32, 1 << 16, 1 << 6, 0, 0, 0, 0];
/// The same after a proven rollback. The marks may be old, because their servers were down.
const SKIPPED_ON_ROLLBACK: Issued =
    [1 << 32, 1 << 32, 1 << 32, 1 << 12, 1 << 6, 1 << 16, 1 << 16, VERSIONS_SKIPPED];
/// A skip is limited to about this fraction of the remaining ids, so that a crash loop cannot soon use them up.
const REMAINDER_DIVISOR: u64 = 128;

/// Begins the timeline with this number and id, and closes the `ended` sessions.
pub(crate) fn begin(
    tables: &mut Tables,
    number: u64,
    id: u64,
    start: Start,
    ended: &[SessionId],
) -> Result<Reply, FsError> {
    if number != tables.timeline.number + 1 {
        return Err(FsError::Stale);
    }

    let (seen, skipped) = match start {
        Start::Witnessed => (Mark::default(), SKIPPED_IF_WITNESSED),
        Start::Unwitnessed => (Mark::default(), SKIPPED_IF_UNWITNESSED),
        Start::Rollback(seen) | Start::LateRollback(seen) => (seen, SKIPPED_ON_ROLLBACK),
    };
    let own = tables.timelines().issued();
    let mut limits = ISSUED_MAX;
    // The first counter is that of the inodes, which must stay within the cell's slot.
    limits[0] = tables.cell_state.last_inode_count();
    let index = tables.context.index;
    tables.timelines_mut().end_timeline(index, id);
    tables.timelines_mut().note_backup(!matches!(start, Start::LateRollback(_)));
    // Without a forced recovery, the restored group may have run before this start.
    tables.timeline.restore.is_amended |= !tables.timeline.holds_deletions;
    tables.timelines_mut().raise_issued(std::array::from_fn(|kind| {
        let next = own[kind].max(seen.issued[kind]);
        let least = skipped[kind].min(limits[kind].saturating_sub(next) / REMAINDER_DIVISOR);
        // The random part separates two restores of one backup that have no chunkserver in common. It is the timeline's
        // id modulo `least`, or 0 if nothing is skipped.
        next + least + id.checked_rem(least).unwrap_or(0)
    }));
    tables.timeline.first_chunk = tables.counters.next_chunk;
    if start.is_rollback() {
        tables.timeline.generation = tables.timeline.generation.max(seen.generation) + 1;
        tables.timeline.last_rollback = number;
        if tables.shared_chunks().supports_integrity() {
            tree_snapshot::skip_numbers(tables, id);
            let [.., floor_max] = ISSUED_MAX;
            tables.timeline.version_floor = clear_of_unmerged(tables.timeline.version_floor).min(floor_max);
        }
        tables.timelines_mut().distrust_past();
    }
    for &session in ended {
        adopt::note_writer(tables, session);
        member::close_session(tables, session);
    }
    tables.timelines_mut().put_timeline();
    Ok(Reply::Done)
}

/// Lets deletion resume.
pub(crate) fn confirm(tables: &mut Tables) -> Reply {
    if tables.timeline.holds_deletions {
        tables.timeline.holds_deletions = false;
        tables.timelines_mut().put_timeline();
    }
    Reply::Done
}

/// Prepares the state of a forced recovery, which loses the entries from `first_lost` on.
pub(crate) fn force_recover(tables: &mut Tables, first_lost: u64) {
    let has_timelines = tables.format_version >= FormatVersion::RESILIENCE;
    if has_timelines {
        // No mark names this timeline, because the master's start begins another.
        tables.timelines_mut().end_timeline(first_lost, 0);
        tables.timelines_mut().note_backup(true);
    }
    tables.counters.skip_ids();
    tables.timelines_mut().distrust_past();
    if has_timelines {
        for session in tables.windows.keys().copied().collect::<Vec<_>>() {
            adopt::note_writer(tables, session);
        }
        tree_snapshot::skip_numbers(tables, 0);
        let [.., floor_max] = ISSUED_MAX;
        tables.timeline.first_chunk = tables.counters.next_chunk;
        tables.timeline.version_floor = (tables.timeline.version_floor + VERSIONS_SKIPPED).min(floor_max);
        tables.timelines_mut().put_timeline();
    }
}

/// Prepares the state of a backup. The cells that were created since are lost with their masters, and count as removed.
pub(crate) fn restore_backup(tables: &mut Tables, first_lost: u64) {
    let last_known = tables.cell_map.last_id;
    force_recover(tables, first_lost);
    if tables.timeline.holds_deletions {
        for before in last_known..tables.cell_map.last_id {
            tables.cells_mut().put_removed_cell(CellId::from_raw(before + 1));
        }
    }
}

impl Timelines<'_> {
    /// Returns the version that follows `granted` for a chunk without a lease. Its copies may have higher versions
    /// from a lost history, which must become stale.
    #[must_use]
    #[doc(hidden)]
    pub fn next_version(self, chunk: ChunkId, granted: ChunkVersion) -> ChunkVersion {
        let floor = if chunk.count() < self.tables.timeline.floor_below {
            self.tables.timeline.version_floor
        } else {
            0
        };
        ChunkVersion::from_raw(granted.raw().saturating_add(1).max(u32::try_from(floor).unwrap_or(0)))
    }

    pub(crate) fn issued(self) -> Issued {
        [
            self.tables.counters.next_inode,
            self.tables.counters.next_chunk,
            self.tables.counters.next_session,
            self.tables.counters.next_server.into(),
            self.tables.cell_map.last_id.into(),
            self.tables.access().next_export(),
            self.tables.security.number,
            self.tables.timeline.version_floor,
        ]
    }

    /// Whether an administrator has changed the security policy since the restore.
    pub(super) fn is_policy_amended(self) -> bool {
        self.tables.timeline.restore.is_amended
            || self.tables.security.number != self.tables.timeline.restore.own_policy
    }
}

impl TimelinesMut<'_> {
    fn raise_issued(&mut self, [inode, chunk, session, server, cell, export, policy, floor]: Issued) {
        let counters = &mut self.tables.counters;
        counters.next_inode = inode;
        counters.next_chunk = chunk;
        counters.next_session = session;
        counters.next_server = server.try_into().unwrap_or(counters.next_server);
        self.tables.timeline.version_floor = floor;
        // Only a rollback raises these, and `distrust_past` then stores the cell map.
        if self.tables.cell == CellId::ROOT && policy > self.tables.security.number {
            self.tables.cell_map.last_id = cell.try_into().unwrap_or(u16::MAX);
            self.tables.access_mut().set_next_export(export);
            self.tables.security.number = policy;
            self.tables.access_mut().raise_policy_version();
        }
    }

    /// Notes the policy with which the group has started, as that of a backup, if `is_start`. A rollback may be proved
    /// long after the start. Until the confirmation, further ones belong to the same restore.
    fn note_backup(&mut self, is_start: bool) {
        if is_start && !self.tables.timeline.holds_deletions {
            self.tables.timeline.restore = Restore {
                known_policy: self.tables.security.number,
                known_exports: self.tables.access().next_export(),
                own_policy: self.tables.security.number,
                is_amended: false,
                ..self.tables.timeline.restore
            };
        }
        self.tables.timeline.restore.is_amended = self.tables.timelines().is_policy_amended();
    }

    /// Voids whatever lost entries may have used up or made known to other nodes.
    fn distrust_past(&mut self) {
        self.tables.cells_mut().skip_cell_ids();
        self.tables.access_mut().skip_export_ids();
        self.tables.imports_mut().void_merged_rounds();
        self.tables.cuts_mut().void_content_tags();
        chunk_reservation::forget_all(self.tables);
        join_token::revoke_all(self.tables);
        if self.tables.format_version >= FormatVersion::RESILIENCE {
            if !self.tables.timeline.holds_deletions {
                self.tables.timeline.restore.number = self.tables.timeline.number;
            }
            self.tables.timeline.holds_deletions = true;
            self.tables.timeline.floor_below = self.tables.counters.next_chunk;
            self.tables.timeline.restore.own_policy = self.tables.security.number;
        }
    }

    /// Stores the current timeline as a past one. The caller completes and stores its successor.
    fn end_timeline(&mut self, first_index: u64, id: u64) {
        let ended = self.tables.timeline;
        let skipped_chunk = self.tables.counters.next_chunk;
        self.tables.rows.put(&key::past_timeline(ended.number), ended.encode().into());
        self.tables.timeline = Timeline { number: ended.number + 1, id, first_index, skipped_chunk, ..ended };
    }

    pub(super) fn put_timeline(&mut self) {
        self.tables.rows.put(&key::TIMELINE, self.tables.timeline.encode().into());
    }
}
