//! Runs the [importers](crate::multiregion::importer), and keeps their unfinished chunks from blocking a drain.
//!
//! An importer fetches *extents*, the contents of files at chunk positions, from a source cell. Each extent goes into a
//! *staged* chunk, which belongs to no file until the round is installed.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::staged_chunks::{Position, StagedChunk, WantedExtent};
use mooseng_meta::{ChunkRow, MetaState, STAGE_STEPS_MAX, ServerMode, StageCommand, StageStep};
use mooseng_protocol::token::Priority;
use mooseng_types::{ByteRanges, CHUNK_SIZE, CellId, ChunkId, ChunkVersion, ReplicaId, ServerId};

use super::{CloneChunk, Fetch, Round, ServerCommand, Source, Worker};
use crate::multiregion::extent_source::ExtentSource;
use crate::multiregion::importer::{Holding, ImportProblem, ImportView, RoundExtents, Staged, Transfer};
use crate::multiregion::placement::{PlacementRequest, choose};
use crate::registry::Registry;
use crate::repair::{Availability, Readability};

/// The version of a staged chunk.
const VERSION: ChunkVersion = ChunkVersion::from_raw(1);
/// The interval at which the next [`STAGE_STEPS_MAX`] staged chunks are examined.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct ImportChunks {
    sweep_at: Duration,
    /// The staged chunk at which the next sweep continues; `None` for the first of all.
    sweep_from: Option<StagedChunk>,
}

impl ImportChunks {
    /// Drops the uncommitted chunks that a drain would wait for, and the replacements that no job wants.
    fn sweep(&mut self, round: &mut Round<'_>) {
        self.sweep_at = round.now + SWEEP_EVERY;
        let mut staged = round.state().imports().staged_chunks(self.sweep_from.as_ref(), STAGE_STEPS_MAX + 1);
        self.sweep_from = if staged.len() > STAGE_STEPS_MAX { staged.pop() } else { None };
        let mut dropped: BTreeMap<CellId, Vec<StageStep>> = BTreeMap::new();
        for StagedChunk { source, position, chunk } in staged {
            // A cell is its own source for the replacements of lost chunks that it fetches from other cells.
            if source == round.group.cell() && !round.imports.of(source).is_wanted(position) {
                dropped.entry(source).or_default().push(StageStep::Drop(position, chunk));
                continue;
            }
            let Some(row) = round.state().chunk(chunk).filter(|row| row.is_uncommitted()) else { continue };
            let is_leaving = |(server, replica): (ServerId, ReplicaId)| {
                round.registry.get(server).is_none_or(|known| {
                    known.mode == ServerMode::Draining
                        || round.registry.copy(server, replica).is_some_and(|copy| copy.leaving)
                })
            };
            if row.layout.replicas(chunk).any(is_leaving) {
                dropped.entry(source).or_default().push(StageStep::Drop(position, chunk));
            }
        }
        for (source, steps) in dropped {
            round.propose(StageCommand { source, steps });
        }
    }
}

impl Worker for ImportChunks {
    fn name(&self) -> &'static str {
        "import-chunks"
    }

    fn begin(&mut self) {
        *self = Self::default();
    }

    fn work(&mut self, round: &mut Round<'_>) {
        if round.group.cell() == CellId::ROOT || round.ledger.awaits_timeline {
            return;
        }
        // The importers are moved out for the loop, because each needs the whole round while it runs.
        let mut imports = std::mem::take(round.imports);
        for (source, importer) in imports.iter_mut() {
            let plan = importer.turn(round.now, &mut View { round, source });
            for transfer in plan.transfers {
                send(round, transfer);
            }
            if !plan.steps.is_empty() {
                round.propose(StageCommand { source, steps: plan.steps });
            }
            if source == round.group.cell() {
                replace_lost(round, importer.take_finished());
            }
        }
        *round.imports = imports;
        if self.sweep_at <= round.now {
            self.sweep(round);
        }
    }
}

fn readability(round: &Round<'_>, chunk: ChunkId) -> Readability {
    Readability::of(chunk, round.state(), &*round.registry, &*round.ledger, round.now)
}

/// Whether a file still lacks this content.
fn is_lost(round: &Round<'_>, wanted: &WantedExtent) -> bool {
    let state = round.state();
    let at = wanted.position();
    state.imports().extent_to_refetch(at) == Some(*wanted)
        && state
            .imports()
            .placed_chunk(at)
            .is_some_and(|(chunk, _)| readability(round, chunk).needs_replacement())
}

/// Gives their files the replacements that were finished in this turn.
fn replace_lost(round: &mut Round<'_>, mut finished: Vec<WantedExtent>) {
    finished.retain(|wanted| is_lost(round, wanted));
    let source = round.group.cell();
    for batch in finished.chunks(STAGE_STEPS_MAX) {
        tracing::info!(cell = source.raw(), chunks = batch.len(), "fetched lost chunks from another cell");
        let steps = batch.iter().map(|extent| StageStep::Replace(extent.position())).collect();
        round.propose(StageCommand { source, steps });
    }
}

/// Sends the command for a transfer. One without a rate is local to this cell, and is sent as awaited, so that it does
/// not queue behind those from the source.
fn send(round: &mut Round<'_>, transfer: Transfer) {
    let command = match transfer {
        Transfer::Clone { server, chunk, source, rate, base, scope } => ServerCommand::Clone(
            server,
            CloneChunk {
                chunk,
                version: VERSION,
                source,
                scope,
                awaited: rate.is_none(),
                // A rate of 0 means no limit. Without any rate, the limits of repair would apply.
                import_rate: rate.or(Some(0)),
                is_remote: rate.is_some(),
                // If the server has a copy of the base itself, that copy comes first in the list.
                base: base.map(|base| {
                    let own = position_in(&base, round.registry, server);
                    Box::new(base.rotated(own.unwrap_or(0)))
                }),
            },
        ),
        Transfer::Copy { server, chunk, from, length } => {
            let Some(from) = round.registry.get(from) else { return };
            let replica = ReplicaId::full_copy(chunk);
            let source = Source::Staged { address: from.address.clone(), length };
            ServerCommand::Fetch(
                server,
                Fetch {
                    replica,
                    version: VERSION,
                    source,
                    replace: false,
                    awaited: true,
                    priority: Priority::Urgent,
                },
            )
        }
    };
    round.send_command(command);
}

/// Returns a server's place among those that have a full copy of an extent.
fn position_in(extent: &ExtentSource, registry: &Registry, server: ServerId) -> Option<usize> {
    let address = &registry.get(server)?.address;
    extent.copies().iter().position(|copy| copy == address)
}

/// The extents of a source's round, according to the rows and the chunkservers' reports.
#[derive(Debug)]
pub(crate) struct StagedExtents<'a> {
    pub(crate) state: &'a MetaState,
    pub(crate) registry: &'a Registry,
    pub(crate) source: CellId,
    pub(crate) now: Duration,
}

impl StagedExtents<'_> {
    fn staged(&self, wanted: &WantedExtent) -> Staged {
        if self.state.imports().is_omitted(self.source, wanted) {
            return Staged::Needless;
        }
        let Some((chunk, row)) = self.state.imports().staged_for(self.source, wanted) else {
            return Staged::None;
        };
        let servers: Vec<_> = row.layout.replicas(chunk).map(|(server, _)| server).collect();
        let is_lost = |server: &ServerId| match self.holding(*server, chunk) {
            Holding::Absent | Holding::Unavailable => true,
            Holding::Present | Holding::Unknown => false,
        };
        if row.is_uncommitted() {
            Staged::Allocated(chunk, servers)
        } else if row.layout.code().is_none() && servers.iter().all(is_lost) {
            // No server has a usable copy, so the extent must be staged again.
            Staged::None
        } else {
            Staged::Committed
        }
    }

    fn holding(&self, id: ServerId, chunk: ChunkId) -> Holding {
        let Some(server) = self.registry.get(id) else { return Holding::Unavailable };
        let copy = self.registry.copy(id, ReplicaId::full_copy(chunk));
        if !server.is_up(self.now) {
            Holding::Unavailable
        } else if !server.has_reported(chunk.cell()) {
            Holding::Unknown
        } else if copy.is_some_and(|copy| !copy.in_doubt) {
            Holding::Present
        } else {
            Holding::Absent
        }
    }
}

impl RoundExtents for StagedExtents<'_> {
    fn wanted(&self, after: Option<Position>, limit: usize) -> Vec<WantedExtent> {
        self.state.imports().wanted_extents(self.source, after, limit)
    }

    fn is_staged(&self, wanted: &WantedExtent) -> bool {
        matches!(self.staged(wanted), Staged::Committed | Staged::Needless)
    }
}

struct View<'a, 'b> {
    round: &'a mut Round<'b>,
    source: CellId,
}

impl View<'_, '_> {
    fn first_readable(&self, chunks: &[(ChunkId, ChunkRow)]) -> Option<ExtentSource> {
        let round = &*self.round;
        let mut readable =
            chunks.iter().filter(|(chunk, _)| readability(round, *chunk) == Readability::Readable);
        readable.find_map(|(chunk, row)| round.registry.extent_source(round.state(), *chunk, row, round.now))
    }

    fn extents(&self) -> StagedExtents<'_> {
        let Self { round, source } = self;
        StagedExtents { state: round.state(), registry: round.registry, source: *source, now: round.now }
    }
}

impl ImportView for View<'_, '_> {
    fn staged(&self, wanted: &WantedExtent) -> Staged {
        if self.source == self.round.group.cell() && !is_lost(self.round, wanted) {
            return Staged::Needless;
        }
        self.extents().staged(wanted)
    }

    fn holding(&self, server: ServerId, chunk: ChunkId) -> Holding {
        self.extents().holding(server, chunk)
    }

    fn local_source(&self, wanted: &WantedExtent) -> Option<ExtentSource> {
        self.first_readable(&self.round.state().imports().chunks_with(wanted))
    }

    fn base(&self, wanted: &WantedExtent) -> Option<ExtentSource> {
        self.first_readable(&self.round.state().imports().bases_for(self.source, wanted))
    }

    fn is_unchanged(&self, wanted: &WantedExtent) -> bool {
        self.first_readable(self.round.state().imports().unchanged_chunk(self.source, wanted).as_slice())
            .is_some()
    }

    fn patch_base(&self, wanted: &WantedExtent) -> Option<ExtentSource> {
        self.first_readable(self.round.state().imports().patch_base_for(self.source, wanted).as_slice())
    }

    fn patched(&self, wanted: &WantedExtent) -> Option<ByteRanges> {
        let (_, row) = self.round.state().imports().staged_for(self.source, wanted)?;
        Some(row.below?.patched)
    }

    fn place(&mut self, wanted: &WantedExtent, avoid: &[ServerId]) -> Result<Vec<ServerId>, ImportProblem> {
        let state = self.round.state();
        let round = &*self.round;
        let class = state.goals().class_or_default(wanted.class).ok_or(ImportProblem::NoServer)?;
        let mut candidates = round.registry.candidates_for(state, round.now, avoid);
        candidates
            .retain(|candidate| round.ledger.availabilities.of(candidate.server) == Availability::Serving);
        let seed = wanted.tag.chunk.raw() ^ wanted.inode.raw().rotate_left(32) ^ round.now.as_millis() as u64;
        let goal = &class.keep.while_written();
        let strictness = class.strictness;
        // A server that has the base is passed as the writer, so that the placement prefers its location.
        let beside_base = self.base(wanted).and_then(|base| {
            candidates.iter().find(|candidate| position_in(&base, round.registry, candidate.server).is_some())
        });
        let choice = choose(&PlacementRequest {
            goal,
            strictness,
            candidates: &candidates,
            taken: &[],
            writer: beside_base.map(|candidate| candidate.place()),
            seed,
        });
        let servers: Vec<_> = choice.placed.iter().map(|placed| placed.server).collect();
        if servers.is_empty() {
            let is_full = candidates
                .iter()
                .any(|candidate| candidate.free_bytes < CHUNK_SIZE * (1 + candidate.recently_given));
            // If every server was considered and none suits the class, that is reported as a lack of space, so that it
            // does not hold up the files of other classes.
            let has_considered_all = avoid.is_empty() && round.ledger.availabilities.away() == 0;
            let is_unsuited = has_considered_all && !candidates.is_empty() && !choice.must_wait;
            return Err(if is_full || is_unsuited {
                ImportProblem::NoSpace
            } else {
                ImportProblem::NoServer
            });
        }
        // An assignment counts as a whole chunk, so many small ones would make a server look full.
        if u64::from(wanted.valid_length) >= CHUNK_SIZE / 4 {
            for server in &servers {
                self.round.registry.record_assignment(*server);
            }
        }
        Ok(servers)
    }
}
