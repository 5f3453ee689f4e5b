//! Tests the measurement of links, the rules for layouts, and the findings.

use mooseng_meta::Regions;
use mooseng_types::{LossPolicy, Region, RegionLayout, RegionState};

use super::findings::Survey;
use super::layout::{self, Census, Change, Nodes, Refusal};
use super::*;

const NAMES: [&str; 3] = ["a", "b", "c"];
const ONE_WAY: Duration = Duration::from_millis(50);

/// Masters 0, 1 and 2 in regions a, b and c.
struct Mesh {
    masters: Vec<RegionManager>,
    now: Duration,
    ahead_s: [i64; 3],
    cut: Vec<(u64, u64)>,
}

impl Mesh {
    fn new() -> Self {
        let mut masters: Vec<_> =
            (0..).zip(NAMES).map(|(n, name)| RegionManager::new(n, name.into())).collect();
        masters.iter_mut().for_each(|it| it.set_members(Duration::ZERO, &(0..).zip(NAMES).collect()));
        let mut mesh = Self { masters, now: Duration::ZERO, ahead_s: [0; 3], cut: Vec::new() };
        mesh.settle();
        mesh
    }

    fn wall(&self, master: u64) -> TimeNs {
        later(TimeNs::from_timespec(self.ahead_s[master as usize], 0), self.now)
    }

    fn settle(&mut self) {
        for _ in 0..20 {
            let pairs = (0..3).flat_map(|from| (0..3).map(move |to| (from, to)));
            let probes: Vec<_> = pairs
                .filter(|pair| pair.0 != pair.1 && !self.cut.contains(pair))
                .map(|(from, to)| (to, self.masters[from as usize].probe(to, self.now, self.wall(from))))
                .collect();
            for (to, probe) in probes {
                self.masters[to as usize].receive(self.now + ONE_WAY, probe);
            }
            self.now += PROBE_EVERY;
        }
    }

    /// Returns the findings of master 2.
    fn findings(&self, regions: &Regions, census: &Census) -> Vec<(&'static str, String)> {
        let (manager, names) = (&self.masters[2], &(0..).zip(["m0", "m1", "m2"]).collect());
        let (rtt_max, stamps_ahead) = (regions.layout.rtt_max, Duration::ZERO);
        let survey = Survey { regions, census, manager, names, rtt_max, stamps_ahead };
        survey.findings(self.now, self.wall(2)).into_iter().map(|it| (it.id, it.message)).collect()
    }
}

/// Returns healthy nodes with these numbers of voters and chunkservers in a, b and c.
fn census(voters: [usize; 3], servers: [usize; 3]) -> Census {
    let nodes = |at: usize| Nodes {
        voters: voters[at],
        voters_reachable: voters[at],
        servers: servers[at],
        servers_up: servers[at],
    };
    Census { nodes: (0..3).map(|at| (NAMES[at].into(), nodes(at))).collect(), rtt: 2 * ONE_WAY }
}

/// Adds these regions; c holds no data.
fn add(names: &[&str]) -> Change {
    let region = |name: &&str| Region { name: (*name).into(), holds_data: *name != "c" };
    Change { add: names.iter().map(region).collect(), ..Change::default() }
}

fn apply(old: &RegionLayout, change: &Change, census: &Census) -> Result<RegionLayout, Refusal> {
    layout::change(old, change, census, Duration::ZERO)
}

fn stretched() -> (Regions, Census) {
    let census = census([1; 3], [2, 2, 0]);
    let layout = apply(&RegionLayout::default(), &add(&NAMES), &census).unwrap();
    (Regions { layout, ..Regions::default() }, census)
}

#[test]
fn every_master_knows_every_link() {
    let mesh = Mesh::new();
    for it in &mesh.masters {
        assert_eq!((it.link("a", "b", mesh.now), it.rtt("a", "b")), (LinkHealth::Up, Some(2 * ONE_WAY)));
        assert_eq!((it.reach(0, mesh.now), it.longest_rtt(mesh.now)), (3, 2 * ONE_WAY));
        assert_eq!(it.link("a", "x", mesh.now), LinkHealth::Unknown);
    }
}

#[test]
fn one_way_cut_is_named_with_its_direction() {
    let (mut mesh, (regions, census)) = (Mesh::new(), stretched());
    assert_eq!(mesh.findings(&regions, &census), []);
    mesh.cut = vec![(1, 0)];
    mesh.settle();
    assert_eq!(
        mesh.findings(&regions, &census),
        [("region_link", "the link from region b to a is down".into())]
    );
    assert_eq!([0, 1, 2].map(|master| mesh.masters[2].reach(master, mesh.now)), [2, 2, 3]);
    assert_eq!(mesh.masters[1].reach(1, mesh.now), 2, "b hears a, but gets no echo");
    mesh.cut.clear();
    mesh.settle();
    assert_eq!(mesh.findings(&regions, &census), []);
}

#[test]
fn lost_region_is_one_finding() {
    let (mut mesh, (regions, mut census)) = (Mesh::new(), stretched());
    mesh.cut = vec![(0, 1), (0, 2), (1, 0), (2, 0)];
    mesh.settle();
    census.nodes.insert("a".into(), Nodes { voters: 1, servers: 2, ..Nodes::default() });
    let lost = "region a is lost: none of its nodes responds".into();
    assert_eq!(mesh.findings(&regions, &census), [("region_lost", lost)]);
}

#[test]
fn skew_allows_for_the_round_trip_and_is_outvoted() {
    let (mut mesh, (regions, census)) = (Mesh::new(), stretched());
    assert!(mesh.masters[0].skews(mesh.now, mesh.wall(0)).iter().all(|skew| skew.ns == 0));
    mesh.ahead_s[0] = 3600;
    assert_eq!(mesh.masters[0].agreed_time(mesh.now, mesh.wall(0)), mesh.wall(1), "before any new probe");
    mesh.settle();
    assert_eq!(mesh.masters[1].agreed_time(mesh.now, mesh.wall(1)), mesh.wall(1));
    let skewed = "the clock of m0 is 3600.0s ahead of the other masters".into();
    assert_eq!(mesh.findings(&regions, &census), [("clock_skew", skewed)]);
}

#[test]
fn impossible_layouts_are_refused() {
    let (none, good) = (RegionLayout::default(), stretched().1);
    assert_eq!(apply(&none, &add(&["a", "b"]), &good), Err(Refusal::TwoSites));
    assert!(
        apply(&none, &Change { on_region_loss: Some(LossPolicy::Wait), ..add(&["a", "b"]) }, &good).is_ok()
    );
    let majority = Refusal::Majority { region: "a".into(), voters: 3, total: 5 };
    assert_eq!(apply(&none, &add(&NAMES), &census([3, 1, 1], [2, 2, 0])), Err(majority));
    assert_eq!(apply(&none, &add(&NAMES), &census([1; 3], [2, 0, 0])), Err(Refusal::NoServers("b".into())));
    let hasty = Change { rtt_max: Some(Duration::from_millis(10)), ..add(&NAMES) };
    assert!(matches!(apply(&none, &hasty, &good), Err(Refusal::Rtt { .. })));
    assert!(matches!(apply(&none, &add(&["a b"]), &good), Err(Refusal::Malformed(_))));
    let remove = |name: &str| Change { remove: vec![name.into()], ..Change::default() };
    assert_eq!(apply(&stretched().0.layout, &remove("c"), &good), Err(Refusal::HasVoters("c".into())));
    assert_eq!(apply(&none, &remove("c"), &good), Err(Refusal::Unknown("c".into())));
}

#[test]
fn site_is_stretched_step_by_step() {
    let (mesh, mut regions) = (Mesh::new(), Regions::default());
    for (name, voters, servers, is_complete) in [
        ("a", [3, 0, 0], [2, 0, 0], false),
        ("c", [3, 0, 1], [2, 0, 0], false),
        ("b", [2, 2, 1], [2, 2, 0], true),
    ] {
        let census = census(voters, servers);
        regions.layout = apply(&regions.layout, &add(&[name]), &census).unwrap();
        let findings = mesh.findings(&regions, &census);
        assert!(findings.iter().all(|(id, _)| *id == "region_layout"));
        assert_eq!(findings.is_empty(), is_complete, "{findings:?}");
    }
    let prefer = Change { preferred: Some("b".into()), ..Change::default() };
    assert!(apply(&regions.layout, &prefer, &census([3, 1, 1], [2, 0, 0])).is_ok(), "it makes nothing worse");
}

#[test]
fn operator_declares_one_region_lost() {
    let (mut regions, census) = stretched();
    assert_eq!(layout::failover(&regions, "c", &census), Err(Refusal::NoData("c".into())));
    assert_eq!(layout::failback(&regions, "a", &census), Err(Refusal::NotDegraded("a".into())));
    regions.state = layout::failover(&regions, "a", &census).unwrap();
    assert_eq!(layout::failover(&regions, "b", &census), Err(Refusal::OtherDegraded("a".into())));
    assert_eq!(layout::failback(&regions, "a", &census), Ok(RegionState::Recovering));
    assert_eq!(layout::failback(&regions, "a", &Census::default()), Err(Refusal::StillAway("a".into())));
}
