//! Placement tests: comparison with exhaustive search on small topologies, and evenness over many placements.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const CHUNK: u64 = mooseng_types::CHUNK_SIZE;
const GIB: u64 = 1 << 30;

/// A server of a small test cluster.
#[derive(Clone, Debug)]
struct Server {
    labels: Labels,
    places: [String; 3],
    free_bytes: u64,
    is_overloaded: bool,
    is_taken: bool,
}

impl Server {
    fn new(labels: &str, [region, rack, host]: [&str; 3], free_bytes: u64) -> Self {
        let list: Vec<&str> = labels.split(',').filter(|label| !label.is_empty()).collect();
        Self {
            labels: Labels::parse(&list).unwrap(),
            places: [region.into(), rack.into(), host.into()],
            free_bytes,
            is_overloaded: false,
            is_taken: false,
        }
    }
}

fn candidate(at: usize, server: &Server) -> Candidate<'_> {
    let [region, rack, host] = &server.places;
    Candidate {
        server: ServerId::from_raw(at as u32),
        labels: &server.labels,
        region,
        rack,
        host,
        free_bytes: server.free_bytes,
        total_bytes: server.free_bytes.max(10 * GIB),
        recently_given: 0,
        latency: None,
        is_overloaded: server.is_overloaded,
    }
}

/// Chooses among them for a goal.
fn choose_of(servers: &[Server], goal: &str, seed: u64) -> Choice {
    choose_near(None, servers, goal, seed)
}

fn choose_near(writer: Option<Place<'_>>, servers: &[Server], goal: &str, seed: u64) -> Choice {
    let goal = goal.parse().unwrap();
    let (taken, others): (Vec<_>, Vec<_>) =
        servers.iter().enumerate().partition(|(_, server)| server.is_taken);
    let all = |of: Vec<(usize, &'_ Server)>| of.into_iter().map(|(at, _)| at).collect::<Vec<_>>();
    let (taken, others) = (all(taken), all(others));
    let taken: Vec<_> = taken.into_iter().map(|at| candidate(at, &servers[at])).collect();
    let others: Vec<_> = others.into_iter().map(|at| candidate(at, &servers[at])).collect();
    let request = PlacementRequest {
        goal: &goal,
        strictness: Strictness::Standard,
        candidates: &others,
        taken: &taken,
        writer,
        seed,
    };
    choose(&request)
}

fn ids(choice: &Choice) -> Vec<u32> {
    let mut ids: Vec<u32> = choice.servers().iter().map(|server| server.raw()).collect();
    ids.sort_unstable();
    ids
}

/// The cost of an assignment, lower being better: unplaced copies, new copies, reluctant servers, then pairs that share
/// a region, a rack, a host.
type Badness = [usize; 6];

/// Returns the cost of `assigned` (copy to server), or `None` if it is invalid.
fn badness(servers: &[Server], goal: &Goal, assigned: &[Option<usize>]) -> Option<Badness> {
    let used: Vec<usize> = assigned.iter().flatten().copied().collect();
    let is_new = |server: &&usize| !servers[**server].is_taken;
    if used.iter().collect::<BTreeSet<_>>().len() < used.len() {
        return None;
    }
    for (copy, server) in assigned.iter().enumerate() {
        let Some(server) = server.map(|server| &servers[server]) else { continue };
        let is_usable = server.is_taken || server.free_bytes > 0 && !server.is_overloaded;
        if !is_usable || !goal.copies()[copy].matches(&server.labels) {
            return None;
        }
    }
    let new: Vec<usize> = used.iter().filter(is_new).copied().collect();
    let taken: Vec<usize> = (0..servers.len()).filter(|server| servers[*server].is_taken).collect();
    let share = |one: usize, other: usize, levels: usize| {
        servers[one].places[..levels] == servers[other].places[..levels]
    };
    let clash = |one: usize, other: usize| match goal.distinguish() {
        None => false,
        Some(mooseng_types::Distinguish::Region) => share(one, other, 1),
        Some(mooseng_types::Distinguish::Rack) => share(one, other, 2),
        Some(mooseng_types::Distinguish::Host) => share(one, other, 3),
        Some(listed) => {
            let label = |server: usize| listed.label_of(&servers[server].labels);
            label(one).is_none() || label(other).is_none() || label(one) == label(other)
        }
    };
    let alone = |server: &usize| match goal.distinguish() {
        Some(listed @ mooseng_types::Distinguish::Labels(_)) => {
            listed.label_of(&servers[*server].labels).is_some()
        }
        _ => true,
    };
    let labels = |server: &usize| {
        goal.distinguish().is_none_or(|listed| {
            !matches!(listed, mooseng_types::Distinguish::Labels(_))
                || listed.label_of(&servers[*server].labels).is_some()
        })
    };
    let pairs = |of: &[usize], with: &[usize]| -> Vec<(usize, usize)> {
        of.iter()
            .flat_map(|one| with.iter().map(|other| (*one, *other)))
            .filter(|(one, other)| one != other)
            .collect()
    };
    // An existing copy with none of the labels conflicts with no other.
    let availability: Vec<usize> = taken.iter().filter(|server| labels(server)).copied().collect();
    if !used.iter().all(alone)
        || pairs(&used, &used).iter().any(|(one, other)| clash(*one, *other))
        || pairs(&new, &availability).iter().any(|(one, other)| clash(*one, *other))
    {
        return None;
    }
    let with_new: Vec<(usize, usize)> =
        pairs(&new, &new).into_iter().filter(|(one, other)| one < other).collect();
    let all: Vec<(usize, usize)> = with_new.into_iter().chain(pairs(&new, &taken)).collect();
    let by_labels = matches!(goal.distinguish(), Some(mooseng_types::Distinguish::Labels(_)));
    let sharing = |levels| {
        if by_labels { 0 } else { all.iter().filter(|(one, other)| share(*one, *other, levels)).count() }
    };
    let reluctant = new.iter().filter(|server| servers[**server].free_bytes < CHUNK).count();
    Some([assigned.len() - used.len(), new.len(), reluctant, sharing(1), sharing(2), sharing(3)])
}

/// Returns the lowest cost of all assignments.
fn best(servers: &[Server], goal: &Goal, assigned: &mut Vec<Option<usize>>) -> Option<Badness> {
    if assigned.len() == goal.copies().len() {
        return badness(servers, goal, assigned);
    }
    let mut found = None;
    for server in (0..servers.len()).map(Some).chain([None]) {
        assigned.push(server);
        let this = best(servers, goal, assigned);
        assigned.pop();
        found = [found, this].into_iter().flatten().min();
    }
    found
}

fn servers() -> impl Strategy<Value = Vec<Server>> {
    let free = prop::sample::select(&[0, CHUNK / 2, GIB, 3 * GIB][..]);
    let place = || prop::sample::select(&["", "1", "2"][..]);
    let labels = prop::sample::select(&["", "A", "B", "A,B", "A,B,X", "X", "B,Y"][..]);
    let server = (labels, place(), place(), place(), free, 0u8..8).prop_map(
        |(labels, region, rack, host, free, state)| Server {
            is_overloaded: state == 0,
            is_taken: state == 1,
            ..Server::new(labels, [region, rack, host], free)
        },
    );
    vec(server, 1..6)
}

const GOALS: [&str; 15] = [
    "*",
    "2",
    "3",
    "A",
    "A,B",
    "A,B,*",
    "2A,B",
    "AB,A,B",
    "A+X,B,*",
    "2!A",
    "3/[RACK]",
    "2B/[IP]",
    "A,*/[REGION]",
    "3/XY",
    "2/ABX",
];

fn goals() -> impl Strategy<Value = &'static str> {
    prop::sample::select(&GOALS[..])
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(3000) })]

    #[test]
    fn placement_matches_exhaustive_search(servers in servers(), text in goals(), seed: u64) {
        let choice = choose_of(&servers, &format!("{text}:strict"), seed);
        let goal: Goal = text.parse().unwrap();
        let mut assigned = vec![None; goal.copies().len()];
        for placed in choice.placed.iter().chain(&choice.kept) {
            prop_assert_eq!(assigned[placed.copy].replace(placed.server.raw() as usize), None);
        }
        prop_assert_eq!(badness(&servers, &goal, &assigned), best(&servers, &goal, &mut Vec::new()));
        prop_assert_eq!(choice.missing.len(), assigned.iter().filter(|server| server.is_none()).count());
    }

    /// Copies go to any server rather than none, and existing copies are not placed again.
    #[test]
    fn placement_adds_only_missing_copies(mut servers in servers(), text in goals(), seed: u64) {
        servers.iter_mut().for_each(|server| server.is_overloaded = false);
        let copies = text.parse::<Goal>().unwrap().copies().len();
        let first = choose_of(&servers, text, seed);
        let with_room = servers.iter().filter(|server| server.is_taken || server.free_bytes > 0).count();
        prop_assert_eq!(first.placed.len() + first.kept.len(), copies.min(with_room));
        for placed in first.servers() {
            servers[placed.raw() as usize].is_taken = true;
        }
        let again = choose_of(&servers, text, seed.wrapping_add(1));
        let is_done = first.placed.iter().all(|placed| placed.is_right);
        prop_assert!(!is_done || again.placed.is_empty());
        prop_assert!(again.placed.iter().all(|placed| placed.is_right), "a second time only for the better");
        servers.push(Server::new("A,B,X,Y", ["3", "3", "3"], GIB));
        let after_a_new_one = choose_of(&servers, text, seed);
        let was_complete = first.missing.is_empty();
        prop_assert!(!was_complete || after_a_new_one.placed.iter().all(|placed| placed.is_right));
        prop_assert!(!is_done || after_a_new_one.placed.len() <= 1);
    }
}

/// Checks each server's share of many copies against the expected share.
fn check_balance(servers: &[Server], goal: &str, wanted: &[f64]) {
    check_balance_of(&[None], servers, goal, wanted);
}

/// Checks the shares when these writers take turns.
fn check_balance_of(writers: &[Option<Place<'_>>], servers: &[Server], goal: &str, wanted: &[f64]) {
    let placements = if std::env::var_os("MOOSENG_TEST_FULL").is_some() { 100_000 } else { 20_000 };
    let mut given = vec![0.0; servers.len()];
    let mut copies = 0.0;
    for (seed, writer) in (0..placements).zip(writers.iter().cycle()) {
        for server in ids(&choose_near(*writer, servers, goal, seed)) {
            given[server as usize] += 1.0;
            copies += 1.0;
        }
    }
    let sum: f64 = wanted.iter().sum();
    for (server, wanted) in wanted.iter().enumerate() {
        let ratio = given[server] / (copies * wanted / sum);
        assert!((0.95..1.05).contains(&ratio), "{goal}: server {server} got {ratio} of its share");
    }
}

fn flat(sizes: &[u64]) -> Vec<Server> {
    let server = |(at, size): (usize, &u64)| Server::new("", ["", "", &format!("h{at}")], size * GIB);
    sizes.iter().enumerate().map(server).collect()
}

#[test]
fn copies_follow_free_space() {
    let sizes = [10, 10, 20, 30, 15, 25];
    let wanted = sizes.map(|size| size as f64);
    for goal in ["*", "2", "3"] {
        check_balance(&flat(&sizes), goal, &wanted);
    }
}

#[test]
fn unequal_racks_get_one_copy_each() {
    let sizes = [("1", 10), ("1", 30), ("2", 20), ("3", 5), ("3", 5), ("3", 10)];
    let server =
        |(at, (rack, size)): (usize, &(&str, u64))| Server::new("", ["", rack, &at.to_string()], size * GIB);
    let servers: Vec<Server> = sizes.iter().enumerate().map(server).collect();
    check_balance(&servers, "3", &[0.25, 0.75, 1.0, 0.25, 0.25, 0.5]);
    check_balance(&servers, "2", &[0.25, 0.75, 0.5, 0.125, 0.125, 0.25]);
}

#[test]
fn labelled_servers_get_fair_shares() {
    let kinds = [("A", 10), ("A", 30), ("B", 5), ("B", 10), ("B", 5)];
    let server = |(at, (label, size)): (usize, &(&str, u64))| {
        Server::new(label, ["", "", &at.to_string()], size * GIB)
    };
    let servers: Vec<Server> = kinds.iter().enumerate().map(server).collect();
    check_balance(&servers, "A,B", &[0.25, 0.75, 0.25, 0.5, 0.25]);
}

#[test]
fn unequal_servers_fill_together() {
    let sizes = [200_u64, 300, 400, 600, 500];
    let mut servers = flat(&sizes);
    // 1,000 GiB of 2,000.
    for seed in 0..8_000 {
        for server in ids(&choose_of(&servers, "2", seed)) {
            servers[server as usize].free_bytes -= CHUNK;
        }
    }
    for (server, size) in servers.iter().zip(sizes) {
        let filled = 1.0 - server.free_bytes as f64 / (size * GIB) as f64;
        assert!((0.475..0.525).contains(&filled), "{filled} of {size} GiB");
    }
}

#[test]
fn busy_or_slow_server_gets_fewer_copies() {
    let servers = flat(&[1, 1]);
    let plain: Vec<_> = servers.iter().enumerate().map(|(at, server)| candidate(at, server)).collect();
    let given = Candidate { recently_given: 40, ..plain[0] };
    let slow = Candidate { latency: Some(Duration::from_millis(380)), ..plain[0] };
    for spared in [given, slow] {
        let candidates = [spared, plain[1]];
        let goal = Goal::any(1);
        let request = |seed| PlacementRequest {
            goal: &goal,
            strictness: Strictness::Standard,
            candidates: &candidates,
            taken: &[],
            writer: None,
            seed,
        };
        let first = (0..1000).filter(|seed| choose(&request(*seed)).servers() == [spared.server]).count();
        assert!(first < 70, "{first}");
    }
}

#[test]
fn strictness_controls_substitution() {
    let place = |host| ["", "", host];
    let right = Server::new("A", place("1"), GIB);
    let other = Server::new("B", place("2"), GIB);
    let full = Server { free_bytes: 0, ..right.clone() };
    let busy = Server { is_overloaded: true, ..right.clone() };
    // Each case gives the server that takes the copy, and whether the copy must wait.
    for (first, goal, chosen, must_wait) in [
        (&right, "A:std", vec![0], false),
        (&busy, "A:std", vec![], true),
        (&busy, "A:strict", vec![], true),
        (&busy, "A:loose", vec![1], false),
        (&full, "A:std", vec![1], false),
        (&full, "A:strict", vec![], false),
        (&full, "A:loose", vec![1], false),
        (&busy, "*", vec![1], false),
    ] {
        let choice = choose_of(&[first.clone(), other.clone()], goal, 1);
        assert_eq!((ids(&choice), choice.must_wait), (chosen, must_wait), "{goal} {first:?}");
    }
    let only_busy = choose_of(&[busy], "A:loose", 1);
    assert_eq!((ids(&only_busy), only_busy.must_wait), (vec![0], false));
}

#[test]
fn shortfalls_are_explained() {
    let full = Server::new("A", ["eu", "r1", "h1"], 0);
    let servers =
        [full, Server::new("B", ["eu", "r2", "h2"], GIB), Server::new("B", ["eu", "r2", "h3"], GIB)];
    let choice = choose_of(&servers, "A,C,2B:strict", 3);
    let said: Vec<String> = choice.missing.iter().map(ToString::to_string).collect();
    assert_eq!(
        said,
        [
            "copy 1 (A): of 1 matching servers 1 are full and 0 are overloaded",
            "copy 2 (C): no running server has these labels",
        ]
    );
    let said: Vec<String> = choice.crowded.iter().map(ToString::to_string).collect();
    assert_eq!(
        said,
        [
            "region eu has all 2 of 2 copies: it is the only region",
            "rack r2 has all 2 of 2 copies: of 2 racks only 1 have a matching server with free space",
        ]
    );
    let apart = choose_of(&servers, "2B/[RACK]:strict", 3);
    assert_eq!(
        apart.missing[0].to_string(),
        "copy 2 (B): the 2 matching servers are needed for other copies, or would violate [RACK]"
    );
}

#[test]
fn one_copy_goes_near_writer() {
    let places = [["us", "r1"], ["us", "r1"], ["us", "r2"], ["us", "r2"], ["eu", "r3"], ["eu", "r3"]];
    let mut servers: Vec<Server> = (0..)
        .zip(places)
        .map(|(at, [region, rack])| Server::new("A", [region, rack, &format!("h{at}")], 10 * GIB))
        .collect();
    servers[5].labels = Labels::parse(&["B"]).unwrap();
    let near = |servers: &[Server], goal: &str, region, rack| {
        let writer = Some(Place { region, rack, host: "h0" });
        let choices = (0..200).map(|seed| choose_near(writer, servers, goal, seed).servers());
        let first: Vec<u32> = choices.map(|servers| servers[0].raw()).collect();
        [0, 1, 2, 3, 4, 5].map(|server| first.iter().filter(|first| **first == server).count())
    };
    let [a, b, others @ ..] = near(&servers, "2", "us", "r1");
    assert!(
        a > 60 && b > 60 && others == [0; 4],
        "each server of the rack has its share: {a} {b} {others:?}"
    );
    assert_eq!(
        near(&servers, "2", "us", "r9")[4..],
        [0, 0],
        "no server is in its rack, some are in its region"
    );
    assert_eq!(near(&servers, "B", "us", "r1")[5], 200, "labels come first");
    let [a, ..] = near(&servers, "2", "", "");
    assert!(a < 80, "a writer without a location has no near server");
    servers[0].free_bytes = 4 * GIB;
    servers[1].free_bytes = 4 * GIB;
    let [a, b, ..] = near(&servers, "*", "us", "r1");
    assert!(a + b < 60, "the rack is fuller than the others: {a} {b}");
}

#[test]
fn writer_locality_keeps_servers_balanced() {
    let racks = ["r1", "r1", "r2", "r2", "r3", "r3"];
    let servers: Vec<Server> = (0..)
        .zip(racks)
        .map(|(at, rack)| Server::new("", ["eu", rack, &format!("h{at}")], 10 * GIB))
        .collect();
    let writers = ["r1", "r2", "r3"].map(|rack| Some(Place { region: "eu", rack, host: "" }));
    for goal in ["*", "2"] {
        check_balance_of(&writers, &servers, goal, &[1.0; 6]);
    }
}

#[test]
fn write_chain_starts_near_writer() {
    let servers = [
        Server::new("", ["us", "r9", "h1"], GIB),
        Server::new("", ["eu", "r1", "h2"], GIB),
        Server::new("", ["us", "r3", "h3"], GIB),
        Server::new("", ["us", "r9", "h4"], GIB),
    ];
    let candidates: Vec<_> = servers.iter().enumerate().map(|(at, server)| candidate(at, server)).collect();
    let (goal, writer) = (Goal::any(4), Place { region: "us", rack: "r9", host: "h4" });
    let request = |seed| PlacementRequest {
        goal: &goal,
        strictness: Strictness::Standard,
        candidates: &candidates,
        taken: &[],
        writer: Some(writer),
        seed,
    };
    for seed in 0..20 {
        assert_eq!(choose(&request(seed)).servers(), [3, 0, 2, 1].map(ServerId::from_raw));
    }
}

#[test]
fn shard_gets_its_own_labels_whatever_the_others_occupy() {
    let site = [("A", "1"), ("A", "2"), ("A", "3"), ("B", "1"), ("B", "4")];
    let servers = site.map(|(label, rack)| Server::new(label, ["", rack, label], GIB));
    let all = Vec::from_iter(servers.iter().enumerate().map(|(at, server)| candidate(at, server)));
    let place = |goal: &str, taken: &[usize], free: &[usize], index: u8| {
        let [taken, candidates] = &[taken, free].map(|list| Vec::from_iter(list.iter().map(|at| all[*at])));
        let (goal, strictness) = (&goal.parse().unwrap(), Strictness::Strict);
        let request = PlacementRequest { goal, strictness, candidates, taken, writer: None, seed: 0 };
        choose_shards(&request, &[index]).pop().map(|(_, server)| server.raw())
    };
    assert_eq!(place("@2+1,A,*", &[0, 1], &[3, 4], 3), Some(4));
    assert_eq!(place("@2+1,A,*", &[0, 1], &[2, 3, 4], 1), Some(2));
    assert_eq!(place("@2+1,A,*", &[0, 1], &[3], 1), None);
    assert_eq!(place("@2+1,A,B:std", &[0, 1], &[2], 3), Some(2));
    assert_eq!(place("@2+1,A,B/[RACK]", &[0, 1], &[3], 3), None);
    assert_eq!(place("2A", &[0, 1], &[3], 3), Some(3));
}
