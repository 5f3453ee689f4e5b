//! Chooses the servers for the copies of a chunk. This is a pure function of the known server state, and it explains
//! its choice.
//!
//! Strategies apply in this order, each in its own file. **Labels**: as many copies as possible get a matching server
//! (`labels`). **Domains**: among those choices, copies share as few regions, racks and hosts as possible (`domains`).
//! **Capacity**: one of those is picked at random, so that servers fill evenly (`capacity`). **Network**: slow servers
//! get fewer copies, and one copy goes near the writer and starts the write chain (`network`).
//!
//! With regions, `protection` wraps these strategies so that a chunk survives the loss of any one, and `route` ranks
//! the links between them.
//!
//! Each copy goes to a different server, with space for a full chunk if there are enough such servers, so that a
//! growing chunk rarely fills its disk. (The chunkserver chooses the disk.)

mod capacity;
mod choice;
mod domains;
mod fit;
mod flow;
mod labels;
mod network;
pub mod protection;
mod rng;
mod route;
#[cfg(test)]
mod tests;

use std::time::Duration;

use mooseng_types::{Distinguish, Goal, LabelExpression, Labels, ServerId, Strictness};

pub use choice::{Choice, Missing, Placed};
pub use domains::{Crowded, Level};
pub use fit::Fit;
pub(crate) use network::AVOIDED;
pub use network::Distance;
pub use route::Links;

#[doc(hidden)]
#[expect(deprecated, reason = "released names")]
pub use crate::compat::Ask;

use capacity::Ticket;
use domains::Topology;
use labels::{Pairs, Problem, Use};
use rng::Rng;

/// A server as placement sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Candidate<'a> {
    /// The server's id.
    pub server: ServerId,
    /// Its labels.
    pub labels: &'a Labels,
    /// Its region; empty if it has none.
    pub region: &'a str,
    /// Its rack within the region; empty if it has none.
    pub rack: &'a str,
    /// The machine it runs on.
    pub host: &'a str,
    /// Its free bytes, excluding its reserve.
    pub free_bytes: u64,
    /// The total size of its disks, in bytes.
    pub total_bytes: u64,
    /// The copies assigned to it since it last reported its free space.
    pub recently_given: u64,
    /// Its response time, or `None` if not measured.
    pub latency: Option<Duration>,
    /// Whether it is overloaded.
    pub is_overloaded: bool,
}

/// The location of a machine in the topology.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Place<'a> {
    /// Its region.
    pub region: &'a str,
    /// Its rack.
    pub rack: &'a str,
    /// Its machine.
    pub host: &'a str,
}

impl Place<'_> {
    /// Returns how many of these places share its region, its rack and its host.
    pub(crate) fn crowding<'b>(self, others: impl Iterator<Item = Place<'b>>) -> [usize; 3] {
        others.fold([0; 3], |[regions, racks, hosts], other| {
            let shares_region = other.region == self.region;
            [
                regions + usize::from(shares_region),
                racks + usize::from(shares_region && other.rack == self.rack),
                hosts + usize::from(other.host == self.host),
            ]
        })
    }
}

impl<'a> Candidate<'a> {
    /// Returns the server's location.
    #[must_use]
    pub const fn place(&self) -> Place<'a> {
        Place { region: self.region, rack: self.rack, host: self.host }
    }
}

/// A placement request.
#[derive(Clone, Copy, Debug)]
pub struct PlacementRequest<'a> {
    /// The goal to meet.
    pub goal: &'a Goal,
    /// The strictness to use if the goal specifies none.
    pub strictness: Strictness,
    /// Servers that could take a copy. One that is also in `taken` takes no second copy.
    pub candidates: &'a [Candidate<'a>],
    /// Servers that already have a copy. They count toward the goal if they match.
    pub taken: &'a [Candidate<'a>],
    /// The location of the writer.
    pub writer: Option<Place<'a>>,
    /// Makes the choice repeatable.
    pub seed: u64,
}

/// Chooses servers for the missing copies. Returns fewer if too few servers are available, since a chunk with one copy
/// is better than an error.
#[must_use]
pub fn choose(request: &PlacementRequest<'_>) -> Choice {
    let slots = Slots { copies: request.goal.copies().iter().collect(), taken: Use::Taken };
    let servers = servers_of(request);
    let mut rng = Rng::new(request.seed);
    let topology = Topology::of(servers.iter());
    let matching = problem(request, &servers, &topology, &slots, false);
    let outcome = assign(request, &matching, &slots, &mut rng);
    choice::explain(request, &matching, outcome, &mut rng)
}

/// Chooses servers for the shards with these indexes. Those in `taken` have other shards, so they occupy their domains,
/// but stand in for none of these.
pub(crate) fn choose_shards(request: &PlacementRequest<'_>, indexes: &[u8]) -> Vec<(u8, ServerId)> {
    // Shard indexes start at 1. Shards of a code that the class no longer asks for have no requirement.
    let required = |index: &u8| {
        request.goal.copies().get(usize::from(*index).wrapping_sub(1)).unwrap_or(&LabelExpression::ANY)
    };
    let slots = Slots { copies: indexes.iter().map(required).collect(), taken: Use::Counted };
    let servers = servers_of(request);
    let topology = Topology::of(servers.iter());
    let matching = problem(request, &servers, &topology, &slots, false);
    let mut pairs = assign(request, &matching, &slots, &mut Rng::new(request.seed)).pairs;
    pairs.sort_unstable();
    pairs.into_iter().map(|(shard, server)| (indexes[shard], servers[server].server)).collect()
}

/// The copies that need a server, and what the taken servers can do for them.
struct Slots<'a> {
    copies: Vec<&'a LabelExpression>,
    taken: Use,
}

/// Returns the taken servers, and then the other candidates.
fn servers_of<'a>(request: &PlacementRequest<'a>) -> Vec<Candidate<'a>> {
    let is_taken =
        |candidate: &&Candidate<'_>| request.taken.iter().any(|taken| taken.server == candidate.server);
    let others = request.candidates.iter().filter(|candidate| !is_taken(candidate));
    request.taken.iter().chain(others).copied().collect()
}

/// Assigns matching servers, and then others as far as the strictness allows.
fn assign(
    request: &PlacementRequest<'_>,
    matching: &Problem<'_>,
    slots: &Slots<'_>,
    rng: &mut Rng,
) -> choice::Outcome {
    let strictness = request.goal.strictness().unwrap_or(request.strictness);
    let mut pairs = draw(matching, &near_writer(request, matching), rng);
    // The missing copies wait if more of them would get a matching server once no server is overloaded.
    let must_wait = pairs.len() < slots.copies.len() && strictness != Strictness::Loose && {
        let later = problem(request, matching.servers, matching.topology, slots, true);
        let all: Vec<usize> = (0..matching.servers.len()).collect();
        later.solve(&[], &all).pairs.len() > pairs.len()
    };
    let matched = pairs.len();
    if strictness != Strictness::Strict && !must_wait {
        // Any server is better than none. One that violates the goal's separation rule is the last resort.
        for distinguish in [request.goal.distinguish(), None] {
            substitute(request, matching, slots, distinguish, &mut pairs, rng);
        }
    }
    choice::Outcome { pairs, matched, must_wait }
}

/// Assigns any available server to the copies that have none.
fn substitute(
    request: &PlacementRequest<'_>,
    matching: &Problem<'_>,
    slots: &Slots<'_>,
    distinguish: Option<&Distinguish>,
    pairs: &mut Pairs,
    rng: &mut Rng,
) {
    let missing = without(slots.copies.len(), pairs);
    if missing.is_empty() {
        return;
    }
    let strictness = request.goal.strictness().unwrap_or(request.strictness);
    let open = Slots { copies: vec![&LabelExpression::ANY; missing.len()], taken: slots.taken };
    let mut rest =
        problem(request, matching.servers, matching.topology, &open, strictness == Strictness::Loose);
    rest.distinguish = distinguish;
    for (_, server) in pairs.iter() {
        rest.uses[*server] = Use::Counted;
    }
    pairs.extend(draw(&rest, &[], rng).into_iter().map(|(copy, server)| (missing[copy], server)));
}

/// Returns the copies without a server.
fn without(copies: usize, pairs: &[(usize, usize)]) -> Vec<usize> {
    (0..copies).filter(|copy| pairs.iter().all(|(placed, _)| placed != copy)).collect()
}

/// Builds the problem of matching the copies in `slots` with `servers`, which begin with the taken ones.
fn problem<'a>(
    request: &PlacementRequest<'a>,
    servers: &'a [Candidate<'a>],
    topology: &'a Topology,
    slots: &Slots<'a>,
    accepts_overloaded: bool,
) -> Problem<'a> {
    let use_of = |(at, server): (usize, &Candidate<'_>)| {
        if at < request.taken.len() {
            slots.taken
        } else if server.free_bytes == 0 || (server.is_overloaded && !accepts_overloaded) {
            Use::Not
        } else if server.is_overloaded || !capacity::has_space_for_chunk(server) {
            Use::Reluctant
        } else {
            Use::Ready
        }
    };
    let uses = servers.iter().enumerate().map(use_of).collect();
    Problem { servers, topology, uses, copies: slots.copies.clone(), distinguish: request.goal.distinguish() }
}

/// Returns the servers near the writer, one of which should get a copy of a new chunk.
fn near_writer(request: &PlacementRequest<'_>, problem: &Problem<'_>) -> Vec<usize> {
    let Some(writer) = request.writer else { return Vec::new() };
    if !request.taken.is_empty() {
        return Vec::new();
    }
    let is_ready = |(at, _): &(usize, Candidate<'_>)| problem.uses[*at] == Use::Ready;
    let ready: Vec<_> = problem.servers.iter().copied().enumerate().filter(is_ready).collect();
    network::near(&writer, &ready)
}

/// Picks a random optimal plan, preferring one with a copy on a server in `near`.
fn draw(problem: &Problem<'_>, near: &[usize], rng: &mut Rng) -> Pairs {
    // A random server order lets each of several equally good plans be found.
    let order = capacity::order(&tickets(problem, |_| true), rng);
    let best = problem.solve(&[], &order);
    // The pairs in `fixed` are settled, and the copies in `open` get their servers drawn anew. A pair is a copy and a
    // server, by their indexes in `problem`.
    let is_taken = |&(_, server): &(usize, usize)| problem.uses[server] == Use::Taken;
    let (mut fixed, mut open): (Pairs, Pairs) = best.pairs.iter().partition(|pair| is_taken(pair));
    let nearest = capacity::order(&tickets(problem, |server| near.contains(&server)), rng);
    let mut nearest = nearest.iter().flat_map(|server| open.iter().map(|(copy, _)| (*copy, *server)));
    // One open copy is settled on a near server, if that matches and still allows an optimal plan.
    let suits = |&(copy, server): &(usize, usize)| {
        problem.is_right(copy, server)
            && problem.solve(&[fixed.as_slice(), &[(copy, server)]].concat(), &order).is_as_good_as(&best)
    };
    if let Some(pair) = nearest.find(suits) {
        fixed.push(pair);
        open.retain(|(copy, _)| *copy != pair.0);
    }
    let mut drawn = draw_by_expression(problem, &fixed, &open, rng);
    let all = [fixed.as_slice(), &drawn].concat();
    if drawn.len() == open.len() && problem.solve(&all, &[]).is_as_good_as(&best) {
        return all;
    }
    // Some drawn servers conflict. Keep the compatible ones and fill the rest from the order.
    rng.shuffle(&mut drawn);
    for pair in drawn {
        fixed.push(pair);
        if !problem.solve(&fixed, &order).is_as_good_as(&best) {
            fixed.pop();
        }
    }
    problem.solve(&fixed, &order).pairs
}

/// Draws servers for each lot of copies with the same label expression in turn, excluding those in `fixed`.
fn draw_by_expression(
    problem: &Problem<'_>,
    fixed: &[(usize, usize)],
    open: &[(usize, usize)],
    rng: &mut Rng,
) -> Pairs {
    let mut drawn = Pairs::new();
    let mut lots: Vec<Vec<usize>> = Vec::new();
    for (copy, _) in open {
        match lots.iter_mut().find(|lot| problem.copies[lot[0]] == problem.copies[*copy]) {
            Some(lot) => lot.push(*copy),
            None => lots.push(vec![*copy]),
        }
    }
    // Lots with the fewest matching servers draw first, so that other copies do not take those servers.
    let rarity = |lot: &Vec<usize>| {
        (0..problem.servers.len()).filter(|server| problem.is_right(lot[0], *server)).count()
    };
    lots.sort_by_cached_key(rarity);
    // Overloaded or nearly full servers may be drawn only if the optimal plan needs one too.
    let is_reluctant = open.iter().any(|(_, server)| problem.uses[*server] == Use::Reluctant);
    for lot in lots {
        let fits = |server: usize| {
            let is_used = drawn.iter().chain(fixed).any(|(_, used)| *used == server);
            let usable = match problem.uses[server] {
                Use::Ready => true,
                Use::Reluctant => is_reluctant,
                Use::Taken | Use::Counted | Use::Not => false,
            };
            usable && !is_used && problem.is_right(lot[0], server)
        };
        let chosen = capacity::draw(&tickets(problem, fits), lot.len(), rng);
        drawn.extend(lot.into_iter().zip(chosen));
    }
    drawn
}

/// Returns the servers that `fits` accepts, each with its weight for a random draw.
fn tickets(problem: &Problem<'_>, fits: impl Fn(usize) -> bool) -> Vec<Ticket> {
    let ticket = |server: usize| Ticket {
        server,
        domains: problem.topology.ids[server],
        weight: capacity::weight(&problem.servers[server]),
    };
    (0..problem.servers.len()).filter(|server| fits(*server)).map(ticket).collect()
}
