//! Property test: after any history, a clone and a restored directory equal their snapshot, also at the mirror.

use proptest::collection::vec;
use proptest::prelude::*;

use super::super::histories::apply;
use super::super::trees::pick;
use super::*;

type Change = (u8, [u8; 4]);

fn changes(most: usize) -> impl Strategy<Value = Vec<Change>> {
    vec((0u8..23, any::<[u8; 4]>()), 0..most)
}

fn change(world: &mut World, changes: &[Change]) {
    changes.iter().for_each(|change| apply(world, *change));
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, max_shrink_time: 20_000, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn results_equal_their_snapshot(before in changes(120), rounds in vec(changes(80), 1..3), which in any::<u8>()) {
        let mut pair = pair();
        change(&mut pair.primary, &before);
        let all = walk(&pair.primary, ROOT).into_iter().map(|it| it.0);
        let directories = all.filter(|it| pair.primary.state.namespace().attributes(*it).unwrap().kind == DIR);
        let top = pick(directories, which % 2 * which / 2).unwrap();
        let (expected, (_, source)) = (describe(&pair.primary, top), snapshot(&mut pair.primary, top));
        for (number, round) in rounds.iter().enumerate() {
            let world = &mut pair.primary;
            change(world, round);
            let job = restore(world, top, source);
            prop_assert_eq!((job.outcome(), job.problem), (Some(Outcome::Done), None));
            prop_assert_eq!(&describe(world, top), &expected);

            let name = format!("copy{number}");
            run(world, 0, ROOT, cloning(source, &name));
            prop_assert_eq!(&describe(world, find(world, &name).unwrap()), &expected);
            ship(&mut pair);
            pair.assert_equal();
        }
        let world = &mut pair.primary;
        let removal = run(world, 0, ROOT, Task::Remove { name: World::name("copy0"), scope: Scope::All });
        prop_assert_eq!(removal.outcome(), Some(Outcome::Done));
        prop_assert!(world.rows().0.keys().all(|key| !key.starts_with(b"Vk")));
    }
}
