//! Fetches lost chunks again from the other cells of the junction, whatever their roles.
//!
//! The cell asks for the content of its missing chunks. Importers are kept by the id of their source, and the answers
//! go to the one under the cell's own id.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_meta::staged_chunks::{Position, WantedExtent};
use mooseng_meta::{CellMap, ContentTag, MetaState};
use mooseng_protocol::schema;
use mooseng_protocol::schema::round_message::Body;
use mooseng_types::{CellId, ChunkId, ClassId, FormatVersion, snapshot};

use super::messages::{self, EXTENTS_MAX};
use super::{Rounds, send_round_message};
use crate::group::{CellReports, Group};
use crate::multiregion::importer::Imports;
use crate::registry::Registry;
use crate::repair::{Condition, Ledger, Readability};
use crate::service::cell_messages::CellMessages;
use crate::service::lost_chunks::missing_at;
use crate::write_lease::Parked;

/// A pass pauses unless the importer has room for the answers that may be on their way.
const ROOM_MIN: usize = 4 * EXTENTS_MAX;

/// Finds a cell's lost chunks in other cells, and theirs in this one.
pub(in crate::service) struct Refetcher<'a> {
    pub(in crate::service) ledger: &'a mut Ledger,
    pub(in crate::service) imports: &'a mut Imports,
    pub(in crate::service) parked: &'a Parked,
    pub(in crate::service) registry: &'a Registry,
    pub(in crate::service) messages: &'a mut CellMessages,
}

impl Refetcher<'_> {
    fn readability(&self, state: &MetaState, chunk: ChunkId, now: Duration) -> Readability {
        Readability::of(chunk, state, self.registry, self.ledger, now)
    }

    /// Asks all cells for the extents that readers need.
    pub(in crate::service) fn ask_for_readers(
        &mut self,
        rounds: &mut Rounds,
        group: &Group,
        map: &CellMap,
        now: Duration,
    ) {
        let state = group.state();
        let due = rounds.remote_reads.take_due(now, EXTENTS_MAX);
        let current = due
            .iter()
            .filter(|extent| state.imports().extent_to_refetch(extent.position()) == Some(**extent));
        let extents: Vec<_> = current.map(|extent| lost_extent(state, extent)).collect();
        if extents.is_empty() {
            return;
        }
        for to in map.siblings(group.cell()) {
            send_round_message(
                self.messages,
                group,
                (to.id, 0),
                Body::Find(schema::LostExtents { extents: extents.clone() }),
            );
        }
    }

    /// Asks all cells for the chunks that writers wait for, and one cell for the next batch of the others.
    pub(in crate::service) fn tick_refetch(
        &mut self,
        rounds: &mut Rounds,
        group: &Group,
        map: &CellMap,
        reports: &CellReports,
        now: Duration,
    ) {
        let id = group.cell();
        let state = group.state();
        let Self { ledger, imports, parked, .. } = self;
        // There is no search if nothing is missing, or no cell can be asked. Nor is there one while a restore is
        // unconfirmed, because an absent server may then have newer bytes than any other cell.
        if ledger.count(Condition::Missing) == 0
            || ledger.holds_deletions
            || state.format_version() < FormatVersion::RESILIENCE
            || map.siblings(id).next().is_none()
        {
            if rounds.search.is_some() {
                rounds.search = None;
                imports.cancel(id);
            }
            return;
        }
        let search = rounds.search.get_or_insert_default();
        if !search.take_turn(now) {
            return;
        }
        let siblings = map.siblings(id).collect::<Vec<_>>();
        let importer = imports.of(id);
        importer.drop_unlocated();
        let has_room = importer.room() >= ROOM_MIN;
        let next_chunks =
            has_room.then(|| search.next_batch(now, |after| ledger.by_condition(Condition::Missing, after)));
        let places = next_chunks
            .into_iter()
            .flatten()
            .filter_map(|chunk| Some(state.shared_chunks().position_of(chunk, &state.chunk(chunk)?)));
        let batch = places.filter(|at| !importer.is_wanted(*at)).collect();
        let (sibling_index, _) = search.choice(siblings.len());
        let asked = siblings[sibling_index];
        // A primary may have no bandwidth limit of its own (0), and then uses that of the cell that it asks.
        let mut limits = map.cell(id).into_iter().chain([asked]).map(|cell| cell.settings.bandwidth_limit);
        importer.set_rate(limits.find(|limit| *limit != 0).unwrap_or(0));

        let mut awaited = BTreeSet::new();
        for at in parked.requests.iter().map(|request| (request.lease.inode, request.lease.index)) {
            if let Some(chunk) = missing_at(state, ledger, at)
                && !importer.is_wanted(at)
            {
                // Its server may be back, and the writer must not wait for the sweep.
                ledger.mark(chunk, now);
                awaited.insert(at);
            }
        }
        let batch = self.lost_among(state, batch, now);
        let awaited = self.lost_among(state, awaited, now);
        if siblings.iter().all(|sibling| reports.fresh(sibling.id, now).is_some()) {
            for extent in &awaited {
                search.asked_all(extent.position());
            }
        }
        let requests = siblings.iter().map(|sibling| (sibling.id, &awaited)).chain([(asked.id, &batch)]);
        for (to, lost) in requests.filter(|(_, lost)| !lost.is_empty()) {
            let extents = lost.iter().map(|extent| lost_extent(state, extent)).collect();
            send_round_message(self.messages, group, (to, 0), Body::Find(schema::LostExtents { extents }));
        }
    }

    fn is_lost(&self, state: &MetaState, at: Position, now: Duration) -> bool {
        state
            .imports()
            .placed_chunk(at)
            .is_some_and(|(chunk, _)| self.readability(state, chunk, now).needs_replacement())
    }

    fn lost_among(
        &self,
        state: &MetaState,
        positions: BTreeSet<Position>,
        now: Duration,
    ) -> Vec<WantedExtent> {
        positions
            .into_iter()
            .filter(|at| self.is_lost(state, *at, now))
            .filter_map(|at| state.imports().extent_to_refetch(at))
            .take(EXTENTS_MAX)
            .collect()
    }

    /// Tells another cell where this one has the extents that it has lost. They need no pin: if one changes, the
    /// transfer fails, because it requires the exact version.
    pub(in crate::service) fn find_for(
        &mut self,
        group: &Group,
        to: CellId,
        lost: schema::LostExtents,
        now: Duration,
    ) {
        let state = group.state();
        let find = |mut lost: schema::LostExtent| {
            let chunks =
                state.imports().replacements(&read_lost_extent(&lost, group.cell())?, &lost.file_version);
            let mut readable = chunks
                .iter()
                .filter(|(chunk, _)| self.readability(state, *chunk, now) == Readability::Readable);
            let source =
                readable.find_map(|(chunk, row)| self.registry.extent_source(state, *chunk, row, now))?;
            lost.extent.as_mut()?.source = Some(messages::extent_source(source));
            Some(lost)
        };
        let extents: Vec<_> = lost.extents.into_iter().take(EXTENTS_MAX).filter_map(find).collect();
        if !group.node().may_serve_reads(now) {
            return;
        }
        for extents in messages::in_batches(extents) {
            send_round_message(self.messages, group, (to, 0), Body::Found(schema::LostExtents { extents }));
        }
    }

    /// Offers readers the extents that one of the cell's `siblings` has found, and starts to fetch the lost ones. It ignores
    /// those that have changed since.
    pub(in crate::service) fn refetch(
        &mut self,
        rounds: &mut Rounds,
        state: &MetaState,
        siblings: usize,
        found: schema::LostExtents,
        now: Duration,
    ) {
        let current = |found: schema::LostExtent| {
            let asked = read_lost_extent(&found, state.cell())?;
            let wanted = state
                .imports()
                .extent_to_refetch(asked.position())
                .filter(|extent| extent.tag == asked.tag)?;
            Some((wanted, messages::read_extent_source(found.extent?.source?)?))
        };
        for (wanted, source) in found.extents.into_iter().take(EXTENTS_MAX).filter_map(current) {
            let at = wanted.position();
            rounds.remote_reads.note_offer(&wanted, &source, now);
            // A snapshot has no rows of its own, so its chunks are fetched at their holders' positions.
            let needs_fetch = !snapshot::is_in_range(wanted.inode) && self.is_lost(state, at, now);
            if needs_fetch && let Some(search) = &mut rounds.search {
                search.found(at);
                let (_, first_copy) = search.choice(siblings);
                self.imports.of(state.cell()).want_from(wanted, source.rotated(first_copy));
            }
        }
    }
}

fn lost_extent(state: &MetaState, wanted: &WantedExtent) -> schema::LostExtent {
    schema::LostExtent {
        extent: Some(messages::extent(wanted)),
        tag_chunk: wanted.tag.chunk.raw(),
        tag_change: wanted.tag.change,
        length: wanted.valid_length,
        file_version: state.imports().file_version(wanted.inode).unwrap_or_default().into(),
    }
}

/// Returns the extent at its position in `cell`, without its class.
fn read_lost_extent(lost: &schema::LostExtent, cell: CellId) -> Option<WantedExtent> {
    let (inode, index) = messages::read_position(lost.extent.as_ref()?, cell)?;
    let tag = ContentTag { chunk: ChunkId::from_raw(lost.tag_chunk), change: lost.tag_change };
    Some(WantedExtent { inode, index, tag, valid_length: lost.length, class: ClassId::from_raw(0) })
}
