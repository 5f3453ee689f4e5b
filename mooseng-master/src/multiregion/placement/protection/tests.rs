//! Tests of placement across regions.

use mooseng_types::{Labels, Region, RegionLayout, RegionState, ServerId};

use super::*;

/// Regions a, b and c hold data, and w only a voter.
fn regions(state: RegionState) -> Regions {
    let region = |name: &str| Region { name: name.into(), holds_data: name != "w" };
    let layout = RegionLayout { regions: ["a", "b", "c", "w"].map(region).into(), ..RegionLayout::default() };
    Regions { layout, state, ..Regions::default() }
}

/// Returns the distinct outcomes over many seeds, each as the sorted regions of the copies. Only servers in a are
/// labelled `ssd`.
fn outcomes(goal: &str, servers: &[&str], state: RegionState, avoided: &str) -> Vec<String> {
    let (ssd, none) = (Labels::parse(&["ssd"]).unwrap(), Labels::default());
    let candidates: Vec<Candidate<'_>> = (0..)
        .zip(servers)
        .map(|(id, region)| Candidate {
            server: ServerId::from_raw(id),
            labels: if *region == "a" { &ssd } else { &none },
            region,
            rack: "",
            host: "",
            free_bytes: 1 << 40,
            total_bytes: 1 << 40,
            recently_given: 0,
            latency: None,
            is_overloaded: false,
        })
        .collect();
    let (regions, goal, strictness) = (regions(state), &goal.parse().unwrap(), Strictness::Standard);
    let outcome = |seed| {
        let request =
            PlacementRequest { goal, strictness, candidates: &candidates, taken: &[], writer: None, seed };
        let choice = choose_across(&request, regions.protection().unwrap(), &|region| region == avoided);
        let mut chosen = regions_of(&request, &choice.placed);
        chosen.sort_unstable();
        chosen.join(" ")
    };
    (0..50).map(outcome).collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

#[test]
fn every_goal_spans_two_regions() {
    let servers = ["a", "a", "a", "b", "b", "w", "", "elsewhere"];
    for (goal, expected) in [
        ("2", "a b"),
        ("2ssd", "a b"),
        ("3ssd:strict", "a a b"),
        ("2hdd:strict", "a b"),
        ("2%a,2%b", "a a b b"),
        ("7", " a a a b b elsewhere"),
    ] {
        assert_eq!(outcomes(goal, &servers, RegionState::Protected, "-"), [expected], "{goal}");
    }
}

#[test]
fn degraded_region_is_left_out_and_a_cut_one_avoided() {
    let degraded = || RegionState::Degraded { region: "b".into(), by_operator: false };
    assert_eq!(outcomes("3", &["a", "a", "b", "c"], degraded(), "-"), ["a a c"]);
    assert_eq!(outcomes("2", &["a", "a", "b"], degraded(), "-"), ["a a"]);
    assert_eq!(outcomes("2", &["a", "b", "c"], RegionState::Protected, "b"), ["a c"]);
    assert_eq!(outcomes("2", &["a", "a", "b"], RegionState::Protected, "b"), ["a b"]);
}

#[test]
fn goals_that_cannot_survive_are_refused_with_the_reason() {
    let check = |goal: &str| check_goal(&goal.parse().unwrap(), &regions(RegionState::Protected));
    for goal in ["1", "2ssd", "%a,%b", "@4+2", "@2+2,%a,%b", "@2+1"] {
        assert_eq!(check(goal), Ok(()), "{goal}");
    }
    for (goal, reason) in [
        ("2%a", "all copies would be in one region"),
        ("%a,%w", "w is not a region that holds data"),
        ("@8+3", "11 shards over 3 regions"),
        ("@4+2,!%c", "6 shards over 2 regions"),
        ("@4+2,%a,*", "4 shards over 1 regions"),
    ] {
        assert!(check(goal).is_err_and(|error| error.contains(reason)), "{goal}: {:?}", check(goal));
    }
    assert_eq!(check_goal(&"@8+3".parse().unwrap(), &Regions::default()), Ok(()));
}
