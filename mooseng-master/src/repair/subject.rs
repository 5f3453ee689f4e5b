//! Combines a chunk's row with the servers' reports.

use mooseng_meta::{ChunkRow, MetaState, ServerMode};
use mooseng_types::{ChunkId, ChunkVersion, Code, Goal, Part, ServerId, TimeNs};

use super::moves::Moves;
use super::view::Salvage;
use super::{ChunkView, CopyState, Ledger, PartsView, Standing, Transfer};
use crate::registry::{Copy, KnownServer, Registry};

/// The current state of a chunk.
#[derive(Debug)]
pub(crate) enum Subject {
    /// The row lists full copies.
    Known {
        /// The row.
        row: ChunkRow,
        /// The row combined with the reports.
        view: Box<ChunkView>,
        /// The shard view, if shards are wanted or exist.
        parts: Option<Box<PartsView>>,
    },
    /// The row lists shards.
    InParts {
        /// The row.
        row: ChunkRow,
        /// The erasure code.
        code: Code,
        /// The row combined with the reports.
        view: Box<PartsView>,
    },
    /// There is no row, but servers have these replicas, each given by server, index and version.
    Unknown(Vec<(ServerId, u8, ChunkVersion)>),
    /// The chunk needs no attention.
    Nothing,
}

impl Subject {
    /// Returns the current state of a chunk.
    pub(crate) fn of(
        state: &MetaState,
        registry: &Registry,
        ledger: &Ledger,
        now: TimeNs,
        chunk: ChunkId,
    ) -> Self {
        let standings = &ledger.standings;
        let pieces = registry.pieces(chunk);
        let Some(row) = state.chunk(chunk) else {
            // Dead chunks are deleted elsewhere. A chunk id that this state never allocated is newer than the state:
            // the masters may have been rolled back, and its file may still exist somewhere.
            if state.is_dead(chunk) || !state.has_given_out(chunk) {
                return Self::Nothing;
            }
            let serving =
                pieces.into_iter().filter(|(server, ..)| standings.of(*server) == Standing::Serving);
            let copies: Vec<_> = serving.map(|(server, index, copy)| (server, index, copy.version)).collect();
            return if copies.is_empty() { Self::Nothing } else { Self::Unknown(copies) };
        };
        let goal = state.goal_for(&row, now).map_or_else(|| Goal::any(1), |(goal, _)| goal);
        let code = row.layout.code();
        let has_parts =
            code.is_some() || goal.code().is_some() || pieces.iter().any(|(_, index, _)| *index > 0);
        let patch = state.patch_over(chunk, &row).map(|(_, patch)| patch);
        let parts = || {
            let mut view = parts_view(registry, ledger, (chunk, &row), &goal, &pieces);
            if let Some(patch) = &patch {
                view.is_patched_now = !patch.is_quiet();
                // Once the file is no longer changing, the chunk and its patch are merged.
                view.wanted.take_if(|_| state.is_at_rest(row.inode, now));
            }
            view
        };
        let is_serving = |server| standings.of(server) == Standing::Serving;
        let damaged: Vec<_> = registry.damaged(chunk).filter(|(server, ..)| is_serving(*server)).collect();
        let Ok(servers) = row.layout.copies() else {
            // Only the writer knows the state of an uncommitted chunk.
            let Some(code) = code.filter(|_| !row.is_uncommitted()) else { return Self::Nothing };
            let mut view = Box::new(parts());
            let counted = (1..).zip(&view.counted);
            let good = counted.filter(|(_, (_, state))| matches!(state, CopyState::Good { .. }));
            let good: Vec<u8> = good.map(|(index, _)| index).collect();
            view.salvage = Salvage::of_shards(&damaged, row.committed, &good, code.data());
            return Self::InParts { row, code, view };
        };
        let told: Vec<(ServerId, Copy)> = pieces
            .iter()
            .filter(|(_, index, _)| *index == 0)
            .map(|(server, _, copy)| (*server, *copy))
            .collect();
        let whole = goal.while_written();
        let wanted = whole.copies().len();
        let settling = ledger.settling(chunk);
        let mut view = ChunkView::new(&row, servers, wanted, settling, &told, |server| standings.of(server));
        view.accepted = ledger.accepted(chunk);
        view.salvage = Salvage::of_copies(&damaged, row.committed);
        view.salvage.target = salvage_target(registry, &view);
        let leaving: Vec<_> =
            told.iter().filter(|(_, copy)| copy.leaving).map(|(server, _)| *server).collect();
        view.look_for_moves(|counted, beside| {
            let moves = Moves::of(&whole, counted, beside, &leaving, registry);
            moves.or_transfer(transfer(registry, ledger, chunk, &pieces), wanted, counted, beside)
        });
        let parts = has_parts.then(|| Box::new(parts()));
        Self::Known { row, view: Box::new(view), parts }
    }
}

/// Returns the server in the row that rebuilds a copy from damaged ones. One that reports a damaged copy is preferred,
/// because its release supports that.
fn salvage_target(registry: &Registry, view: &ChunkView) -> Option<ServerId> {
    let lost = view.counted.iter().filter(|(_, state)| *state == CopyState::Lost).map(|(server, _)| *server);
    lost.filter(|server| registry.get(*server).is_some_and(KnownServer::has_room_for_a_chunk))
        .min_by_key(|server| view.salvage.sources.iter().all(|(source, _)| source != server))
}

/// Returns the chunk's balancing transfer, unless the target server, or the disk that received the copy, is now being
/// drained too.
fn transfer<'a>(
    registry: &Registry,
    ledger: &'a Ledger,
    chunk: ChunkId,
    pieces: &[(ServerId, u8, Copy)],
) -> Option<&'a Transfer> {
    let transfer = ledger.transfers.get(&chunk)?;
    let is_leaving = |(server, _, copy): &(ServerId, u8, Copy)| *server == transfer.to && copy.leaving;
    let is_normal = registry.get(transfer.to).is_some_and(|server| server.mode == ServerMode::Normal);
    (is_normal && !pieces.iter().any(is_leaving)).then_some(transfer)
}

/// Combines a chunk's row with all reported replicas.
fn parts_view(
    registry: &Registry,
    ledger: &Ledger,
    (chunk, row): (ChunkId, &ChunkRow),
    goal: &Goal,
    pieces: &[(ServerId, u8, Copy)],
) -> PartsView {
    let standing = |server| ledger.standings.of(server);
    let mut beside = pieces.to_vec();
    let mut counted = Vec::new();
    for (server, part) in row.layout.parts(chunk) {
        let told = pieces.iter().find(|(other, index, _)| (*other, *index) == (server, part.index()));
        let state = match standing(server) {
            Standing::Serving => CopyState::told(told.map(|(.., copy)| *copy), row.committed),
            away => CopyState::Away(away),
        };
        counted.push((server, state));
        beside.retain(|(other, index, _)| (*other, *index) != (server, part.index()));
    }
    beside.retain(|(server, ..)| standing(*server) == Standing::Serving);
    let state = |(server, index, copy): (ServerId, u8, Copy)| {
        (server, index, CopyState::told(Some(copy), row.committed))
    };
    let mode = |server: &ServerId| registry.get(*server).map(|known| known.mode);
    let takes = |(server, _): &(ServerId, _)| {
        mode(server) == Some(ServerMode::Normal) && standing(*server) == Standing::Serving
    };
    let places = registry.iter().filter(takes).count();
    // A shard on a draining disk moves to another disk of its server, or else to another server.
    let is_on_drained_disk = |(server, part): &(ServerId, Part)| {
        pieces.iter().any(|(other, index, copy)| (*other, *index) == (*server, part.index()) && copy.leaving)
    };
    let stays = |server: &ServerId| {
        mode(server) != Some(ServerMode::Draining)
            && registry.get(*server).is_some_and(KnownServer::has_room_for_a_chunk)
    };
    let (inside, outside): (Vec<_>, Vec<_>) =
        row.layout.parts(chunk).filter(is_on_drained_disk).partition(|(server, _)| stays(server));
    let drained = counted.iter().map(|(server, _)| *server);
    let drained = drained.filter(|server| mode(server) == Some(ServerMode::Draining));
    let servers: Vec<ServerId> = counted.iter().map(|(server, _)| *server).collect();
    // A spare shard that would also have to move replaces no other.
    let unwelcome = beside.iter().filter(|(server, _, copy)| {
        let is_drained = copy.leaving || mode(server) == Some(ServerMode::Draining);
        is_drained && !stays(server) && !servers.contains(server)
    });
    let drained = drained.chain(unwelcome.map(|(server, ..)| *server));
    let transfer = transfer(registry, ledger, chunk, pieces)
        .filter(|transfer| row.layout.code().is_some() && !transfer.is_over(&servers, servers.len()));
    PartsView {
        // A patch is merged into its underlying chunk instead of being encoded.
        wanted: goal.code().filter(|_| row.below.is_none() && !ledger.is_wanted_whole(chunk)),
        copies_wanted: goal.while_written().copies().len().min(places.max(1)),
        code: row.layout.code(),
        committed: row.committed,
        granted: row.granted,
        leased: row.lease.is_some(),
        differs: row.differs,
        is_patched_now: false,
        settling: ledger.settling(chunk),
        leaving: drained.chain(outside.into_iter().map(|(server, _)| server)).collect(),
        inside: inside.into_iter().map(|(_, part)| part.index()).collect(),
        transfer: transfer.map(|transfer| (transfer.from, transfer.to)),
        counted,
        beside: beside.into_iter().map(state).collect(),
        sketches: pieces
            .iter()
            .filter_map(|(server, index, copy)| Some(((*server, *index, copy.version), copy.sketch?)))
            .collect(),
        places,
        salvage: Salvage::default(),
    }
}
