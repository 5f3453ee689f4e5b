//! Computes how many bytes of files fit at a goal, for `df`.
//!
//! No server takes two replicas of a chunk, so space that only one server has is of no use. Each rule of placement gives
//! such a limit, and the lowest counts.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{MetaState, ServerMode};
use mooseng_types::{Distinguish, Goal, LabelExpression, Strictness};

use super::capacity::{RESTART_GRACE, sum};
use super::{KnownServer, Registry};

/// Which bytes of the servers count.
#[derive(Clone, Copy)]
enum Measure {
    Total,
    /// Including the quarantine, which gives way to new data.
    Free,
}

/// The inputs of one computation.
struct Space<'a> {
    servers: &'a [&'a KnownServer],
    goal: &'a Goal,
    strictness: Strictness,
    /// The most replicas of a chunk in one region, if the cluster must survive its loss.
    per_region: Option<usize>,
    measure: Measure,
    now: Duration,
}

impl Registry {
    /// Returns the total and the free bytes for a cell's files with this goal.
    pub(crate) fn space_at(
        &self,
        state: &MetaState,
        goal: Goal,
        strictness: Strictness,
        now: Duration,
    ) -> (u64, u64) {
        let counts = |server: &&KnownServer| {
            server.mode != ServerMode::Draining && server.heard >= Some(now.saturating_sub(RESTART_GRACE))
        };
        let servers: Vec<&KnownServer> =
            self.of_cell(state).map(|(_, server)| server).filter(counts).collect();
        // Without a server for each shard, chunks stay in full copies.
        let goal = state.goals().across_regions(if goal.copies().len() > servers.len() {
            goal.while_written()
        } else {
            goal
        });
        let per_region = state.regions().protection().map(|_| goal.losses_survived());
        let strictness = goal.strictness().unwrap_or(strictness);
        let fitting = |measure| {
            Space { servers: &servers, goal: &goal, strictness, per_region, measure, now }.fitting()
        };
        let free = fitting(Measure::Free);
        (fitting(Measure::Total).max(free), free)
    }
}

impl Space<'_> {
    /// Returns the bytes of files that fit.
    fn fitting(&self) -> u64 {
        let per_replica = self.limit(self.servers, self.goal.copies().len()).min(self.limit_by_labels());
        per_replica.saturating_mul(self.goal.code().map_or(1, |code| code.data().into()))
    }

    /// Any set of the goal's expressions must fit on the servers that match one of them (Hall's condition).
    fn limit_by_labels(&self) -> u64 {
        // This counts the copies that ask for each expression. A loose goal accepts any server, so it has none.
        let mut lots = BTreeMap::<&LabelExpression, usize>::new();
        for copy in self
            .goal
            .copies()
            .iter()
            .filter(|expression| !expression.is_any() && self.strictness != Strictness::Loose)
        {
            *lots.entry(copy).or_default() += 1;
        }
        // `set` has a bit for each expression in `lots`. It sets no limit if too few servers match and placement may
        // use others instead.
        let limit_of_set = |set: u32| {
            let chosen = || (0..).zip(&lots).filter(move |(bit, _)| set >> bit & 1 == 1).map(|(_, lot)| lot);
            let matches = |server: &&KnownServer| {
                chosen().any(|(wanted, _)| wanted.matches_in(&server.place.labels, &server.place.region))
            };
            let servers: Vec<&KnownServer> = self.servers.iter().copied().filter(matches).collect();
            let replicas = chosen().map(|(_, count)| count).sum();
            let uses_others = servers.len() < replicas && self.strictness != Strictness::Strict;
            (!uses_others).then(|| self.limit(&servers, replicas))
        };
        // The range covers every non-empty set.
        (1..1 << lots.len()).filter_map(limit_of_set).min().unwrap_or(u64::MAX)
    }

    /// Returns how many bytes one replica can have in total, if each chunk puts `replicas` of them on these servers.
    /// That is an equal share of the space, or less if the replicas must be apart by server, by the goal's rule or by
    /// region.
    fn limit(&self, servers: &[&KnownServer], replicas: usize) -> u64 {
        let by_server = spread(servers.iter().map(|server| self.bytes(&[server])).collect(), replicas, 1);
        let by_rule =
            self.goal.distinguish().and_then(|rule| spread(self.by_domain(servers, rule), replicas, 1));
        let by_region = self
            .per_region
            .and_then(|most| spread(self.by_domain(servers, &Distinguish::Region), replicas, most));
        [by_server, by_rule, by_region]
            .into_iter()
            .flatten()
            .fold(self.bytes(servers) / replicas as u64, u64::min)
    }

    fn by_domain(&self, servers: &[&KnownServer], rule: &Distinguish) -> Vec<u64> {
        let mut domains = BTreeMap::<_, Vec<&KnownServer>>::new();
        for server in servers {
            domains.entry(server.domain(rule)).or_default().push(server);
        }
        domains.values().map(|servers| self.bytes(servers)).collect()
    }

    fn bytes(&self, servers: &[&KnownServer]) -> u64 {
        let disks = || {
            servers.iter().flat_map(|server| server.disks.iter().map(|disk| (server.is_up(self.now), disk)))
        };
        let (total, free) = sum(disks());
        match self.measure {
            Measure::Total => total,
            Measure::Free => {
                let open = disks().filter(|(_, disk)| !disk.failed && !disk.closed);
                open.map(|(_, disk)| disk.quarantine_bytes).fold(free, u64::saturating_add)
            }
        }
    }
}

/// Returns the bytes of each of this many replicas that fit into domains of these sizes, if none takes more than `most`
/// replicas. Returns `None` if there are too few domains: placement then ignores the rule, or makes fewer copies.
fn spread(mut sizes: Vec<u64>, replicas: usize, most: usize) -> Option<u64> {
    if sizes.len() * most < replicas {
        return None;
    }
    sizes.sort_unstable_by_key(|size| std::cmp::Reverse(*size));
    // Suppose that the `large` largest domains take `most` replicas each. The other domains must then hold the
    // remaining replicas, which gives a limit. The lowest over all values of `large` counts.
    let limit = |large: usize| {
        let rest = sizes[large..].iter().copied().fold(0, u64::saturating_add);
        rest / (replicas - large * most) as u64
    };
    (0..replicas.div_ceil(most)).map(limit).min()
}

#[cfg(test)]
mod tests {
    use mooseng_types::Labels;

    use super::*;
    use crate::registry::Disk;

    fn fitting(goal: &str, servers: &[(&str, u64)]) -> u64 {
        let server = |&(label, free_bytes): &(&str, u64)| {
            let disks = vec![Disk { free_bytes, total_bytes: free_bytes, ..Disk::default() }];
            let mut server = KnownServer { disks, ..KnownServer::default() };
            server.place.labels = Labels::parse(&[label]).unwrap();
            server.place.rack = label.into();
            server
        };
        let servers: Vec<_> = servers.iter().map(server).collect();
        let goal: Goal = goal.parse().unwrap();
        let servers = &Vec::from_iter(&servers);
        let strictness = goal.strictness().unwrap_or_default();
        Space {
            servers,
            goal: &goal,
            strictness,
            per_region: None,
            measure: Measure::Free,
            now: Duration::ZERO,
        }
        .fitting()
    }

    #[test]
    fn space_counts_only_where_all_replicas_fit() {
        let servers = [("A", 900), ("B", 100), ("B", 200)];
        for (goal, expected) in [
            ("1", 1200),
            ("2", 300),
            ("3", 100),
            ("4", 300),
            ("@2+1", 200),
            ("2B", 100),
            ("B", 300),
            ("B:loose", 1200),
            ("C", 1200),
            ("C:strict", 0),
            ("2/[RACK]", 300),
        ] {
            assert_eq!(fitting(goal, &servers), expected, "{goal}");
        }
        assert_eq!(fitting("2/[RACK]", &[("A", 500), ("A", 500), ("B", 70)]), 70);
        assert_eq!(fitting("2", &[("A", 500), ("A", 0)]), 0);
    }
}
