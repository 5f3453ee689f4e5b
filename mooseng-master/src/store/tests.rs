//! Tests that the store meets the `MetaStore` contract and that its views are stable.

mod failures;
mod maintenance;

use std::collections::BTreeMap;

use mooseng_meta::store::{CONTRACT, check_history, check_reopened};
use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;

use super::*;

fn rows(store: &FjallStore, prefix: &[u8]) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    store.scan(prefix, b"", &mut |key, _| {
        keys.push(key.to_vec());
        true
    });
    keys
}

#[test]
fn store_meets_contract() {
    for check in CONTRACT {
        let dir = tempfile::tempdir().unwrap();
        check(&FjallStore::open(dir.path()).unwrap());
    }
}

#[test]
fn rows_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    check_reopened(&|| Box::new(FjallStore::open(dir.path()).unwrap()));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(16) })]

    #[test]
    fn store_matches_map_model(
        history in vec(btree_map(vec(0u8..3, 1..4), option::of(vec(any::<u8>(), 0..6).prop_map(Bytes::from)), 0..12), 0..12),
    ) {
        let dir = tempfile::tempdir().unwrap();
        check_history(&FjallStore::open(dir.path()).unwrap(), history);
    }
}

/// Returns the batch of a round: it sets each row to the round's value, deleting some rows and adding others.
fn round(number: u32) -> Batch {
    let value =
        |key: u32| (!(key + number).is_multiple_of(5)).then(|| Bytes::from(number.to_be_bytes().repeat(64)));
    let rows = (0..400u32).map(|key| (format!("k{key:04}").into_bytes(), value(key))).collect();
    Batch { applied_index: number.into(), rows }
}

fn of_round(number: u32) -> Vec<(Vec<u8>, Bytes)> {
    let rows = round(number).rows.into_iter();
    rows.filter_map(|(key, value)| value.map(|value| (key, value))).collect()
}

fn all(view: &dyn StoreView, mut between: impl FnMut(usize)) -> Vec<(Vec<u8>, Bytes)> {
    let mut rows = Vec::new();
    view.scan(b"", &mut |key, value| {
        rows.push((key.to_vec(), Bytes::copy_from_slice(value)));
        between(rows.len());
        true
    });
    rows
}

#[test]
fn view_ignores_later_batches() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    assert_eq!(all(&*store.view(), |_| {}), []);
    store.write(&round(1));
    store.write(&round(2));
    let early = store.view();
    // These writes add enough tables to trigger compaction.
    (3..40).for_each(|number| store.write(&round(number)));
    let late = store.view();
    (40..60).for_each(|number| store.write(&round(number)));
    store.engine().rows.major_compact().unwrap();
    store.write(&round(60));
    for (view, number) in [(early, 2), (late, 39)] {
        assert!(all(&*view, |_| {}) == of_round(number), "the view of round {number}");
        for (key, value) in round(number).rows {
            assert_eq!(view.get(&key), value, "round {number}");
        }
    }
    assert!(all(&*store.view(), |_| {}) == of_round(60));
}

#[test]
fn view_is_stable_under_concurrent_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = FjallStore::open(dir.path()).unwrap();
    (1..6).for_each(|number| store.write(&round(number)));
    let view = store.view();
    let mut number = 5;
    let seen = all(&*view, |count| {
        if count.is_multiple_of(16) {
            number += 1;
            store.write(&round(number));
        }
    });
    assert!(number > 20, "{number}");
    assert!(seen == of_round(5));
    // The same view can be scanned again.
    assert!(all(&*view, |_| {}) == of_round(5));
    drop((store, view));
    assert!(all(&*FjallStore::open(dir.path()).unwrap().view(), |_| {}) == of_round(number));
}

#[test]
fn newest_batch_wins_across_reopens() {
    let dir = tempfile::tempdir().unwrap();
    let mut model = BTreeMap::new();
    for round in 0u32..30 {
        let store = FjallStore::open(dir.path()).unwrap();
        let rows: BTreeMap<Vec<u8>, Option<Bytes>> = (0..20u32)
            .map(|i| (i * 7 + round * 5) % 50)
            .map(|key| {
                (
                    vec![b'k', key as u8],
                    (!(key + round).is_multiple_of(3)).then(|| Bytes::from(vec![round as u8; 9])),
                )
            })
            .collect();
        store.write(&Batch { applied_index: round.into(), rows: rows.clone() });
        model.extend(rows);
        for (key, value) in &model {
            assert_eq!(store.get(key), *value, "round {round}, {key:?}");
        }
        let live: Vec<_> =
            model.iter().filter(|(_, value)| value.is_some()).map(|(key, _)| key.clone()).collect();
        assert_eq!(super::tests::rows(&store, b"k"), live, "round {round}");
    }
}

#[test]
fn scan_range_holds_exactly_the_keys_of_the_prefix() {
    use std::ops::RangeBounds as _;

    let bytes = [0, 1, 0xfe, 0xff];
    let mut keys = vec![Vec::new()];
    keys.extend(bytes.map(|a| vec![a]));
    keys.extend(bytes.iter().flat_map(|&a| bytes.map(|b| vec![a, b])));
    for (prefix, from) in keys.iter().flat_map(|prefix| keys.iter().map(move |from| (prefix, from))) {
        let range = super::prefix_range(prefix, from);
        for key in &keys {
            let is_inside = range.as_ref().is_some_and(|range| range.contains(key));
            assert_eq!(is_inside, key.starts_with(prefix) && key >= from, "{prefix:?} {from:?} {key:?}");
        }
    }
}
