//! Chooses which copies move from fuller servers to emptier ones. It changes nothing itself: a chosen copy counts as
//! misplaced and moves like any other.
//!
//! A copy moves only if its source is fuller by a given number of percentage points, and does not end up emptier than
//! the target. Every move thus reduces the sum of squared usage divided by server size, so balancing terminates and
//! never oscillates.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{MetaState, ServerMode};
use mooseng_types::{CHUNK_SIZE, ServerId};

use super::{Availabilities, Availability};
use crate::registry::Registry;

/// The maximum number of steps in a forecast.
const FORECAST_STEPS: u64 = 10_000;

/// How full a server is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Fill {
    /// The bytes used, excluding the quarantine, which expires by itself.
    pub(crate) used_bytes: u64,
    /// Its size.
    pub(crate) total_bytes: u64,
}

/// The utilization of all participating servers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Fills(BTreeMap<ServerId, Fill>);

/// A copy that goes to an emptier server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Transfer {
    /// The source server.
    pub(crate) from: ServerId,
    /// The target server.
    pub(crate) to: ServerId,
    /// Its length.
    pub(crate) bytes: u64,
    /// The time at which the transfer is abandoned.
    pub(crate) until: Duration,
}

impl Transfer {
    /// Whether the transfer is no longer needed, for a chunk with copies on `listed` and a goal of `wanted`. Either
    /// the copy has moved, or the target has received one to replace a lost copy.
    pub(crate) fn is_over(&self, listed: &[ServerId], wanted: usize) -> bool {
        !listed.contains(&self.from) || (listed.contains(&self.to) && listed.len() <= wanted)
    }
}

impl Fill {
    /// Returns the utilization in hundredths of a percent.
    fn share(self) -> u64 {
        let share = u128::from(self.used_bytes) * 10_000 / u128::from(self.total_bytes.max(1));
        u64::try_from(share).unwrap_or(u64::MAX)
    }
}

impl Fills {
    /// Collects these servers, ignoring those of size zero.
    pub(crate) fn new(servers: impl Iterator<Item = (ServerId, Fill)>) -> Self {
        Self(servers.filter(|(_, fill)| fill.total_bytes > 0).collect())
    }

    /// Collects the servers of a cell that are up and accept new copies.
    pub(crate) fn of(state: &MetaState, registry: &Registry, availabilities: &Availabilities) -> Self {
        let eligible = registry.of_cell(state).filter(|(server, known)| {
            known.mode == ServerMode::Normal && availabilities.of(*server) == Availability::Serving
        });
        Self::new(eligible.map(|(server, known)| {
            let (used_bytes, total_bytes) = known.fill();
            (server, Fill { used_bytes, total_bytes })
        }))
    }

    /// Iterates over the servers in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ServerId, Fill)> {
        self.0.iter().map(|(server, fill)| (*server, *fill))
    }

    /// Returns the utilization after balancing, assuming that any copy may move to any server.
    pub(crate) fn balanced(&self, percent: u64) -> Self {
        let mut after = self.clone();
        // Move in pieces that are small enough for the smallest server, and few enough to simulate.
        let used = self.0.values().map(|fill| fill.used_bytes).fold(0, u64::saturating_add);
        let piece = CHUNK_SIZE.max(used / FORECAST_STEPS);
        for _ in 0..FORECAST_STEPS {
            let mut overfull = after.overfull(percent).into_iter();
            let next = overfull.find_map(|from| Some((from, after.target(from, piece, percent, |_| true)?)));
            let Some((from, to)) = next else { break };
            after.transfer(from, to, piece);
        }
        after
    }

    /// Accounts for a completed or pending transfer.
    pub(crate) fn transfer(&mut self, from: ServerId, to: ServerId, bytes: u64) {
        self.remove(from, bytes);
        self.add(to, bytes);
    }

    /// Accounts for what the servers have yet to report of a transfer, given which of them have its chunk. Counting a
    /// copy twice would make a small server seem too full, and move another copy back.
    pub(crate) fn count_pending(&mut self, transfer: &Transfer, has_chunk: impl Fn(ServerId) -> bool) {
        if has_chunk(transfer.from) {
            self.remove(transfer.from, transfer.bytes);
        }
        if !has_chunk(transfer.to) {
            self.add(transfer.to, transfer.bytes);
        }
    }

    fn remove(&mut self, from: ServerId, bytes: u64) {
        if let Some(fill) = self.0.get_mut(&from) {
            fill.used_bytes = fill.used_bytes.saturating_sub(bytes);
        }
    }

    fn add(&mut self, to: ServerId, bytes: u64) {
        if let Some(fill) = self.0.get_mut(&to) {
            fill.used_bytes = fill.used_bytes.saturating_add(bytes);
        }
    }

    /// Returns the servers that are more than `percent` percentage points fuller than the emptiest, the fullest first.
    pub(crate) fn overfull(&self, percent: u64) -> Vec<ServerId> {
        let Some(least) = self.0.values().map(|fill| fill.share()).min() else { return Vec::new() };
        let mut overfull: Vec<_> = self.0.iter().map(|(server, fill)| (fill.share(), *server)).collect();
        overfull.retain(|(share, _)| share - least > percent * 100);
        overfull.sort_by(|one, other| other.cmp(one));
        overfull.into_iter().map(|(_, server)| server).collect()
    }

    /// Returns the emptiest server that `suits` accepts and to which moving a copy of this size is worthwhile.
    pub(crate) fn target(
        &self,
        from: ServerId,
        bytes: u64,
        percent: u64,
        suits: impl Fn(ServerId) -> bool,
    ) -> Option<ServerId> {
        let source = *self.0.get(&from)?;
        let is_worth_while = |target: Fill| {
            // The source must not end up emptier than the target. The two shares are compared by cross-multiplying,
            // because a rounded share could make a copy move back.
            let source_after =
                u128::from(source.used_bytes.saturating_sub(bytes)) * u128::from(target.total_bytes);
            let target_after =
                u128::from(target.used_bytes.saturating_add(bytes)) * u128::from(source.total_bytes);
            source.share() > target.share() + percent * 100 && source_after >= target_after
        };
        let worthy = self.0.iter().filter(|(server, fill)| **server != from && is_worth_while(**fill));
        let mut worthy: Vec<_> = worthy.map(|(server, fill)| (fill.share(), *server)).collect();
        worthy.sort_unstable();
        worthy.into_iter().map(|(_, server)| server).find(|server| suits(*server))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the measure that every move reduces.
    fn imbalance(fills: &Fills) -> f64 {
        fills.0.values().map(|fill| (fill.used_bytes as f64).powi(2) / fill.total_bytes as f64).sum()
    }

    fn server(at: usize) -> ServerId {
        ServerId::from_raw(u32::try_from(at).unwrap())
    }

    proptest! {
        #[test]
        fn balancing_terminates(
            totals in prop::collection::vec(200..20_000u64, 2..6),
            copies in prop::collection::vec((any::<prop::sample::Index>(), any::<prop::sample::Index>(), 1..64u64), 0..300),
            percent in 1..10u64,
        ) {
            // Chunks with two copies on different servers.
            let place = |at: &prop::sample::Index, but: Option<usize>| {
                (0..totals.len()).filter(|index| Some(*index) != but).nth(at.index(totals.len() - usize::from(but.is_some())))
            };
            let mut chunks: Vec<(Vec<ServerId>, u64)> = Vec::new();
            let mut fills = Fills::new(totals.iter().enumerate().map(|(at, total)| {
                (server(at), Fill { used_bytes: 0, total_bytes: *total })
            }));
            for (first, second, bytes) in &copies {
                let first = place(first, None).unwrap();
                let second = place(second, Some(first)).unwrap();
                for at in [first, second] {
                    fills.0.get_mut(&server(at)).unwrap().used_bytes += bytes;
                }
                chunks.push((vec![server(first), server(second)], *bytes));
            }
            let next = |fills: &Fills, chunks: &[(Vec<ServerId>, u64)]| {
                fills.overfull(percent).into_iter().find_map(|from| {
                    chunks.iter().enumerate().filter(|(_, (has, _))| has.contains(&from)).find_map(|(at, (has, bytes))| {
                        let to = fills.target(from, *bytes, percent, |server| !has.contains(&server))?;
                        Some((at, from, to))
                    })
                })
            };
            let mut moves = 0;
            while let Some((at, from, to)) = next(&fills, &chunks) {
                let before = imbalance(&fills);
                let (has, bytes) = &mut chunks[at];
                has.iter_mut().filter(|server| **server == from).for_each(|server| *server = to);
                fills.transfer(from, to, *bytes);
                prop_assert!(imbalance(&fills) < before, "{from} to {to}");
                moves += 1;
                prop_assert!(moves <= 20_000, "it does not end");
            }
            prop_assert!(chunks.iter().all(|(has, _)| has[0] != has[1]));
        }
    }

    #[test]
    fn transfer_ends_when_moved_or_superseded() {
        let transfer = Transfer { from: server(1), to: server(2), bytes: 1, until: Duration::ZERO };
        let is_over =
            |listed: &[usize]| transfer.is_over(&listed.iter().copied().map(server).collect::<Vec<_>>(), 2);
        assert!(
            !is_over(&[1, 3]) && !is_over(&[1, 3, 2]),
            "it is on its way, and about to leave the old place"
        );
        assert!(is_over(&[3, 2]) && is_over(&[1, 2]));
    }

    #[test]
    fn forecast_predicts_final_usage() {
        let gib = |used: u64| Fill { used_bytes: used << 30, total_bytes: 1000 << 30 };
        let fills = Fills::new(
            [gib(600), gib(300), gib(300)].into_iter().enumerate().map(|(at, bytes)| (server(at), bytes)),
        );
        let after: Vec<u64> = fills.balanced(5).iter().map(|(_, fill)| fill.used_bytes >> 30).collect();
        assert_eq!(after.iter().sum::<u64>().div_ceil(10), 120);
        assert!(after[0] <= after[1].min(after[2]) + 51 && after[1].abs_diff(after[2]) <= 51, "{after:?}");
        assert_eq!(fills.balanced(30), fills, "they are near enough");
    }

    #[test]
    fn unequal_servers_converge_by_percentage() {
        let fill = |used_bytes, total_bytes| Fill { used_bytes, total_bytes };
        let all = [fill(900, 1000), fill(100, 4000), fill(0, 0)];
        let mut fills = Fills::new(all.into_iter().enumerate().map(|(at, fill)| (server(at), fill)));
        let mut moves = 0;
        while let [from, ..] = fills.overfull(5)[..] {
            let to = fills.target(from, 1, 5, |_| true).unwrap();
            assert_eq!((from, to), (server(0), server(1)), "never back, and never to one without a size");
            fills.transfer(from, to, 1);
            moves += 1;
        }
        let shares: Vec<u64> = fills.0.values().map(|fill| fill.share()).collect();
        assert!(shares[0] > shares[1] && shares[0] - shares[1] <= 500, "{shares:?} after {moves} moves");
    }

    #[test]
    fn transfer_counts_once_at_every_stage() {
        let fills = |used: [u64; 2]| {
            Fills::new((1..).map(server).zip(used.map(|used_bytes| Fill { used_bytes, total_bytes: 100 })))
        };
        let transfer = Transfer { from: server(1), to: server(2), bytes: 8, until: Duration::ZERO };
        for (used, holders) in [([50, 30], &[1][..]), ([50, 38], &[1, 2]), ([42, 38], &[2])] {
            let mut seen = fills(used);
            seen.count_pending(&transfer, |server| holders.contains(&server.raw()));
            assert_eq!(seen, fills([42, 38]));
        }
    }
}
