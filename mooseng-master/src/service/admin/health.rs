//! Chunk health queries, served from the leader's in-memory state and never by a scan.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{ChunkRow, SessionRow};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, ChunkId, ChunkIndex, InodeId, ReplicaId, ServerId};

use crate::group::{Group, Now};
use crate::registry::KnownServer;
use crate::registry::sessions::{Machine, display_name};
use crate::repair::{
    Availability, ChunkState, Condition, CopyState, Inspector, Ledger, Obstacle, Tally, assess, assess_shards,
};
use crate::service::action::{Action, respond};
use crate::service::decoding::rejected;
use crate::service::overview::{Overview, led};

/// The maximum number of chunks in one reply.
const LIST_MAX: u32 = 1000;
/// The clients whose machines one reply names.
const MACHINES_MAX: usize = 32;

/// Returns health totals over a cell's chunks.
pub(crate) fn chunk_health(view: Overview<'_>, group: &Group, now: Now) -> Result<Action, CallError> {
    let overdue_snapshots = super::snapshots::overdue(group.state(), now.wall);
    let quotas = super::quotas::near_limit(group, now);
    let now = now.mono;
    // The totals are provisional while they may lack copies that exist. A new leader, or one to which a server has
    // returned, lacks those that have not been reported yet.
    let all_up = view.cluster.registry.iter().all(|(_, server)| server.is_up(now));
    let provisional = all_up && view.cluster.registry.iter().any(|(_, server)| !server.reported);
    let mut reply = schema::ChunkHealthReply { provisional, quotas, overdue_snapshots, ..Default::default() };
    let cell = led(view, group, now)?;
    reply.lost_and_found = group.state().namespace().lost_and_found_entries();
    let losses =
        |row: SessionRow| pb::ClientLosses { count: cell.sessions.losses(row.session), client: row.name };
    reply.losses.extend(
        group.state().session_table().sessions().into_iter().map(losses).filter(|losses| losses.count > 0),
    );
    let machine = |row: SessionRow| {
        let Machine { clock_skew_s, hazards } = cell.sessions.faulty_machine(row.session)?.clone();
        Some(schema::ClientMachine { client: display_name(&row.name).into(), clock_skew_s, hazards })
    };
    reply
        .machines
        .extend(group.state().session_table().sessions().into_iter().filter_map(machine).take(MACHINES_MAX));
    reply.held.extend(cell.sessions.held_space(group.state()).into_iter().map(|held| pb::HeldSpace {
        session: held.session.raw(),
        client: held.client,
        files: held.files,
        file_bytes: held.file_bytes,
    }));
    let ledger = &cell.ledger;
    let matrix: BTreeMap<(u8, u8), u64> = ledger.matrix().collect();
    let conditions = BTreeMap::from(Condition::ALL.map(|condition| (condition, ledger.count(condition))));
    reply.holds_deletions = view.timelines.holds_deletions(group, now);
    reply.unknown = ledger.unknown();
    reply.todo = ledger.todo_len() as u64;
    reply.repair_left_s = ledger.forecast.time_left().map(|left| left.as_secs());
    reply.complete = ledger.is_complete();
    reply.is_counted = ledger.is_counted();
    reply.omitted_files =
        group.state().imports().sources().iter().map(|(_, source)| source.omitted.total()).sum();
    reply.provisional |= all_up && (ledger.sweeps.follows_a_server() || ledger.availabilities.away() > 0);
    // The cases above apply only while all servers are up. These apply even if one is down, so that the copies of the
    // others do not look lost while their servers connect, report or are counted.
    let is_returning = |(id, server): (ServerId, &KnownServer)| {
        server.is_up(now)
            && server.has_reported(group.cell())
            && ledger.availabilities.of(id) != Availability::Serving
    };
    reply.provisional |= (view.cluster.is_young(now) && view.cluster.registry.awaits(&[]))
        || view.cluster.registry.is_receiving_reports(now)
        || view.cluster.registry.iter().any(is_returning)
        || ledger.sweeps.follows_a_return();
    reply.marked = ledger.marked_len() as u64;
    let count = |((wanted, live), chunks): ((u8, u8), u64)| pb::ChunkCount {
        wanted: wanted.into(),
        live: live.into(),
        chunks,
    };
    reply.matrix = matrix.into_iter().map(count).collect();
    let count = |(condition, chunks)| pb::ConditionCount { condition: named(condition).into(), chunks };
    reply.conditions = conditions.into_iter().map(count).collect();
    reply.stuck = stuck(ledger);
    reply.on_one_host = ledger.on_one_host.len() as u64;
    reply.first_on_one_host = ledger.on_one_host.iter_after(None).next().map_or(0, ChunkId::raw);
    if group.cell() == CellId::ROOT {
        reply.clones = view.cluster.registry.iter().flat_map(|(_, server)| clones(server, now)).collect();
        view.cluster.add_path_reports(&mut reply, now);
        reply.unfit_masters = view.cluster.fitness.reports.unfit_masters(&group.members().members, now);
    }
    respond(&reply)
}

fn stuck(ledger: &Ledger) -> Vec<schema::StuckChunks> {
    let named = |obstacle| match obstacle {
        Obstacle::NoServer => schema::RepairObstacle::NoServer,
        Obstacle::NoSpace => schema::RepairObstacle::NoSpace,
        Obstacle::HungDisk => schema::RepairObstacle::HungDisk,
    };
    let waiting = ledger.stuck.totals().map(|(obstacle, chunks, first)| (named(obstacle), chunks, first));
    let failing = ledger.failing.iter_after(None).next();
    let failing =
        failing.map(|first| (schema::RepairObstacle::FailingTransfers, ledger.failing.len(), first));
    let entry = |(obstacle, chunks, first): (schema::RepairObstacle, usize, ChunkId)| schema::StuckChunks {
        obstacle: obstacle.into(),
        chunks: chunks as u64,
        first_chunk: first.raw(),
    };
    waiting.chain(failing).map(entry).collect()
}

fn clones(server: &KnownServer, now: Duration) -> impl Iterator<Item = schema::RefusedClone> {
    server.refused_clones(now).map(|address| schema::RefusedClone {
        address: address.into(),
        original_name: server.name.clone(),
        original_address: server.address.clone(),
    })
}

/// Lists the chunks in a condition, or a single chunk, each with its copies.
pub(crate) fn list_chunks(
    view: Overview<'_>,
    group: &Group,
    now: Now,
    request: &pb::ListChunksRequest,
) -> Result<Action, CallError> {
    let limit = if request.limit == 0 { LIST_MAX } else { request.limit.min(LIST_MAX) } as usize;
    let condition = Condition::ALL.into_iter().find(|&condition| named(condition) == request.condition());
    let condition = condition.ok_or_else(|| CallError::Rejected { message: "no such condition".into() })?;
    let only = ChunkId::from_raw(request.only);
    let after = ChunkId::from_raw(request.after);
    let cell = led(view, group, now.mono)?;
    let inode = InodeId::from_raw(request.inode);
    let elsewhere = |cell| rejected(format!("it is in {cell}: select that cell with --cell"));
    let state = group.state();
    // This is filled only for a request about one file, with the index in that file of each wanted chunk.
    let mut indexes = Vec::new();
    // The request selects one chunk (`only`), the chunks of one file (`inode`), or those in a condition. 0 means unset.
    let wanted: Vec<ChunkId> = if request.only != 0 && only.cell() != group.cell() {
        return elsewhere(only.cell());
    } else if request.only != 0 {
        vec![only]
    } else if request.inode != 0 && inode.cell() != group.cell() {
        return elsewhere(inode.cell());
    } else if request.inode != 0 {
        indexes =
            state.shared_chunks().indexed_chunks_of((inode, ChunkIndex::from_raw(request.from_index)), limit);
        state.chunk_table().chunks_of(inode, ChunkIndex::from_raw(request.from_index), limit)?
    } else {
        cell.ledger.by_condition(condition, Some(after)).take(limit).collect()
    };
    let wanted_count = wanted.len();
    let inspector = Inspector::new(state, &view.cluster.registry, &cell.ledger, now.wall, now.mono);
    let placed = |(position, chunk): (usize, ChunkId)| {
        let mut status = status(inspector, chunk)?;
        // A shared chunk has several positions. The one in the requested file is shown, if there is such a file.
        if let Some(row) = state.chunk(chunk).filter(ChunkRow::is_shared) {
            let (file, index) = match indexes.get(position) {
                Some((index, _)) => (inode, *index),
                None => state.shared_chunks().shown_position(chunk, &row),
            };
            status.inode = file.raw();
            status.index = index.raw();
        }
        if request.inode != 0 {
            keep_own_copies(&mut status, inspector, inode);
        }
        Some(status)
    };
    let chunks: Vec<_> = wanted.into_iter().enumerate().filter_map(placed).collect();
    if request.only != 0 && chunks.is_empty() {
        return rejected(format!("no file has {only}"));
    }
    // Some chunks may have been deleted since they were listed. The caller resumes after the last one returned.
    respond(&pb::ListChunksReply {
        end: request.only != 0 || wanted_count < limit || chunks.is_empty(),
        chunks,
    })
}

/// A shared chunk has copies for the classes of all files that hold it. Once it has all that the class of `file` asks
/// for, this leaves the other copies out of its status.
fn keep_own_copies(status: &mut pb::ChunkStatus, inspector: Inspector<'_>, file: InodeId) {
    let good = status.copies.iter().filter(|copy| copy.counted && copy.part == 0 && copy.state == "good");
    let good: Vec<ServerId> = good.map(|copy| ServerId::from_raw(copy.server)).collect();
    let Some((own, wanted)) = inspector.own_copies(ChunkId::from_raw(status.chunk), file, &good) else {
        return;
    };
    if own.len() >= wanted {
        status.copies.retain(|copy| own.contains(&ServerId::from_raw(copy.server)));
        status.wanted = u32::try_from(wanted).unwrap_or(u32::MAX);
        status.live = u32::try_from(own.len()).unwrap_or(u32::MAX);
    }
}

fn status(inspector: Inspector<'_>, chunk: ChunkId) -> Option<pb::ChunkStatus> {
    if let Some(new) = inspector.uncommitted(chunk) {
        let copies = new.replicas.iter().map(|(server, index, state)| place(*server, *index, *state, true));
        return Some(pb::ChunkStatus {
            wanted: new.tally.wanted.into(),
            leased: true,
            copies: copies.collect(),
            data_parts: new.row.layout.code().map_or(0, |code| code.data().into()),
            ..described(chunk, &new.row, Some(new.tally))
        });
    }
    let chunk_state = inspector.chunk_state(chunk);
    let copies = |list: &[(ServerId, CopyState)], listed| -> Vec<pb::CopyPlace> {
        list.iter().map(|(server, state)| place(*server, 0, *state, listed)).collect()
    };
    let (row, view) = match chunk_state {
        ChunkState::Known { row, view, .. } => (row, view),
        ChunkState::Encoded { row, view, code } => {
            let (tally, _) = assess_shards(&view, code);
            let listed = (1..).zip(&view.listed);
            let listed = listed.map(|(index, (server, state))| place(*server, index, *state, true));
            let unlisted =
                view.unlisted.iter().map(|(server, index, state)| place(*server, *index, *state, false));
            return Some(pb::ChunkStatus {
                wanted: code.shards().into(),
                leased: false,
                copies: listed.chain(unlisted).collect(),
                data_parts: code.data().into(),
                ..described(chunk, &row, Some(tally))
            });
        }
        ChunkState::Unknown(_) | ChunkState::Nothing => return None,
    };
    let mut listed = copies(&view.listed, true);
    for copy in listed.iter_mut().filter(|copy| view.unreported.contains(&ServerId::from_raw(copy.server))) {
        let reported = inspector.registry.copy(ServerId::from_raw(copy.server), ReplicaId::full_copy(chunk));
        copy.state = "unreported".into();
        copy.version = reported.map_or(0, |copy| copy.version.raw());
    }
    let tally = assess(&view).map(|(tally, _)| tally);
    Some(pb::ChunkStatus {
        wanted: u32::try_from(view.wanted).unwrap_or(u32::MAX),
        leased: view.leased,
        copies: [listed, copies(&view.unlisted, false)].concat(),
        ..described(chunk, &row, tally)
    })
}

/// Returns the status fields common to all chunks.
fn described(chunk: ChunkId, row: &ChunkRow, tally: Option<Tally>) -> pb::ChunkStatus {
    pb::ChunkStatus {
        chunk: chunk.raw(),
        inode: row.inode.raw(),
        index: if row.is_detached() { 0 } else { row.index.raw() },
        live: tally.map_or(0, |tally| tally.live.into()),
        version: row.committed.raw(),
        conditions: tally
            .into_iter()
            .flat_map(|tally| tally.conditions())
            .map(|condition| named(condition).into())
            .collect(),
        ..Default::default()
    }
}

/// Describes one replica. `index` is that of a shard, or 0 for a full copy. `listed` says whether the chunk's row has
/// it.
fn place(server: ServerId, index: u8, state: CopyState, listed: bool) -> pb::CopyPlace {
    let name = match state {
        CopyState::Good { .. } => "good",
        CopyState::InDoubt { .. } => "in-doubt",
        CopyState::Stale { .. } => "stale",
        CopyState::Lost => "lost",
        CopyState::Away(_) => "away",
    };
    pb::CopyPlace {
        server: server.raw(),
        part: index.into(),
        state: name.into(),
        version: state.version().map_or(0, |version| version.raw()),
        verified: state.is_verified(),
        counted: listed,
    }
}

fn named(condition: Condition) -> pb::ChunkCondition {
    match condition {
        Condition::Missing => pb::ChunkCondition::Missing,
        Condition::Endangered => pb::ChunkCondition::Endangered,
        Condition::UnderGoal => pb::ChunkCondition::UnderGoal,
        Condition::OverGoal => pb::ChunkCondition::OverGoal,
        Condition::InDoubt => pb::ChunkCondition::InDoubt,
        Condition::Misplaced => pb::ChunkCondition::Misplaced,
    }
}
