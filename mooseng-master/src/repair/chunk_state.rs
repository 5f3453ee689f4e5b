//! Builds the view from which repair chooses a chunk's next step.
//!
//! The view combines the chunk's row with the servers' reports. It also says how many replicas the goals want, which of
//! them must move, and whether the copies must be reconciled.

use std::borrow::Cow;
use std::time::Duration;

use mooseng_meta::{ChunkRow, MetaState, ServerMode};
use mooseng_types::{
    ByteRanges, ChunkId, ChunkVersion, Code, FormatVersion, Goal, ReplicaId, ServerId, TimeNs,
};

use super::coverage::lacking;
use super::moves::{Moves, copies_wanted, must_leave};
use super::view::Salvage;
use super::{Availability, ChunkView, CopyState, Ledger, ShardView, Transfer};
use crate::registry::{Copy, KnownServer, Registry};

/// The current state of a chunk.
#[derive(Debug)]
pub(crate) enum ChunkState {
    /// The row lists full copies.
    Known {
        /// The row.
        row: ChunkRow,
        /// The row combined with the reports.
        view: Box<ChunkView>,
        /// The shard view, if shards are wanted or exist.
        shards: Option<Box<ShardView>>,
    },
    /// The row lists shards.
    Encoded {
        /// The row.
        row: ChunkRow,
        /// The erasure code.
        code: Code,
        /// The row combined with the reports.
        view: Box<ShardView>,
    },
    /// There is no row, but servers have these replicas, each given by server, index and version.
    Unknown(Vec<(ServerId, u8, ChunkVersion)>),
    /// The chunk needs no attention.
    Nothing,
}

/// The sources from which the state of a chunk is read.
#[derive(Clone, Copy)]
pub(crate) struct Inspector<'a> {
    pub(crate) state: &'a MetaState,
    pub(crate) registry: &'a Registry,
    pub(crate) ledger: &'a Ledger,
    /// The wall-clock time, on which the goal of a chunk depends.
    pub(crate) now: TimeNs,
    /// The monotonic time, by which reports are due.
    pub(crate) mono: Duration,
    /// The servers that a moving shard goes to only as a last resort.
    pub(crate) avoided: &'a [ServerId],
}

impl<'a> Inspector<'a> {
    pub(crate) fn new(
        state: &'a MetaState,
        registry: &'a Registry,
        ledger: &'a Ledger,
        now: TimeNs,
        mono: Duration,
    ) -> Self {
        Self { state, registry, ledger, now, mono, avoided: &[] }
    }

    /// Returns the current state of a chunk.
    pub(crate) fn chunk_state(self, chunk: ChunkId) -> ChunkState {
        self.chunk_state_of(chunk, self.state.chunk(chunk), None)
    }

    /// Like [`Self::chunk_state`], given the chunk's row, and its goals if those are known.
    pub(crate) fn chunk_state_of(
        self,
        chunk: ChunkId,
        row: Option<ChunkRow>,
        goals: Option<&[Goal]>,
    ) -> ChunkState {
        let Self { state, registry, ledger, now, .. } = self;
        let availabilities = &ledger.availabilities;
        let replicas = registry.replicas(chunk);
        let Some(row) = row else { return self.without_row(chunk, replicas) };
        let goals = goals.map_or_else(|| Cow::Owned(self.demand(chunk, &row).goals), Cow::Borrowed);
        // The first goal asks for the most copies. A goal with an erasure code is the only one.
        let goal = &goals[0];
        let code = row.layout.code();
        let has_shards =
            code.is_some() || goal.code().is_some() || replicas.iter().any(|(_, index, _)| *index > 0);
        let patch = state.chunk_table().patch_over(chunk, &row).map(|(_, patch)| patch);
        let rule = state.regions().protection();
        let shards = || {
            let mut view =
                shard_view(registry, state.cells().home_region(), ledger, chunk, &row, goal, &replicas);
            if let Some(rule) = rule {
                view.apply_protection(rule, registry);
            }
            if let Some(patch) = &patch {
                view.is_patched_now = !patch.is_quiet();
                // Once the file is idle, the chunk returns to full copies to be merged with its patch, if the patch is
                // large or another code is wanted.
                let is_due = view.wanted != code || state.shared_chunks().merge_pays(patch);
                if view.wanted.is_some() && is_due && state.goals().is_idle(row.inode, now) {
                    view.wanted = None;
                }
            }
            if state.cuts().is_layout_pinned(&row) {
                view.wanted = code;
            }
            view
        };
        let is_serving = |server| availabilities.of(server) == Availability::Serving;
        let damaged: Vec<_> = registry.damaged(chunk).filter(|(server, ..)| is_serving(*server)).collect();
        let Ok(servers) = row.layout.copies() else {
            // The chunk is erasure-coded. Only the writer knows the state of an uncommitted chunk.
            let code = match code {
                Some(code) if !row.is_uncommitted() => code,
                _ => return ChunkState::Nothing,
            };
            let mut view = Box::new(shards());
            self.hide_badly_placed_shards(goal, code, &mut view);
            self.move_misplaced_shard(chunk, &row, goal, &mut view);
            self.separate_shards(chunk, &row, goal, &mut view);
            let listed = (1..).zip(&view.listed);
            let good = listed.filter(|(_, (_, state))| matches!(state, CopyState::Good { .. }));
            let good: Vec<u8> = good.map(|(index, _)| index).collect();
            view.salvage = Salvage::of_shards(&damaged, row.committed, &good, code.data());
            return ChunkState::Encoded { row, code, view };
        };
        // The chunk has full copies.
        let full_copies = replicas.iter().filter(|(_, index, _)| *index == 0);
        let reported: Vec<(ServerId, Copy)> = full_copies.map(|(server, _, copy)| (*server, *copy)).collect();
        let full: Vec<Goal> = goals.iter().map(Goal::while_written).collect();
        let wanted = full[0].copies().len();
        let reserved = ledger.reserved(chunk);
        let mut view =
            ChunkView::new(&row, servers, wanted, reserved, &reported, |server| availabilities.of(server));
        self.allow_for_reports(chunk, &mut view);
        self.hide_badly_placed_copies(&full, &mut view);
        view.accepted = ledger.accepted(chunk);
        view.has_unconfirmed_holes =
            !holes_to_confirm(state, &row).is_empty() && ledger.confirmed_holes(chunk).is_none();
        view.salvage = Salvage::of_copies(&damaged, row.committed);
        view.salvage.target = salvage_target(registry, &view);
        let balancing = transfer(registry, ledger, chunk, &replicas);
        self.apply_goals((chunk, &row), &full, &reported, balancing, &mut view);
        self.separate_copies(chunk, &row, &full, &mut view);
        distrust_lost_writes(state, chunk, &mut view);
        let shards = has_shards.then(|| Box::new(shards()));
        ChunkState::Known { row, view: Box::new(view), shards }
    }

    /// Determines how many full copies a chunk needs, and which must move.
    fn apply_goals(
        self,
        (chunk, row): (ChunkId, &ChunkRow),
        goals: &[Goal],
        reported: &[(ServerId, Copy)],
        transfer: Option<&Transfer>,
        view: &mut ChunkView,
    ) {
        let registry = self.registry;
        let home = self.state.cells().home_region();
        let rule = self.state.regions().protection();
        let drained: Vec<_> =
            reported.iter().filter(|(_, copy)| copy.leaving).map(|(server, _)| *server).collect();
        if goals.len() > 1 {
            let good = view.listed.iter().filter(|(_, state)| matches!(state, CopyState::Good { .. }));
            let good: Vec<ServerId> = good.map(|(server, _)| *server).collect();
            view.wanted = copies_wanted(goals, &good, &drained, registry, home);
            // Replacing a leaving copy may take several, so placement must not count it while some are lacking.
            view.moves.leaving =
                good.into_iter().filter(|server| must_leave(*server, &drained, registry, home)).collect();
        }
        let wanted = view.wanted;
        view.find_moves(|listed, unlisted| {
            let mut moves = Moves::of(goals, listed, unlisted, &drained, registry, home);
            // Few chunks have a copy that stays without counting, so only those need their classes read again.
            if moves.leaving.is_empty() && !moves.spare.is_empty() && !row.is_detached() {
                let is_broken = |goal: &Goal| lacking(&goal.while_written(), listed, registry) > 0;
                moves.is_unsatisfiable = self.demand(chunk, row).strict.iter().any(is_broken);
            }
            let moves = moves.or_transfer(transfer, wanted, listed, unlisted);
            match rule {
                Some(rule) => moves.across_regions(rule, registry, goals, listed, unlisted),
                None => moves,
            }
        });
    }

    /// Returns the state of a chunk that has these reported replicas, but no row.
    fn without_row(self, chunk: ChunkId, replicas: Vec<(ServerId, u8, Copy)>) -> ChunkState {
        let state = self.state;
        let availabilities = &self.ledger.availabilities;
        // Dead chunks are deleted elsewhere. A chunk id that this state never allocated is newer than the state:
        // the masters may have been rolled back, and its file may still exist somewhere.
        // A chunk of another cell is never touched, unless the cell map records that cell's removal.
        let is_own = state.chunk_table().has_issued(chunk) || state.cell_map().was_removed(chunk.cell());
        // The copies of a reserved id wait for its commit or the end of its reservation. Both have the chunk examined again.
        if replicas.is_empty()
            || !is_own
            || state.chunk_table().is_dead(chunk)
            || state.chunk_table().is_reserved(chunk)
        {
            return ChunkState::Nothing;
        }
        let serving =
            replicas.into_iter().filter(|(server, ..)| availabilities.of(*server) == Availability::Serving);
        let copies: Vec<_> = serving.map(|(server, index, copy)| (server, index, copy.version)).collect();
        if copies.is_empty() { ChunkState::Nothing } else { ChunkState::Unknown(copies) }
    }
}

/// Returns the blocks that a reconciliation must search for data which no commit has reported.
pub(crate) fn holes_to_confirm(state: &MetaState, row: &ChunkRow) -> ByteRanges {
    if state.format_version() >= FormatVersion::SITES { row.holes.clone() } else { ByteRanges::new() }
}

/// Has a chunk reconciled if its copies may contain writes from a *lost history*: the changes that a restore of the
/// metadata has undone. Reconciling lifts its version to `floor`, above all of that history's, which makes the other
/// copies stale.
fn distrust_lost_writes(state: &MetaState, chunk: ChunkId, view: &mut ChunkView) {
    let committed = view.committed;
    let floor = state.timelines().next_version(chunk, view.committed);
    // The versions between `committed` and `floor` are those that the lost history may have used.
    if floor.raw() - committed.raw() <= 1 {
        return;
    }
    let versions = |copies: &[(ServerId, CopyState)]| -> Vec<ChunkVersion> {
        copies.iter().filter_map(|(_, copy)| copy.version()).filter(|version| *version >= committed).collect()
    };
    let listed = versions(&view.listed);
    let unlisted = versions(&view.unlisted);
    let is_of_lost_history = |version: &ChunkVersion| committed < *version && *version < floor;
    if listed.iter().any(is_of_lost_history) {
        // The first copy wins, and the highest version has the newest bytes.
        view.listed.sort_by_key(|(_, copy)| std::cmp::Reverse(copy.version()));
    }
    // Until the rollback was detected, a rewrite may have repeated a version of the lost history.
    let may_be_repeated = committed.raw() > 1 && unlisted.contains(&committed);
    // Repair makes and moves only copies of the committed version.
    let good = view.listed.iter().filter(|(_, copy)| matches!(copy, CopyState::Good { .. })).count();
    let needs_repair = good < view.wanted.max(listed.len())
        || !view.moves.leaving.is_empty()
        || !view.moves.changing_disk.is_empty();
    // Listed copies with such a version cannot wait if the chunk needs repair, or if their versions differ.
    let is_urgent =
        listed.iter().any(is_of_lost_history) && (needs_repair || listed.iter().min() != listed.iter().max());
    // Otherwise they are reconciled only once an operator has confirmed the restore, because that discards lost writes.
    let may_overwrite = !state.timelines().timeline().holds_deletions
        && listed.iter().chain(&unlisted).any(is_of_lost_history);
    let needs_reconciling =
        !listed.is_empty() && !view.leased && (may_be_repeated || is_urgent || may_overwrite);
    // Repair then treats the chunk as after the death of a writer.
    view.differs |= needs_reconciling;
}

/// Returns the server in the row that rebuilds a copy from damaged ones. One that reports a damaged copy is preferred,
/// because that shows that its software version can salvage.
fn salvage_target(registry: &Registry, view: &ChunkView) -> Option<ServerId> {
    let lost = view.listed.iter().filter(|(_, state)| *state == CopyState::Lost).map(|(server, _)| *server);
    let with_space =
        lost.filter(|server| registry.get(*server).is_some_and(KnownServer::has_space_for_chunk));
    let is_source = |server: &ServerId| view.salvage.sources.iter().any(|(source, _)| source == server);
    with_space.clone().find(is_source).or_else(|| with_space.clone().next())
}

/// Returns the chunk's balancing transfer, unless the target server, or the disk that received the copy, is now being
/// drained too.
fn transfer<'a>(
    registry: &Registry,
    ledger: &'a Ledger,
    chunk: ChunkId,
    replicas: &[(ServerId, u8, Copy)],
) -> Option<&'a Transfer> {
    let transfer = ledger.transfers.get(&chunk)?;
    let is_leaving = |(server, _, copy): &(ServerId, u8, Copy)| *server == transfer.to && copy.leaving;
    let is_normal = registry.get(transfer.to).is_some_and(|server| server.mode == ServerMode::Normal);
    (is_normal && !replicas.iter().any(is_leaving)).then_some(transfer)
}

/// Combines a chunk's row with all reported replicas.
fn shard_view(
    registry: &Registry,
    home: &str,
    ledger: &Ledger,
    chunk: ChunkId,
    row: &ChunkRow,
    goal: &Goal,
    replicas: &[(ServerId, u8, Copy)],
) -> ShardView {
    let availability = |server| ledger.availabilities.of(server);
    let mut unlisted = replicas.to_vec();
    let mut listed = Vec::new();
    for (server, replica) in row.layout.replicas(chunk) {
        let reported =
            replicas.iter().find(|(other, index, _)| (*other, *index) == (server, replica.index()));
        let state = match reported.map(|(.., copy)| *copy) {
            // Only a lost history gives a listed shard a newer version. It belongs to another stripe.
            Some(Copy { version, .. }) if !replica.is_full_copy() && version > row.committed => {
                CopyState::Stale { version }
            }
            reported => CopyState::from_report(reported, row.committed),
        };
        listed.push((server, state.or_away(availability(server))));
        unlisted.retain(|(other, index, _)| (*other, *index) != (server, replica.index()));
    }
    unlisted.retain(|(server, ..)| availability(*server) == Availability::Serving);
    let state = |(server, index, copy): (ServerId, u8, Copy)| {
        (server, index, CopyState::from_report(Some(copy), row.committed))
    };
    let mode = |server: &ServerId| registry.get(*server).map(|known| known.mode_for(home));
    let places = ledger.places;
    // A shard on a draining disk moves to another disk of its server, or else to another server.
    let is_on_drained_disk = |(server, replica): &(ServerId, ReplicaId)| {
        replicas
            .iter()
            .any(|(other, index, copy)| (*other, *index) == (*server, replica.index()) && copy.leaving)
    };
    let stays = |server: &ServerId| {
        mode(server) != Some(ServerMode::Draining)
            && registry.get(*server).is_some_and(KnownServer::has_space_for_chunk)
    };
    let (to_other_disk, to_other_server): (Vec<_>, Vec<_>) =
        row.layout.replicas(chunk).filter(is_on_drained_disk).partition(|(server, _)| stays(server));
    let drained = listed.iter().map(|(server, _)| *server);
    let drained = drained.filter(|server| mode(server) == Some(ServerMode::Draining));
    let servers: Vec<ServerId> = listed.iter().map(|(server, _)| *server).collect();
    // A spare shard that would also have to move replaces no other.
    let unwelcome = unlisted.iter().filter(|(server, _, copy)| {
        let is_drained = copy.leaving || mode(server) == Some(ServerMode::Draining);
        is_drained && !stays(server) && !servers.contains(server)
    });
    // Shards leave draining servers, servers with two of them, and draining disks whose server cannot keep them.
    let leaving = drained.chain(unwelcome.map(|(server, ..)| *server)).chain(crowded(&listed));
    let transfer = transfer(registry, ledger, chunk, replicas)
        .filter(|transfer| row.layout.code().is_some() && !transfer.is_over(&servers, servers.len()));
    ShardView {
        // A patch is merged into its underlying chunk instead of being encoded.
        wanted: match goal.code() {
            Some(code) if row.below.is_none() && !ledger.is_decode_wanted(chunk) => Some(code),
            _ => None,
        },
        copies_wanted: goal.while_written().copies().len().min(places.max(1)),
        code: row.layout.code(),
        committed: row.committed,
        granted: row.granted,
        leased: row.lease.is_some(),
        differs: row.differs,
        is_patched_now: false,
        reserved: ledger.reserved(chunk),
        leaving: leaving.chain(to_other_server.into_iter().map(|(server, _)| server)).collect(),
        changing_disk: to_other_disk.into_iter().map(|(_, replica)| replica.index()).collect(),
        transfer: transfer.map(|transfer| (transfer.from, transfer.to)),
        clearing: None,
        obstacle: None,
        listed,
        unlisted: unlisted.into_iter().map(state).collect(),
        sketches: replicas
            .iter()
            .filter_map(|(server, index, copy)| Some(((*server, *index, copy.version), copy.sketch?)))
            .collect(),
        places,
        salvage: Salvage::default(),
    }
}

/// Returns the servers with two good shards of a chunk. Repair accepts that only to make the chunk readable.
fn crowded(listed: &[(ServerId, CopyState)]) -> impl Iterator<Item = ServerId> {
    let good = || {
        listed.iter().filter(|(_, state)| matches!(state, CopyState::Good { .. })).map(|(server, _)| *server)
    };
    good()
        .enumerate()
        .filter(move |(at, server)| good().take(*at).any(|earlier| earlier == *server))
        .map(|(_, server)| server)
}
