//! Nodes find a working path under random faults of the network, and the master reports exactly the broken ones.

use std::collections::BTreeSet;

#[test]
fn traffic_finds_a_working_path_and_reports_name_the_broken_ones() {
    let seeds = if super::is_full_run() { 5000 } else { 100 };
    let mut kinds = BTreeSet::new();
    for seed in 0..seeds {
        kinds.extend(mooseng_sim::paths::run(seed).unwrap());
    }
    assert_eq!(kinds.len(), 4, "{kinds:?}");
}
