//! Finds the shards that break their goal's labels or separation rule, and the next move that helps.
//!
//! A move puts one more shard in place, or frees the server or domain that such a move needs, so the moves end.

use mooseng_types::{Goal, ServerId};

use crate::registry::{KnownServer, Registry};

/// In place of the server of a lost or leaving shard. No server has this id.
pub(super) const VACANT: ServerId = ServerId::from_raw(0);

/// The servers of a chunk's shards, judged by its goal. Shards are given by their position, from 0.
pub(super) struct ShardPlaces<'a> {
    pub(super) goal: &'a Goal,
    pub(super) servers: &'a [ServerId],
    pub(super) registry: &'a Registry,
    /// The shards that count toward the goal. Of those in one domain, the first does.
    in_place: Vec<(usize, &'a KnownServer)>,
}

impl<'a> ShardPlaces<'a> {
    pub(super) fn of(goal: &'a Goal, servers: &'a [ServerId], registry: &'a Registry) -> Self {
        let mut places = Self { goal, servers, registry, in_place: Vec::new() };
        for (shard, server) in servers.iter().enumerate() {
            if let Some(known) = registry.get(*server)
                && places.suits(shard, *server, None)
            {
                places.in_place.push((shard, known));
            }
        }
        places
    }

    pub(super) fn misplaced(&self) -> impl Iterator<Item = usize> {
        (0..self.servers.len()).filter(|shard| self.in_place.iter().all(|(other, _)| other != shard))
    }

    /// Whether a shard would count on a server, once the shard `gone` has left its domain.
    fn suits(&self, shard: usize, id: ServerId, gone: Option<usize>) -> bool {
        let Some(server) = self.registry.get(id) else { return false };
        let is_apart = |rule| {
            let mut others = self.in_place.iter().filter(|(other, _)| Some(*other) != gone);
            server.domain(rule).is_some_and(|own| others.all(|(_, other)| other.domain(rule) != Some(own)))
        };
        self.goal
            .copies()
            .get(shard)
            .is_none_or(|expression| expression.matches_in(&server.place.labels, &server.place.region))
            && self.goal.distinguish().is_none_or(is_apart)
    }

    /// Returns the shard that should move next, and the servers that may take it.
    pub(super) fn next_move(
        &self,
        may_take: impl Fn(usize, ServerId) -> bool,
    ) -> Option<(usize, Vec<ServerId>)> {
        let free =
            Vec::from_iter(self.registry.iter().map(|(id, _)| id).filter(|id| !self.servers.contains(id)));
        let mut misplaced: Vec<usize> = self.misplaced().collect();
        // Lost and leaving shards go first.
        misplaced.sort_by_key(|shard| self.servers[*shard] != VACANT);
        let move_to = |shard: usize, accepts: &dyn Fn(ServerId) -> bool| {
            let targets =
                Vec::from_iter(free.iter().copied().filter(|id| accepts(*id) && may_take(shard, *id)));
            (!targets.is_empty()).then_some((shard, targets))
        };
        let into_place = |shard: usize| move_to(shard, &|id| self.suits(shard, id, None));
        // A shard that is in the way may go anywhere if it is misplaced, and otherwise only where it still counts.
        let aside = |shard: usize| {
            if misplaced.contains(&shard) { move_to(shard, &|_| true) } else { into_place(shard) }
        };
        // Whether `other` occupies the server or the failure domain that `shard` needs.
        let is_in_the_way = |other: usize, shard: usize| {
            let fits = |id: ServerId| self.suits(shard, id, Some(other)) && may_take(shard, id);
            let holds_domain = self.goal.distinguish().is_some() && !misplaced.contains(&other);
            let could_stay = || self.suits(shard, self.servers[shard], Some(other));
            other != shard
                && (fits(self.servers[other])
                    || holds_domain && (could_stay() || free.iter().any(|id| fits(*id))))
        };
        // A misplaced shard moves straight into place if it can. Otherwise a breadth-first search finds a shard to move
        // out of the way.
        let mut found = misplaced.iter().copied().find_map(into_place);
        // Each pass replaces `blocked` with the unseen shards that are in the way of its members.
        let mut blocked = misplaced.clone();
        let mut unseen = Vec::from_iter(0..self.servers.len());
        while found.is_none() && !blocked.is_empty() {
            blocked = unseen
                .extract_if(.., |other| blocked.iter().any(|shard| is_in_the_way(*other, *shard)))
                .collect();
            found = blocked.iter().copied().find_map(aside);
        }
        found
    }

    /// Whether a misplaced shard occupies the server that another needs.
    pub(super) fn needs_exchange(&self) -> bool {
        self.misplaced()
            .any(|shard| self.misplaced().any(|other| self.suits(shard, self.servers[other], None)))
    }

    /// Returns the servers of all other shards.
    pub(super) fn others(&self, shard: usize) -> impl Iterator<Item = &KnownServer> {
        let others = self.servers.iter().enumerate().filter(move |(other, _)| *other != shard);
        others.filter_map(|(_, id)| self.registry.get(*id))
    }

    /// Returns how many other shards share a server's region, rack and host.
    pub(super) fn crowding(&self, shard: usize, id: ServerId) -> Option<[usize; 3]> {
        Some(self.registry.get(id)?.location().crowding(self.others(shard).map(KnownServer::location)))
    }
}

#[cfg(test)]
mod tests {
    use mooseng_meta::{ServerMode, ServerPlace, ServerRow};
    use mooseng_types::Labels;

    use super::*;

    /// Makes all moves on servers 1 to 6. Returns the shards' servers, and how many stay misplaced.
    fn settle(goal: &str, start: [u32; 3]) -> ([u32; 3], usize) {
        let site = [("A", "r1"), ("A", "r1"), ("B", "r1"), ("B", "r2"), ("B", "r3"), ("C", "r3")];
        let row = |(at, (label, rack)): (u32, (&str, &str))| ServerRow {
            server: ServerId::from_raw(at),
            uuid: [0; 16],
            name: String::new(),
            address: format!("h{at}:1"),
            place: ServerPlace {
                labels: Labels::parse(&[label]).unwrap(),
                rack: rack.into(),
                ..Default::default()
            },
            mode: ServerMode::Normal,
        };
        let registry = Registry::of(&Vec::from_iter((1..).zip(site).map(row)));
        let goal = goal.parse().unwrap();
        let mut servers = start.map(ServerId::from_raw);
        for _ in 0..=2 * servers.len() {
            let places = ShardPlaces::of(&goal, &servers, &registry);
            match places.next_move(|_, _| true) {
                Some((shard, targets)) => servers[shard] = targets[0],
                None => return (servers.map(ServerId::raw), places.misplaced().count()),
            }
        }
        panic!("the moves for {goal} from {start:?} do not end");
    }

    #[test]
    fn only_shards_that_matter_move() {
        assert_eq!(settle("@2+1", [1, 2, 3]), ([1, 2, 3], 0));
        assert_eq!(settle("@2+1,A,C", [1, 2, 3]), ([1, 2, 6], 0));
        assert_eq!(settle("@2+1,A,*", [1, 6, 2]), ([1, 2, 3], 0));
        assert_eq!(settle("@2+1,A,*", [1, VACANT.raw(), 2]), ([1, 2, 3], 0));
    }

    #[test]
    fn best_placement_is_reached_from_any_other() {
        let starts = (0..216).map(|case| [case, case / 6, case / 36].map(|digit| digit % 6 + 1));
        for start in starts.filter(|[a, b, c]| a != b && b != c && a != c) {
            for (goal, misplaced) in [
                ("@2+1,B", 0),
                ("@2+1,A,B", 0),
                ("@2+1,A,*", 0),
                ("@2+1,A,C", 0),
                ("@2+1/[RACK]", 0),
                ("@2+1/ABC", 0),
                ("@2+1,B,A/[RACK]", 0),
                ("@2+1,A", 1),
                ("@2+1,D", 3),
            ] {
                assert_eq!(settle(goal, start).1, misplaced, "{goal} from {start:?}");
            }
        }
    }
}
