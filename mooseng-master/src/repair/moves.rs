//! Finds misplaced copies and the servers to which they should move.

use std::collections::BTreeSet;

use mooseng_meta::ServerMode;
use mooseng_types::{Code, Goal, LabelExpression, ServerId, Strictness};

use super::coverage::{
    candidates, completed_servers, kept, lacking, needed, placeable_count, useful_servers,
};
use super::shard_places::ShardPlaces;
use super::{Obstacle, Transfer};
use crate::multiregion::placement::Candidate;
use crate::registry::{KnownServer, Registry};

/// The most copies of a chunk whose holders need different servers.
const COMBINED_MAX: usize = 32;

/// Copies that are not where they should be.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Moves {
    /// Servers of good listed copies that must move elsewhere.
    pub(crate) leaving: Vec<ServerId>,
    /// Servers of good listed copies that move to another disk of the same server.
    pub(crate) changing_disk: Vec<ServerId>,
    /// Servers of good unlisted copies that may replace the leaving ones.
    pub(crate) replacements: Vec<ServerId>,
    /// Servers of the good copies that contribute least to the goal. Surplus is removed from these first.
    pub(crate) spare: Vec<ServerId>,
    /// Whether copies leave only because the goal wants other servers. They then move only to matching ones.
    pub(crate) only_matching: bool,
    /// The only server to which the leaving copy may move.
    pub(crate) to: Option<ServerId>,
    /// Servers whose copies the chunk needs to survive the loss of a region. They are never surplus.
    pub(crate) needed: Vec<ServerId>,
    /// Whether the copies are in one region although another has servers.
    pub(crate) is_exposed: bool,
    /// Whether a leaving copy may move only to a region without a staying one.
    pub(crate) must_widen: bool,
    /// Whether copies break a strict goal, and no server could take their place.
    pub(crate) is_unsatisfiable: bool,
    /// What keeps a copy from moving to another host.
    pub(crate) obstacle: Option<Obstacle>,
}

impl Moves {
    /// Returns the moves of a chunk with good listed copies on `listed` and unlisted ones on `unlisted`; those on
    /// `drained` are on draining disks. Copies stay in the region `home`, if it is not empty. Liveness is ignored,
    /// because it changes constantly and a move waits for its target.
    pub(crate) fn of(
        goals: &[Goal],
        listed: &[ServerId],
        unlisted: &[ServerId],
        drained: &[ServerId],
        registry: &Registry,
        home: &str,
    ) -> Self {
        let mode = |server: &ServerId| registry.get(*server).map(|known| known.mode_for(home));
        let is_drained =
            |server: &ServerId| mode(server) == Some(ServerMode::Draining) || drained.contains(server);
        let leaves = |server: &ServerId| must_leave(*server, drained, registry, home);
        let changing_disk =
            drained.iter().copied().filter(|server| listed.contains(server) && !leaves(server)).collect();
        let mut moves = Self { changing_disk, ..Self::default() };
        let (mut leaving, staying): (Vec<ServerId>, Vec<ServerId>) =
            listed.iter().partition(|server| leaves(server));
        let only_matching = leaving.is_empty();
        let has_placement_rules = goals.iter().any(has_rules);
        let has_surplus = goals.iter().all(|goal| listed.len() > goal.copies().len());
        // `counted` are the staying copies that serve the goals. The rest are spare, and as many of those leave as can
        // be replaced by a copy on a matching server.
        let mut counted = staying.clone();
        if has_placement_rules || has_surplus {
            counted = needed(goals, &staying, registry);
        }
        let mut replaceable = 0;
        if has_placement_rules && counted.len() < staying.len() {
            // A copy is misplaced or surplus. Count again as if the other servers had the copies that the goals lack,
            // because a copy that counts now may occupy the only rack or host that one of those could use.
            let others = registry.iter().map(|(server, _)| server);
            let others: Vec<ServerId> = others
                .filter(|other| !listed.contains(other) && mode(other) == Some(ServerMode::Normal))
                .collect();
            counted = useful_servers(goals, &staying, &others, registry);
            replaceable = placeable_count(goals, &counted, &others, registry);
        }
        moves.spare = staying.iter().copied().filter(|server| !counted.contains(server)).collect();
        leaving.extend(moves.spare.iter().take(replaceable));
        if !leaving.is_empty() {
            let is_accepted = |server: &&ServerId| {
                let suits = || placeable_count(goals, &counted, &[**server], registry) > 0;
                mode(server) == Some(ServerMode::Normal) && !is_drained(server) && (!only_matching || suits())
            };
            moves.replacements = unlisted.iter().filter(is_accepted).copied().collect();
        }
        Self { leaving, only_matching, ..moves }
    }

    /// Adds a balancing transfer if nothing else must move.
    pub(crate) fn or_transfer(
        self,
        transfer: Option<&Transfer>,
        wanted: usize,
        listed: &[ServerId],
        unlisted: &[ServerId],
    ) -> Self {
        let Some(transfer) = transfer.filter(|transfer| !transfer.is_over(listed, wanted)) else {
            return self;
        };
        if !self.leaving.is_empty() || !self.changing_disk.is_empty() {
            return self;
        }
        let replacements = unlisted.iter().filter(|server| **server == transfer.to).copied().collect();
        Self {
            leaving: vec![transfer.from],
            replacements,
            to: Some(transfer.to),
            only_matching: false,
            ..self
        }
    }

    /// Returns why a misplaced copy cannot move, if that is so.
    pub(crate) fn blocked_by(&self) -> Option<Obstacle> {
        if self.is_unsatisfiable { Some(Obstacle::NoServer) } else { self.obstacle }
    }

    /// Returns which of the `good` copies to remove when there is one too many.
    pub(crate) fn first_to_remove(&self, good: &[ServerId]) -> Option<ServerId> {
        let mut by_worth = self.leaving.iter().chain(&self.spare).chain(good.iter().rev());
        by_worth.find(|server| good.contains(server) && !self.needed.contains(server)).copied()
    }
}

/// Whether some servers meet a goal better than others.
pub(super) fn has_rules(goal: &Goal) -> bool {
    goal.distinguish().is_some() || goal.copies().iter().any(|copy| *copy != LabelExpression::ANY)
}

/// Whether a copy must move to another server. The cheapest move off a draining disk is to another of the same server.
pub(super) fn must_leave(server: ServerId, drained: &[ServerId], registry: &Registry, home: &str) -> bool {
    let known = registry.get(server);
    known.is_some_and(|server| server.mode_for(home) == ServerMode::Draining)
        || drained.contains(&server) && !known.is_some_and(KnownServer::has_space_for_chunk)
}

/// Returns how many full copies a chunk needs that has good ones on `listed`. With several goals, that depends on how
/// many of them each copy serves.
pub(crate) fn copies_wanted(
    goals: &[Goal],
    listed: &[ServerId],
    drained: &[ServerId],
    registry: &Registry,
    home: &str,
) -> usize {
    let most = goals.iter().map(|goal| goal.copies().len()).max().unwrap_or(0);
    if goals.len() == 1 {
        return most;
    }
    let staying = listed.iter().copied().filter(|server| !must_leave(*server, drained, registry, home));
    let staying: Vec<ServerId> = staying.collect();
    let servers = if goals.iter().all(|goal| lacking(goal, &staying, registry) == 0) {
        needed(goals, &staying, registry)
    } else {
        let others = registry.iter().map(|(server, _)| server);
        let others: Vec<ServerId> = others
            .filter(|other| !listed.contains(other) && !must_leave(*other, &[], registry, home))
            .collect();
        completed_servers(goals, &useful_servers(goals, &staying, &others, registry), &others, registry)
    };
    // If no server matches a copy of a goal, another goal's copy stands in for it. A strict goal accepts no stand-in,
    // so its unmatched copies stay wanted and the chunk stays short of them.
    let strict = goals.iter().filter(|goal| goal.strictness() == Some(Strictness::Strict));
    let impossible = strict.map(|goal| lacking(goal, &servers, registry)).max().unwrap_or(0);
    (servers.len() + impossible).clamp(most, COMBINED_MAX)
}

/// Whether the goals can do no better than with the copies on `staying`, not even with those that leave.
pub(crate) fn is_best_possible(
    goals: &[Goal],
    staying: &[ServerId],
    leaving: &[ServerId],
    registry: &Registry,
    home: &str,
) -> bool {
    let others = registry.iter().map(|(server, _)| server);
    let others = others.filter(|other| leaving.contains(other) || !must_leave(*other, &[], registry, home));
    placeable_count(goals, staying, &others.collect::<Vec<_>>(), registry) == 0
}

/// Whether a move keeps a replica on servers with the labels of its goals, if it is on one.
pub(crate) fn keeps_labels(goals: &[Goal], from: ServerId, to: ServerId, registry: &Registry) -> bool {
    let is_wanted = |server| {
        let place = registry.get(server).map(|known| &known.place);
        place.is_some_and(|place| goals.iter().any(|goal| goal.wants_in(&place.labels, &place.region)))
    };
    is_wanted(to) || !is_wanted(from)
}

/// Whether moving a copy `from` one server `to` another keeps the goals and the failure domain spread of a chunk on
/// `listed` at least as good.
pub(crate) fn is_no_worse(
    goals: &[Goal],
    listed: &[ServerId],
    from: ServerId,
    to: ServerId,
    registry: &Registry,
) -> bool {
    let after: Vec<ServerId> =
        listed.iter().map(|server| if *server == from { to } else { *server }).collect();
    let spread = |servers: &[ServerId]| {
        let of = candidates(servers, registry);
        let regions: BTreeSet<_> = of.iter().map(|candidate| candidate.region).collect();
        let racks: BTreeSet<_> = of.iter().map(|candidate| (candidate.region, candidate.rack)).collect();
        let hosts: BTreeSet<_> = of.iter().map(|candidate| candidate.host).collect();
        [regions.len(), racks.len(), hosts.len()]
    };
    let is_spread = spread(&after).into_iter().zip(spread(listed)).all(|(after, before)| after >= before);
    is_spread
        && goals.iter().all(|goal| kept(goal, &after, registry).len() >= kept(goal, listed, registry).len())
}

/// Whether moving the shard with this index keeps the placement at least as good: losing a region, rack or host loses
/// no more shards than before, or no more than the code tolerates.
pub(crate) fn is_shard_no_worse(
    goal: &Goal,
    code: Code,
    listed: &[ServerId],
    index: u8,
    to: ServerId,
    registry: &Registry,
) -> bool {
    let is_moved = |at: &u8| *at == index;
    let after: Vec<ServerId> =
        (1..=u8::MAX).zip(listed).map(|(at, server)| if is_moved(&at) { to } else { *server }).collect();
    let most_in_one_domain = |servers: &[ServerId]| {
        let of = candidates(servers, registry);
        let most = |is_same: fn(&Candidate<'_>, &Candidate<'_>) -> bool| {
            of.iter()
                .map(|candidate| of.iter().filter(|other| is_same(candidate, other)).count())
                .max()
                .unwrap_or(0)
        };
        [
            most(|one, other| one.region == other.region),
            most(|one, other| (one.region, one.rack) == (other.region, other.rack)),
            most(|one, other| one.host == other.host),
        ]
    };
    let may_be_lost = usize::from(code.parity());
    let is_spread = most_in_one_domain(&after)
        .into_iter()
        .zip(most_in_one_domain(listed))
        .all(|(after, before)| after <= before.max(may_be_lost));
    let misplaced = |servers: &[ServerId]| ShardPlaces::of(goal, servers, registry).misplaced().count();
    is_spread && misplaced(&after) <= misplaced(listed)
}

#[cfg(test)]
mod tests {
    use mooseng_meta::{ServerPlace, ServerRow};
    use mooseng_types::Labels;

    use super::*;

    fn server(raw: u32) -> ServerId {
        ServerId::from_raw(raw)
    }

    fn servers(raw: &[u32]) -> Vec<ServerId> {
        raw.iter().copied().map(server).collect()
    }

    /// Returns a registry of servers numbered from 1, each with a label and a mode.
    fn registry(list: &[(&str, ServerMode)]) -> Registry {
        let row = |(at, (label, mode)): (u32, &(&str, ServerMode))| ServerRow {
            server: server(at),
            uuid: [0; 16],
            name: String::new(),
            address: format!("h{at}:1"),
            place: ServerPlace { labels: Labels::parse(&[label]).unwrap(), ..ServerPlace::default() },
            mode: *mode,
        };
        Registry::of(&(1..).zip(list).map(row).collect::<Vec<_>>())
    }

    const NORMAL: ServerMode = ServerMode::Normal;

    #[test]
    fn drained_and_mislabelled_copies_move() {
        let all = registry(&[("A", ServerMode::Draining), ("A", NORMAL), ("B", NORMAL), ("A", NORMAL)]);
        let moves = |goal: &str, listed: &[u32], unlisted: &[u32]| {
            let moves =
                Moves::of(&[goal.parse().unwrap()], &servers(listed), &servers(unlisted), &[], &all, "");
            (moves.leaving, moves.replacements, moves.only_matching)
        };
        let none = Vec::new;
        assert_eq!(moves("2", &[2, 3], &[4]), (none(), none(), true));
        assert_eq!(moves("2", &[1, 3], &[4]), (servers(&[1]), servers(&[4]), false));
        assert_eq!(moves("2A", &[2, 4], &[3]), (none(), none(), true));
        assert_eq!(moves("2A", &[2, 3], &[4]), (servers(&[3]), servers(&[4]), true));
        assert_eq!(moves("2A:loose", &[2, 3], &[4]), (servers(&[3]), servers(&[4]), true));
        assert_eq!(moves("2A", &[3, 2], &[1]), (servers(&[3]), none(), true), "it is drained");
        assert_eq!(moves("2C", &[2, 3], &[4]), (none(), none(), true), "no other server matches");
        assert_eq!(moves("3A", &[2, 4, 3], &[]), (none(), none(), true));
    }

    #[test]
    fn copy_leaves_the_only_domain_of_a_lacking_one() {
        let all = registry(&[("A", NORMAL), ("B", NORMAL), ("C", NORMAL), ("B", NORMAL)]);
        let mut rows = Vec::from_iter(all.iter().map(|(server, known)| ServerRow {
            server,
            uuid: [0; 16],
            name: String::new(),
            address: known.address.clone(),
            place: known.place.clone(),
            mode: NORMAL,
        }));
        rows[3].place.labels = rows[0].place.labels.clone();
        rows[3].address = "h2:2".into();
        let all = Registry::of(&rows);
        let goal = ["2A,*/[IP]".parse().unwrap()];
        for listed in [[1, 2, 3], [1, 3, 2], [3, 2, 1], [2, 1, 3]] {
            assert_eq!(Moves::of(&goal, &servers(&listed), &[], &[], &all, "").leaving, servers(&[2]));
        }
    }

    #[test]
    fn copy_leaves_drained_disk() {
        let all = registry(&[("A", NORMAL), ("A", NORMAL), ("B", NORMAL), ("B", NORMAL)]);
        let moves = Moves::of(
            &["A,B".parse().unwrap()],
            &servers(&[1, 3]),
            &servers(&[2, 4]),
            &servers(&[1, 4]),
            &all,
            "",
        );
        assert_eq!((moves.leaving, moves.replacements), (servers(&[1]), servers(&[2])));
        assert!(!moves.only_matching, "it moves even if no server matches");
    }

    #[test]
    fn balancing_respects_labels_and_hosts() {
        let all = registry(&[("A", NORMAL), ("B", NORMAL), ("A", NORMAL), ("B", NORMAL)]);
        let suits = |goal: &str, to: u32| {
            is_no_worse(&[goal.parse().unwrap()], &servers(&[1, 2]), server(1), server(to), &all)
        };
        assert_eq!([suits("2", 3), suits("2", 4)], [true, true]);
        assert_eq!([suits("A,B", 3), suits("A,B", 4)], [true, false]);
        let mut rows = Vec::new();
        for (at, host) in [(1, "h1"), (2, "h2"), (3, "h2"), (4, "h3")] {
            rows.push(ServerRow {
                server: server(at),
                uuid: [0; 16],
                name: String::new(),
                address: format!("{host}:{at}"),
                place: ServerPlace::default(),
                mode: NORMAL,
            });
        }
        let all = Registry::of(&rows);
        let suits = |to| is_no_worse(&["2".parse().unwrap()], &servers(&[1, 2]), server(1), server(to), &all);
        assert_eq!([suits(3), suits(4)], [false, true]);
    }

    #[test]
    fn shard_move_respects_domains_and_labels() {
        let row = |(at, (host, label)): (u32, (&str, &str))| ServerRow {
            server: server(at),
            uuid: [0; 16],
            name: String::new(),
            address: format!("{host}:{at}"),
            place: ServerPlace { labels: Labels::parse(&[label]).unwrap(), ..ServerPlace::default() },
            mode: NORMAL,
        };
        let hosts = [("h1", "A"), ("h2", "A"), ("h3", "A"), ("h3", "A"), ("h4", "B")];
        let all = Registry::of(&(1..).zip(hosts).map(row).collect::<Vec<_>>());
        let suits = |goal: &str, to: u32| {
            let goal: Goal = goal.parse().unwrap();
            is_shard_no_worse(&goal, goal.code().unwrap(), &servers(&[1, 2, 3]), 1, server(to), &all)
        };
        assert_eq!([suits("@2+1", 4), suits("@2+1", 5)], [false, true]);
        assert_eq!([suits("@2+1,A", 4), suits("@2+1,A", 5)], [false, false]);
    }

    #[test]
    fn leaving_then_unmatched_copies_are_removed_first() {
        let all = registry(&[("B", NORMAL), ("A", NORMAL), ("A", NORMAL), ("A", ServerMode::Draining)]);
        let first = |goal: &str, good: &[u32]| {
            let good = servers(good);
            Moves::of(&[goal.parse().unwrap()], &good, &[], &[], &all, "").first_to_remove(&good)
        };
        assert_eq!(first("2A", &[1, 2, 3]), Some(server(1)));
        assert_eq!(first("2A", &[4, 1, 2, 3]), Some(server(4)));
        assert_ne!(first("A,B", &[1, 2, 3]), Some(server(1)), "it is the only one of its kind");
    }
}
