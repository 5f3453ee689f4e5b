//! Chunk health queries, served from the leader's in-memory state and never by a scan.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{ChunkRow, SessionRow};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, ChunkId, ChunkIndex, InodeId, ServerId};

use super::requests::{Answer, answer};
use super::{CellDesk, Desk};
use crate::group::{Group, Groups, Now, Unready};
use crate::registry::Registry;
use crate::repair::{Condition, CopyState, Subject, Tally, Uncommitted, assess, assess_parts};

/// The maximum number of chunks in one reply.
const LIST_MAX: u32 = 1000;

/// Returns the cells that this master leads, which include the root cell.
pub(super) fn led<'a>(
    desk: &'a Desk,
    groups: &'a Groups,
    now: Duration,
) -> Result<impl Iterator<Item = (&'a Group, &'a CellDesk)>, Unready> {
    groups.root().must_serve_reads(now)?;
    let cell = |group: &'a Group| Some((group, desk.cells.get(&group.cell()).filter(|cell| cell.leads)?));
    Ok(groups.iter().filter_map(cell))
}

/// Returns health totals over all chunks.
pub(super) fn chunk_health(desk: &Desk, groups: &Groups, now: Duration) -> Result<Answer, CallError> {
    let mut matrix: BTreeMap<(u8, u8), u64> = BTreeMap::new();
    let mut conditions = BTreeMap::from(Condition::ALL.map(|condition| (condition, 0)));
    let mut reply = pb::ChunkHealthReply { complete: true, ..Default::default() };
    for (group, cell) in led(desk, groups, now)? {
        reply.lost_and_found += group.state().lost_and_found_entries();
        let losses =
            |row: SessionRow| pb::ClientLosses { count: cell.sessions.losses(row.session), client: row.name };
        reply.losses.extend(group.state().sessions().into_iter().map(losses).filter(|it| it.count > 0));
        let ledger = &cell.ledger;
        for (place, chunks) in ledger.matrix() {
            *matrix.entry(place).or_default() += chunks;
        }
        for (condition, chunks) in &mut conditions {
            *chunks += ledger.count(*condition);
        }
        reply.unknown += ledger.unknown();
        reply.todo += ledger.todo_len() as u64;
        reply.complete &= ledger.is_complete();
        reply.marked += ledger.marked_len() as u64;
    }
    let count = |((wanted, live), chunks): ((u8, u8), u64)| pb::ChunkCount {
        wanted: wanted.into(),
        live: live.into(),
        chunks,
    };
    reply.matrix = matrix.into_iter().map(count).collect();
    let count = |(condition, chunks)| pb::ConditionCount { condition: named(condition).into(), chunks };
    reply.conditions = conditions.into_iter().map(count).collect();
    answer(&reply)
}

/// Lists the chunks in a condition, or a single chunk, each with its copies.
pub(super) fn list_chunks(
    desk: &Desk,
    groups: &Groups,
    now: Now,
    it: &pb::ListChunksRequest,
) -> Result<Answer, CallError> {
    let limit = if it.limit == 0 { LIST_MAX } else { it.limit.min(LIST_MAX) } as usize;
    let condition = Condition::ALL.into_iter().find(|&condition| named(condition) == it.condition());
    let condition = condition.ok_or_else(|| CallError::Rejected { message: "no such condition".into() })?;
    let (only, after) = (ChunkId::from_raw(it.only), ChunkId::from_raw(it.after));
    let (mut chunks, mut named) = (Vec::new(), 0);
    // Cells are iterated in the order of their chunk ids.
    for (group, cell) in led(desk, groups, now.mono)? {
        let wanted: Vec<ChunkId> = match () {
            () if it.only != 0 => (only.cell() == group.cell()).then_some(only).into_iter().collect(),
            () if it.inode != 0 => match InodeId::from_raw(it.inode) {
                inode if inode.cell() == group.cell() => {
                    group.state().chunks_of(inode, ChunkIndex::from_raw(it.from_index), limit)?
                }
                _ => Vec::new(),
            },
            () => cell.ledger.listed(condition, Some(after)).take(limit - named).collect(),
        };
        named += wanted.len();
        let status = |chunk| status(group, &desk.registry, cell, now, chunk);
        chunks.extend(wanted.into_iter().filter_map(status));
    }
    if it.only != 0 && chunks.is_empty() {
        let why = if only.cell() == CellId::ROOT { "" } else { ", or its cell has another leader" };
        let message = format!("no file has {only}{why}");
        return Err(CallError::Rejected { message });
    }
    // Some chunks may have been deleted since they were listed. The caller resumes after the last one returned.
    answer(&pb::ListChunksReply { end: it.only != 0 || named < limit || chunks.is_empty(), chunks })
}

fn status(
    group: &Group,
    registry: &Registry,
    cell: &CellDesk,
    now: Now,
    chunk: ChunkId,
) -> Option<pb::ChunkStatus> {
    if let Some(new) = Uncommitted::of(group.state(), registry, &cell.ledger, now.wall, chunk) {
        let copies = new.pieces.iter().map(|(server, index, state)| place(*server, *index, *state, true));
        return Some(pb::ChunkStatus {
            wanted: new.tally.wanted.into(),
            leased: true,
            copies: copies.collect(),
            data_parts: new.row.layout.code().map_or(0, |code| code.data().into()),
            ..described(chunk, &new.row, Some(new.tally))
        });
    }
    let subject = Subject::of(group.state(), registry, &cell.ledger, now.wall, chunk);
    let copies = |list: &[(ServerId, CopyState)], counted| -> Vec<pb::CopyPlace> {
        list.iter().map(|(server, state)| place(*server, 0, *state, counted)).collect()
    };
    let (row, mut view) = match subject {
        Subject::Known { row, view, .. } => (row, view),
        Subject::InParts { row, view, code } => {
            let (tally, _) = assess_parts(&view, code);
            let counted = (1..).zip(&view.counted);
            let counted = counted.map(|(index, (server, state))| place(*server, index, *state, true));
            let beside =
                view.beside.iter().map(|(server, index, state)| place(*server, *index, *state, false));
            return Some(pb::ChunkStatus {
                wanted: code.parts().into(),
                leased: false,
                copies: counted.chain(beside).collect(),
                data_parts: code.data().into(),
                ..described(chunk, &row, Some(tally))
            });
        }
        Subject::Unknown(_) | Subject::Nothing => return None,
    };
    let mut counted = copies(&view.counted, true);
    if cell.ledger.awaits_report(chunk, now.mono) {
        let told = view.once_told();
        let both = view.counted.iter().zip(&told.counted).zip(&mut counted);
        both.filter(|((seems, is), _)| seems != is).for_each(|(_, copy)| copy.state = "unreported".into());
        *view = told;
    }
    let tally = assess(&view).map(|(tally, _)| tally);
    Some(pb::ChunkStatus {
        wanted: u32::try_from(view.wanted).unwrap_or(u32::MAX),
        leased: view.leased,
        copies: [counted, copies(&view.beside, false)].concat(),
        ..described(chunk, &row, tally)
    })
}

/// Returns the status fields common to all chunks.
fn described(chunk: ChunkId, row: &ChunkRow, tally: Option<Tally>) -> pb::ChunkStatus {
    pb::ChunkStatus {
        chunk: chunk.raw(),
        inode: row.inode.raw(),
        index: row.index.raw(),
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

fn place(server: ServerId, index: u8, state: CopyState, counted: bool) -> pb::CopyPlace {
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
        counted,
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
