//! The order in which the leader serves its clients' connections (docs/design/rate-limits.md#the-leader). Pure.
//!
//! This is start-time fair queuing. Each client is charged the time that its requests take, and the one that has had the
//! least goes next. More connections, or dearer requests, thus earn a client nothing.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mooseng_env::fair_order::FairOrder;

/// How long one client is served in a turn while others are active. Their replies leave, and their new requests are
/// noticed, only between turns.
pub(super) const QUANTUM: Duration = Duration::from_micros(50);
/// A client counts as active for this long after its last request, and its account is kept as long.
const ACTIVE_FOR: Duration = Duration::from_secs(2);
/// One request is charged at most this much. Longer ones have waited for a disk or a processor.
const COST_MAX: Duration = Duration::from_millis(20);
/// The accounts examined for expiry whenever one is served. More than one, so that expiry outpaces arrival.
const EXPIRIES_MAX: usize = 4;

#[derive(Debug)]
struct Account<T> {
    waiting: VecDeque<T>,
    last_cost: Duration,
    last_served: Duration,
    /// The turn in which it was last served, and for how long.
    turn: u64,
    spent_in_turn: Duration,
}

/// Items `T` that wait, each of a client `C`. There is an account for each client that waits or is active.
#[derive(Debug)]
pub(super) struct FairQueue<C, T> {
    accounts: BTreeMap<C, Account<T>>,
    /// The clients that have items. A client earns no credit while it is idle.
    order: FairOrder<C>,
    /// Each account once, with a time not after its last use.
    expiries: VecDeque<(Duration, C)>,
    len: usize,
    turn: u64,
    /// The time that one client gets in this turn, if others are active.
    quantum: Duration,
    /// The time that servers and background work have had since this turn began.
    other_work: Duration,
    /// The time that all clients have had in this turn.
    spent_in_turn: Duration,
}

impl<C: Copy + Ord, T> Default for FairQueue<C, T> {
    fn default() -> Self {
        Self {
            accounts: BTreeMap::new(),
            order: FairOrder::new(Duration::ZERO),
            expiries: VecDeque::new(),
            len: 0,
            turn: 0,
            quantum: QUANTUM,
            other_work: Duration::ZERO,
            spent_in_turn: Duration::ZERO,
        }
    }
}

/// An item whose turn has come.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Next<C, T> {
    pub(super) client: C,
    pub(super) item: T,
    /// How long it may be served, if it has several requests.
    pub(super) time: Duration,
}

impl<C: Copy + Ord, T> FairQueue<C, T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, client: C, item: T) {
        let account = self.accounts.entry(client).or_insert_with(|| {
            self.expiries.push_front((Duration::ZERO, client));
            Account {
                waiting: VecDeque::new(),
                last_cost: Duration::ZERO,
                last_served: Duration::ZERO,
                turn: 0,
                spent_in_turn: Duration::ZERO,
            }
        });
        if account.waiting.is_empty() {
            self.order.join(client);
        }
        account.waiting.push_back(item);
        self.len += 1;
    }

    /// Records time that servers or background work have had. A client gets as much in the next turn, or short turns
    /// would give them most of the leader.
    pub(super) fn count_other_work(&mut self, time: Duration) {
        self.other_work += time;
    }

    pub(super) fn begin_turn(&mut self) {
        self.turn += 1;
        self.quantum = QUANTUM.max(std::mem::take(&mut self.other_work));
        self.spent_in_turn = Duration::ZERO;
    }

    /// Takes the next item, which must then be charged. Returns `None` if none waits, or the turn should end first.
    pub(super) fn pop(&mut self) -> Option<Next<C, T>> {
        let client = self.order.iter().next()?;
        let is_alone = self.accounts.len() == 1;
        let account = self.accounts.get_mut(&client)?;
        if account.turn != self.turn {
            account.turn = self.turn;
            account.spent_in_turn = Duration::ZERO;
        }
        let time = if is_alone { Duration::MAX } else { self.quantum.saturating_sub(account.spent_in_turn) };
        // The replies of this turn must not wait for a request that is much longer than theirs. Similar requests of
        // different clients do share a turn, and so a batch of the log. So a client's first request in a turn may also
        // take as long as the others have had. Its last cost is the estimate.
        let allowed =
            if account.spent_in_turn.is_zero() { time.saturating_add(self.spent_in_turn) } else { time };
        if !self.spent_in_turn.is_zero() && account.last_cost >= allowed {
            return None;
        }
        let item = account.waiting.pop_front()?;
        if account.waiting.is_empty() {
            self.order.leave(client);
        }
        self.len -= 1;
        self.order.serve(client);
        Some(Next { client, item, time })
    }

    /// Records the time that a client's item has taken.
    pub(super) fn charge(&mut self, client: C, cost: Duration, now: Duration) {
        let Some(account) = self.accounts.get_mut(&client) else { return };
        self.order.charge(client, cost.min(COST_MAX));
        account.last_cost = cost;
        account.last_served = now;
        account.spent_in_turn += cost;
        self.spent_in_turn += cost;
        self.expire(now);
    }

    fn expire(&mut self, now: Duration) {
        for _ in 0..EXPIRIES_MAX {
            let Some((_, client)) = self.expiries.pop_front_if(|(used, _)| *used + ACTIVE_FOR <= now) else {
                return;
            };
            let Some(account) = self.accounts.get(&client) else { continue };
            if account.waiting.is_empty() && account.last_served + ACTIVE_FOR <= now {
                self.accounts.remove(&client);
                self.order.forget(client);
            } else {
                self.expiries.push_back((now, client));
            }
        }
    }
}

#[cfg(test)]
mod tests;
