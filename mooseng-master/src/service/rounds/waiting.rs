//! Tells a caller whether a round has carried the changes made before its first request.
//!
//! The leader keeps nothing for a caller. The token holds the condition, so any later leader can check it.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{CellPhase, MetaState, SnapshotId};
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::pb;
use mooseng_protocol::schema::round_message::Body;
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;

use super::inbound::cut;
use super::{Rounds, send_round_message};
use crate::group::{Group, Groups, Now};
use crate::multiregion::replication::peers;
use crate::service::cell_messages::CellMessages;
use crate::service::decoding::rejected;

/// The state of a cell at a caller's first request.
#[derive(Clone, Copy, Debug)]
struct Token {
    epoch: u64,
    generation: u64,
    /// Snapshots with at least this number were cut later.
    snapshot: u64,
    /// The leader's term, and the time on its monotonic clock in microseconds.
    term: u64,
    time_us: u64,
}

impl Token {
    fn of(group: &Group, now: Duration) -> Self {
        let newest = group.state().cuts().snapshots().snapshots.keys().next_back();
        Self {
            epoch: group.members().epoch,
            generation: group.state().role().role.generation,
            snapshot: newest.map_or(0, |id| id.raw()) + 1,
            term: group.node().term(),
            time_us: super::messages::micros(now),
        }
    }

    fn encode(self) -> Bytes {
        let words = [self.epoch, self.generation, self.snapshot, self.term, self.time_us];
        words.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    fn decode(bytes: &[u8]) -> Result<Self, BadMessage> {
        let (&[a, b, c, d, e], []) = bytes.as_chunks::<8>() else {
            return Err(BadMessage { field: "token" });
        };
        let [epoch, generation, snapshot, term, time_us] = [a, b, c, d, e].map(u64::from_le_bytes);
        Ok(Self { epoch, generation, snapshot, term, time_us })
    }
}

/// Answers an `AwaitRoundRequest` for the cell of `group`.
///
/// With `request.inbound` the caller waits for rounds from this cell's sources, and otherwise for rounds to its
/// subscribers.
pub(in crate::service) fn await_round(
    rounds: &mut Rounds,
    messages: &mut CellMessages,
    groups: &Groups,
    group: &Group,
    now: Now,
    request: &pb::AwaitRoundRequest,
) -> Result<pb::AwaitRoundReply, CallError> {
    group.must_serve_reads(now.mono)?;
    let current = Token::of(group, now.mono);
    let mut token = if request.token.is_empty() { current } else { Token::decode(&request.token)? };
    if !request.inbound && (token.epoch, token.generation) != (current.epoch, current.generation) {
        return rejected(
            "the cell was recovered or its primary changed during the wait: check `mooseng mirror status`"
                .into(),
        );
    }
    // The token's time is valid only on the clock of the leader that issued it, so under another it restarts at the
    // present.
    if (token.epoch, token.term) != (current.epoch, current.term) || token.time_us > current.time_us {
        token = Token { snapshot: token.snapshot, ..current };
    }
    token.snapshot = token.snapshot.min(current.snapshot);
    let peers = match peers(group.cell(), group.state(), groups.root().state().cell_map()) {
        None if group.cell() != CellId::ROOT => {
            return Err(CallError::Unavailable { message: "this master's cell map lacks the cell".into() });
        }
        peers => peers.unwrap_or_default(),
    };
    let mut cells = if request.inbound {
        peers.sources.iter().map(|source| source.cell).collect()
    } else if let Some(members) = group.state().members() {
        // A member that has just become active may not be in this cell's log yet, so the cell map is used.
        let listed = groups
            .root()
            .state()
            .cell_map()
            .siblings(group.cell())
            .filter(|sibling| sibling.phase != CellPhase::Creating);
        listed.map(|cell| cell.id).filter(|cell| !members.evicted.contains(cell)).collect()
    } else {
        peers.subscribers
    };
    if let Some(other) =
        request.cells.iter().find(|id| cells.iter().all(|cell| u32::from(cell.raw()) != **id))
    {
        let relation = if request.inbound { "source" } else { "subscriber" };
        return rejected(format!(
            "cell {other} is not a {relation} of this cell: see `mooseng mirror status`"
        ));
    }
    // An empty list in the request selects all these cells.
    cells.retain(|cell| request.cells.is_empty() || request.cells.contains(&cell.raw().into()));
    let mut reply = pb::AwaitRoundReply { token: token.encode(), ..Default::default() };
    for cell in cells {
        let is_reached = if request.inbound {
            has_caught_up(rounds, group, cell, Duration::from_micros(token.time_us), now)
        } else {
            let data = groups.reports().completeness(cell, now.mono);
            if data.is_lacking() {
                reply.problems.push(format!("{cell}: {data}"));
            }
            has_shipped(messages, group, cell, token.snapshot) && data.is_complete()
        };
        let list = if is_reached { &mut reply.reached } else { &mut reply.pending };
        list.push(cell.raw().into());
    }
    reply.done = reply.pending.is_empty();
    Ok(reply)
}

/// Whether a subscriber has installed the present state, or a snapshot with at least this number. If not, it is
/// prompted to start a round.
pub(in crate::service) fn has_shipped(
    messages: &mut CellMessages,
    group: &Group,
    subscriber: CellId,
    snapshot: u64,
) -> bool {
    let (base, _) = snapshots_of(group.state(), subscriber);
    let is_reached = base != 0
        && (base >= snapshot || !group.state().cuts().has_changes_since(SnapshotId::from_raw(base)));
    if !is_reached {
        send_round_message(messages, group, (subscriber, 0), Body::Prompt(pb::RoundPrompt { snapshot }));
    }
    is_reached
}

/// Whether this cell has installed a state that its source had at `time` or later. If not, a round starts.
fn has_caught_up(rounds: &mut Rounds, group: &Group, source: CellId, time: Duration, now: Now) -> bool {
    let installed = group.state().imports().source(source).and_then(|source| source.installed);
    if rounds.term != group.node().term() {
        return false;
    }
    let Some(inbound) = rounds.inbound.get_mut(&source) else { return false };
    let age = installed.and_then(|installed| inbound.subscriber.measured_age(cut(installed, now), now.mono));
    let is_reached = age.is_some_and(|age| age <= now.mono.saturating_sub(time));
    if !is_reached {
        inbound.subscriber.hurry(time);
    }
    is_reached
}

/// Returns the numbers of a subscriber's base (the snapshot that it has acknowledged) and of its open snapshot (the one
/// being shipped). 0 stands for none.
pub(super) fn snapshots_of(state: &MetaState, subscriber: CellId) -> (u64, u64) {
    let logged = state.cuts().snapshots().subscriber(subscriber).unwrap_or_default();
    (logged.base.map_or(0, SnapshotId::raw), logged.open.map_or(0, SnapshotId::raw))
}
