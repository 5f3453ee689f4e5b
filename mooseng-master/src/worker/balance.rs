//! Rebalances copies from fuller to emptier servers. [heal](super::heal) moves the selected copies by the same rules as
//! any misplaced copy, and so after those of chunks that need repair.

mod route_limit;

use std::time::Duration;

use mooseng_types::{ChunkId, FormatVersion, ServerId, Tuning};

use self::route_limit::RouteLimit;
use super::{Round, Worker};
use crate::registry::chunk_ids;
use crate::repair::{
    Availability, ChunkState, Condition, Fills, Ledger, Transfer, assess, assess_shards, copies_wanted,
    is_no_worse, is_shard_no_worse, is_small, keeps_labels,
};

/// Interval between rounds, except while a scan is going.
const INTERVAL: Duration = Duration::from_secs(1);
/// Pause after an idle round; disk usage changes slowly.
const IDLE_PAUSE: Duration = Duration::from_secs(30);
/// Maximum number of concurrent transfers.
const TRANSFERS_MAX: usize = 16;
/// Maximum number of concurrent transfers of small copies. Each takes a few seconds, however small it is.
const SMALL_TRANSFERS_MAX: usize = 8192;
/// Copies examined per round.
const EXAMINED_MAX: usize = 256;
/// A transfer that takes longer is abandoned and the copy stays in place.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);

/// The rebalancing worker. The ledger tracks transfers in progress.
#[derive(Debug, Default)]
pub(super) struct Balance {
    /// When the next round is due.
    next: Duration,
    /// The settings of the last round, kept so that a change takes effect immediately.
    tuning: Tuning,
    /// The number of servers that took copies in the last round, for the same reason.
    places: usize,
    /// The server being scanned and the next chunk.
    at: Option<(ServerId, ChunkId)>,
    /// When the finished transfers are ended next.
    next_ending: Duration,
    /// The completed transfers of large copies whose sources have yet to report the removal.
    unreported: Vec<(ChunkId, Transfer)>,
}

/// How far a step of the scan has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Scan {
    Going,
    /// No further transfer may start now.
    Waiting,
    Ended,
}

/// The transfers in progress, measured against their limits. Those that keep failing are not counted.
struct Window {
    /// The transfers that count against `TRANSFERS_MAX`: the large ones, and the small ones beyond their own limits.
    count: usize,
    small: usize,
    small_bytes: u64,
    /// The source's space returns only some time after a transfer. Moving a fraction of the permitted imbalance at a
    /// time keeps that from moving too much.
    small_bytes_max: u64,
}

impl Window {
    fn of(round: &Round<'_>, from: ServerId, percent: u64) -> Self {
        let (_, size) = round.registry.get(from).map_or((0, 0), |server| server.fill());
        let has_batches = round.state().format_version() >= FormatVersion::RESILIENCE;
        // This is a tenth of the permitted imbalance, which is `percent` of the source's size.
        let small_bytes_max = if has_batches { size / 1000 * percent } else { 0 };
        let mut window = Self { count: 0, small: 0, small_bytes: 0, small_bytes_max };
        for (_, transfer) in working(round.ledger) {
            window.add(transfer.bytes);
        }
        window
    }

    fn add(&mut self, bytes: u64) {
        if is_small(bytes) && self.small < SMALL_TRANSFERS_MAX && self.small_bytes < self.small_bytes_max {
            self.small += 1;
            self.small_bytes += bytes;
        } else {
            self.count += 1;
        }
    }

    fn has_space(&self) -> bool {
        self.count < TRANSFERS_MAX
    }
}

impl Balance {
    /// Resumes the scan of overfull servers, fullest first, at the next chunk.
    fn choose(&mut self, round: &mut Round<'_>, fills: &mut Fills) -> Scan {
        let percent = self.tuning.balance_percent;
        let overfull = fills.overfull(percent);
        // If the server being scanned is no longer overfull, the scan starts again with the fullest one.
        let resumed = self.at.and_then(|(server, next)| {
            overfull.iter().position(|other| *other == server).map(|rank| (rank, next))
        });
        let ids = chunk_ids(round.group.cell());
        let (rank, start) = resumed.unwrap_or((0, ids.start));
        let Some(&from) = overfull.get(rank) else { return Scan::Ended };
        let (replicas, next) = round.registry.search_replicas(Some(from), start..ids.end, EXAMINED_MAX);
        let mut window = Window::of(round, from, percent);
        let mut routes = RouteLimit::of(round.ledger, round.now);
        for replica in &replicas {
            self.at = Some((from, replica.chunk()));
            if !window.has_space() {
                return Scan::Waiting;
            }
            if let Some((to, bytes)) = target(round, fills, &routes, from, replica.chunk(), percent) {
                fills.transfer(from, to, bytes);
                window.add(bytes);
                routes.add(from, to);
                let transfer = Transfer { from, to, bytes, until: round.now + TRANSFER_TIMEOUT };
                round.ledger.transfers.insert(replica.chunk(), transfer);
                round.ledger.mark(replica.chunk(), round.now);
            }
        }
        let next_server = overfull.get(rank + 1).map(|other| (*other, ids.start));
        self.at = if next < ids.end { Some((from, next)) } else { next_server };
        if self.at.is_some() { Scan::Going } else { Scan::Ended }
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
        if round.now < self.next && (tuning, round.ledger.places) == (self.tuning, self.places) {
            return;
        }
        self.tuning = tuning;
        self.places = round.ledger.places;
        self.next = round.now + INTERVAL;
        // Transfers in progress complete even if balancing is disabled.
        if round.now >= self.next_ending {
            self.next_ending = self.next;
            self.unreported
                .retain(|(chunk, moved)| round.now < moved.until && has_chunk(round, *chunk, moved.from));
            self.unreported.extend(end_transfers(round));
        }
        if !tuning.balance || !round.ledger.is_complete() {
            return;
        }
        let mut fills = Fills::of(round.state(), round.registry, &round.ledger.availabilities);
        let unreported = self.unreported.iter().map(|(chunk, transfer)| (chunk, transfer));
        for (chunk, transfer) in working(round.ledger).chain(unreported) {
            if is_small(transfer.bytes) {
                fills.transfer(transfer.from, transfer.to, transfer.bytes);
            } else {
                fills.count_pending(transfer, |server| has_chunk(round, *chunk, server));
            }
        }
        match self.choose(round, &mut fills) {
            Scan::Going => self.next = round.now,
            Scan::Ended if round.ledger.transfers.is_empty() => self.next = round.now + IDLE_PAUSE,
            Scan::Waiting | Scan::Ended => {}
        }
    }
}

/// Returns the transfers in progress, without those that keep failing.
fn working(ledger: &Ledger) -> impl Iterator<Item = (&ChunkId, &Transfer)> {
    ledger.transfers.iter().filter(|(chunk, _)| !ledger.failing.contains(**chunk))
}

/// Ends finished transfers. A transfer is complete when the chunk row no longer lists the old copy. A chunk being
/// written is not moved, and a transfer that cannot proceed gives up its place. Returns the completed
/// transfers of large copies.
fn end_transfers(round: &mut Round<'_>) -> Vec<(ChunkId, Transfer)> {
    let state = round.group.state();
    let chunk_if_over = |(chunk, transfer): (&ChunkId, &Transfer)| {
        let row = state.chunk(*chunk).filter(|row| row.lease.is_none());
        let is_over = row.is_none_or(|row| {
            let has: Vec<ServerId> = row.layout.replicas(*chunk).map(|(server, _)| server).collect();
            let wanted = || {
                let goals = round.inspector().demand(*chunk, &row).while_written();
                copies_wanted(&goals, &has, &[], round.registry, state.cells().home_region())
            };
            let wanted_count = if row.layout.code().is_some() { has.len() } else { wanted() };
            transfer.is_over(&has, wanted_count)
        });
        let is_absent = |server| round.ledger.availabilities.of(server) != Availability::Serving;
        let is_blocked =
            is_absent(transfer.from) || is_absent(transfer.to) || round.ledger.stuck.contains(*chunk);
        (is_over || is_blocked || transfer.until <= round.now).then_some(*chunk)
    };
    let over: Vec<ChunkId> = round.ledger.transfers.iter().filter_map(chunk_if_over).collect();
    let mut completed = Vec::new();
    for chunk in over {
        let is_listed = |server| {
            state
                .chunk(chunk)
                .is_some_and(|row| row.layout.replicas(chunk).any(|(holder, _)| holder == server))
        };
        let ended = round.ledger.transfers.remove(&chunk);
        let ended =
            ended.filter(|moved| !is_small(moved.bytes) && is_listed(moved.to) && !is_listed(moved.from));
        completed.extend(ended.map(|transfer| (chunk, transfer)));
        round.ledger.mark(chunk, round.now);
    }
    completed
}

/// Whether a server reports a replica of a chunk.
fn has_chunk(round: &Round<'_>, chunk: ChunkId, server: ServerId) -> bool {
    round.registry.replicas(chunk).iter().any(|(other, ..)| *other == server)
}

/// Returns a better server for the copy or shard on `from`, and its length. Only quiescent chunks with all their replicas
/// qualify, and misplaced ones only if repair has no step for them.
fn target(
    round: &Round<'_>,
    fills: &Fills,
    routes: &RouteLimit,
    from: ServerId,
    chunk: ChunkId,
    percent: u64,
) -> Option<(ServerId, u64)> {
    if round.ledger.transfers.contains_key(&chunk) || round.ledger.holder_scans.is_unknown(chunk) {
        return None;
    }
    let registry = &*round.registry;
    let has_space =
        |to: ServerId| registry.get(to).is_some_and(|known| known.can_fetch() && !known.has_stalled_disk);
    // With regions, a copy stays in its own: that keeps the chunk protected and the links free.
    let has_regions = round.state().regions().protection().is_some();
    let is_near = |to| !has_regions || registry.region_of(to) == registry.region_of(from);
    let is_open = |to| has_space(to) && is_near(to) && routes.admits(from, to);
    match round.inspector().chunk_state(chunk) {
        ChunkState::Known { row, view, .. } => {
            let (tally, step) = assess(&view)?;
            let listed: Vec<ServerId> = view.listed.iter().map(|(server, _)| *server).collect();
            let is_at_rest = view.is_quiet()
                && view.unreported.is_empty()
                && step.is_none()
                && tally.conditions().all(|condition| condition == Condition::Misplaced);
            if !is_at_rest || !listed.contains(&from) {
                return None;
            }
            let goals = round.inspector().demand(chunk, &row).while_written();
            let bytes = round.state().chunk_table().copy_length(&row);
            let suits = |to| {
                !listed.contains(&to)
                    && is_open(to)
                    && is_no_worse(&goals, &listed, from, to, registry)
                    && (!view.moves.is_unsatisfiable || keeps_labels(&goals, from, to, registry))
            };
            fills.target(from, bytes, percent, suits).map(|to| (to, bytes))
        }
        ChunkState::Encoded { row, view, code } => {
            let (tally, step) = assess_shards(&view, code);
            if step.is_some() || tally.conditions().any(|condition| condition != Condition::Misplaced) {
                return None;
            }
            let listed: Vec<ServerId> = view.listed.iter().map(|(server, _)| *server).collect();
            // Shards are numbered from 1, in the order of the row's servers.
            let index = u8::try_from(listed.iter().position(|server| *server == from)? + 1).ok()?;
            let demand = round.inspector().demand(chunk, &row);
            let bytes = code.shard_length(index, round.state().chunk_table().copy_length(&row));
            let suits = |to| {
                !listed.contains(&to)
                    && is_open(to)
                    && is_shard_no_worse(demand.goal(), code, &listed, index, to, registry)
                    && keeps_labels(&demand.strict, from, to, registry)
            };
            fills.target(from, bytes, percent, suits).map(|to| (to, bytes))
        }
        ChunkState::Unknown(_) | ChunkState::Nothing => None,
    }
}
