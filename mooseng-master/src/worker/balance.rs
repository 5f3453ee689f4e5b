//! Rebalances copies from fuller to emptier servers, a few at a time, while no chunk needs repair. [heal](super::heal)
//! moves the selected copies by the same rules as any misplaced copy.

use std::time::Duration;

use mooseng_types::{ChunkId, ReplicaId, ServerId, Tuning};

use super::{Round, Worker};
use crate::repair::{ChunkState, Fills, Transfer, assess, assess_shards, is_no_worse, is_shard_no_worse};

/// Interval between rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// Pause after an idle round; disk usage changes slowly.
const IDLE_PAUSE: Duration = Duration::from_secs(30);
/// Maximum number of concurrent transfers.
const TRANSFERS_MAX: usize = 16;
/// Copies examined per round.
const EXAMINED_MAX: usize = 256;
/// A transfer that takes longer is abandoned and the copy stays in place.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);

/// The rebalancing worker. The ledger tracks transfers in progress.
#[derive(Debug, Default)]
pub(super) struct Balance {
    next: Duration,
    /// The settings of the last round, kept so that a change takes effect immediately.
    tuning: Tuning,
    /// The server being scanned and the last copy examined.
    at: Option<(ServerId, Option<ReplicaId>)>,
}

impl Balance {
    /// Resumes the scan of overfull servers, fullest first, after the last copy examined. Returns whether more remain.
    fn choose(&mut self, round: &mut Round<'_>, fills: &mut Fills) -> bool {
        let percent = self.tuning.balance_percent;
        let overfull = fills.overfull(percent);
        let from_here = self.at.and_then(|(server, after)| {
            overfull.iter().position(|other| *other == server).map(|place| (place, after))
        });
        let (place, after) = from_here.unwrap_or_default();
        let Some(&from) = overfull.get(place) else { return false };
        let replicas = round.registry.replicas_in(round.group.cell(), from, after, EXAMINED_MAX);
        for replica in &replicas {
            if round.ledger.transfers.len() >= TRANSFERS_MAX {
                return true;
            }
            self.at = Some((from, Some(*replica)));
            if let Some((to, bytes)) = target(round, fills, from, replica.chunk(), percent) {
                fills.transfer(from, to, bytes);
                let transfer = Transfer { from, to, bytes, until: round.now + TRANSFER_TIMEOUT };
                round.ledger.transfers.insert(replica.chunk(), transfer);
                round.ledger.mark(replica.chunk(), round.now);
            }
        }
        if replicas.len() == EXAMINED_MAX {
            return true;
        }
        self.at = overfull.get(place + 1).map(|next| (*next, None));
        self.at.is_some()
    }
}

impl Worker for Balance {
    fn name(&self) -> &'static str {
        "balance"
    }

    fn begin(&mut self) {
        *self = Self::default();
    }

    fn deletes(&self) -> bool {
        true
    }

    fn work(&mut self, round: &mut Round<'_>) {
        let tuning = round.limits.tuning;
        if round.now < self.next && tuning == self.tuning {
            return;
        }
        self.tuning = tuning;
        self.next = round.now + INTERVAL;
        // Transfers in progress complete even if balancing is disabled.
        end_transfers(round);
        let is_recovering = round.state().regions().protection().is_some_and(|rule| !rule.is_protected());
        if !tuning.balance || round.ledger.needs_repair() || is_recovering {
            return;
        }
        let mut fills = Fills::of(round.state(), round.registry, &round.ledger.availabilities);
        for transfer in round.ledger.transfers.values() {
            fills.transfer(transfer.from, transfer.to, transfer.bytes);
        }
        if !self.choose(round, &mut fills) && round.ledger.transfers.is_empty() {
            self.next = round.now + IDLE_PAUSE;
        }
    }
}

/// Ends finished transfers. A transfer is complete when the chunk row no longer lists the old copy. A chunk being
/// written is not moved.
fn end_transfers(round: &mut Round<'_>) {
    let state = round.group.state();
    let is_over = |(chunk, transfer): (&ChunkId, &Transfer)| {
        let row = state.chunk(*chunk).filter(|row| row.lease.is_none());
        let is_over = row.is_none_or(|row| {
            let has: Vec<ServerId> = row.layout.replicas(*chunk).map(|(server, _)| server).collect();
            let wanted = || {
                state.goal_for(&row, round.wall).map_or(1, |(goal, _)| goal.while_written().copies().len())
            };
            transfer.is_over(&has, row.layout.code().map_or_else(wanted, |_| has.len()))
        });
        (is_over || transfer.until <= round.now).then_some(*chunk)
    };
    let over: Vec<ChunkId> = round.ledger.transfers.iter().filter_map(is_over).collect();
    for chunk in over {
        round.ledger.transfers.remove(&chunk);
        round.ledger.mark(chunk, round.now);
    }
}

/// Returns a better server for the copy or shard on `from`, and its length. Only quiescent chunks that meet their goal
/// qualify.
fn target(
    round: &Round<'_>,
    fills: &Fills,
    from: ServerId,
    chunk: ChunkId,
    percent: u64,
) -> Option<(ServerId, u64)> {
    if round.ledger.transfers.contains_key(&chunk) {
        return None;
    }
    let registry = &*round.registry;
    let has_space = |to: ServerId| registry.get(to).is_some_and(|known| known.has_space_for_chunk());
    // With regions, a copy stays in its own: that keeps the chunk protected and the links free.
    let has_regions = round.state().regions().protection().is_some();
    let has_space =
        |to| has_space(to) && (!has_regions || registry.region_of(to) == registry.region_of(from));
    match round.inspector().chunk_state(chunk) {
        ChunkState::Known { row, view, .. } => {
            let (tally, step) = assess(&view)?;
            let listed: Vec<ServerId> = view.listed.iter().map(|(server, _)| *server).collect();
            let is_at_rest = view.is_quiet() && step.is_none() && tally.conditions().next().is_none();
            if !is_at_rest || !listed.contains(&from) {
                return None;
            }
            let goal = round.state().goal_for(&row, round.wall)?.0.while_written();
            let bytes = round.state().copy_length(&row);
            let suits = |to| {
                !listed.contains(&to) && has_space(to) && is_no_worse(&goal, &listed, from, to, registry)
            };
            fills.target(from, bytes, percent, suits).map(|to| (to, bytes))
        }
        ChunkState::Encoded { row, view, code } => {
            let (tally, step) = assess_shards(&view, code);
            if step.is_some() || tally.conditions().next().is_some() {
                return None;
            }
            let listed: Vec<ServerId> = view.listed.iter().map(|(server, _)| *server).collect();
            let index = u8::try_from(listed.iter().position(|server| *server == from)? + 1).ok()?;
            let goal = round.state().goal_for(&row, round.wall)?.0;
            let bytes = code.shard_length(index, round.state().copy_length(&row));
            let suits = |to| {
                !listed.contains(&to)
                    && has_space(to)
                    && is_shard_no_worse(&goal, code, &listed, (index, to), registry)
            };
            fills.target(from, bytes, percent, suits).map(|to| (to, bytes))
        }
        ChunkState::Unknown(_) | ChunkState::Nothing => None,
    }
}
