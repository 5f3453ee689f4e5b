//! Tests quarantine and restore against a model.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Write(u64, u32),
    Quarantine(u64, u32),
    Restore(u64, u32),
    Reopen,
    Cut,
}

fn step() -> impl Strategy<Value = Step> {
    let (chunk, at) = (0u64..2, 1u32..5);
    prop_oneof![
        3 => (chunk.clone(), at.clone()).prop_map(|(chunk, at)| Step::Write(chunk, at)),
        3 => (chunk.clone(), at.clone()).prop_map(|(chunk, at)| Step::Quarantine(chunk, at)),
        3 => (chunk, at).prop_map(|(chunk, at)| Step::Restore(chunk, at)),
        1 => Just(Step::Reopen),
        1 => Just(Step::Cut),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn quarantine_and_restore_match_model(
        steps in prop::collection::vec(step(), 1..40),
    ) {
        let (power, disk, mut store, mut events) = memory(u64::MAX);
        // Versions in use and in quarantine, by chunk; the content encodes the version.
        let mut used: BTreeMap<u64, u32> = BTreeMap::new();
        let mut quarantined: BTreeMap<(u64, u32), u32> = BTreeMap::new();
        for step in steps {
            match step {
                Step::Write(chunk, at) => {
                    if used.get(&chunk).is_some_and(|have| *have >= at) {
                        continue;
                    }
                    let place = store.find_or_place(id(chunk)).unwrap();
                    let lease = token(id(chunk), 0, at, true);
                    place.truncate(Duration::ZERO, &lease, 0).unwrap();
                    put(&place, &lease, 0, &[at as u8; 10]).unwrap();
                    place.clean_if_idle(Duration::from_secs(900), Duration::ZERO).unwrap();
                    used.insert(chunk, at);
                }
                Step::Quarantine(chunk, at) => {
                    quarantine(&store, &events, id(chunk), at);
                    if let Some(have) = used.get(&chunk).copied().filter(|have| *have <= at) {
                        used.remove(&chunk);
                        *quarantined.entry((chunk, have)).or_default() += 1;
                    }
                }
                Step::Restore(chunk, at) => {
                    let there = quarantined.get(&(chunk, at)).is_some_and(|count| *count > 0);
                    let restorable = there && used.get(&chunk).is_none_or(|have| *have < at);
                    prop_assert_eq!(store.restore(id(chunk), version(at)).is_ok(), restorable);
                    if restorable {
                        *quarantined.entry((chunk, at)).or_default() -= 1;
                        if let Some(older) = used.insert(chunk, at) {
                            *quarantined.entry((chunk, older)).or_default() += 1;
                        }
                    }
                }
                Step::Reopen | Step::Cut => {
                    drop(store);
                    if matches!(step, Step::Cut) {
                        power.power_cut(|| false);
                    }
                    (store, events) = open(&disk, Path::new(ROOT));
                }
            }
            let there: BTreeMap<_, _> =
                store.list().iter().map(|copy| (copy.replica.chunk().raw(), copy.version.raw())).collect();
            prop_assert_eq!(&there, &used);
            for (chunk, at) in &used {
                prop_assert_eq!(get(&store.find(id(*chunk)).unwrap(), 0, 99).unwrap(), vec![*at as u8; 10]);
            }
            let count = quarantined.values().sum::<u32>();
            prop_assert_eq!(store.disks()[0].quarantine().totals().1, u64::from(count));
            prop_assert_eq!(store.disks()[0].copies(), used.len() as u64);
        }
    }
}
