//! A compact set of ids. Ids are issued in sequence, so most of them share a word with their neighbours.

use std::collections::BTreeMap;

/// A set of ids that takes about half a byte for each id of a dense range, and at most 40 bytes for an isolated one.
#[derive(Debug, Default)]
pub(super) struct IdSet {
    /// A bit for each id, by the id divided by 64.
    words: BTreeMap<u64, u64>,
}

fn bit(id: u64) -> u64 {
    1 << (id % 64)
}

impl IdSet {
    /// Returns whether the id is new.
    pub(super) fn insert(&mut self, id: u64) -> bool {
        let word = self.words.entry(id / 64).or_default();
        let is_new = *word & bit(id) == 0;
        *word |= bit(id);
        is_new
    }

    /// Returns whether the id was in the set.
    pub(super) fn remove(&mut self, id: u64) -> bool {
        let Some(word) = self.words.get_mut(&(id / 64)) else { return false };
        let was_present = *word & bit(id) != 0;
        *word &= !bit(id);
        was_present
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.words.get(&(id / 64)).is_some_and(|word| word & bit(id) != 0)
    }

    pub(super) fn count(&self) -> u64 {
        self.words.values().map(|word| u64::from(word.count_ones())).sum()
    }

    /// Returns the ids in ascending order.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = u64> {
        let ids = |(at, word): (&u64, &u64)| {
            let first = at * 64;
            let word = *word;
            (first..=first + 63).filter(move |id| word & bit(*id) != 0)
        };
        self.words.iter().flat_map(ids)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(100) })]

        #[test]
        fn set_matches_model(steps in vec((any::<bool>(), -100_i64..100), 0..200)) {
            let mut set = IdSet::default();
            let mut model = BTreeSet::new();
            for (inserts, id) in steps.into_iter().map(|(inserts, id)| (inserts, id.cast_unsigned())) {
                prop_assert_eq!(set.contains(id), model.contains(&id));
                if inserts {
                    prop_assert_eq!(set.insert(id), model.insert(id));
                } else {
                    prop_assert_eq!(set.remove(id), model.remove(&id));
                }
            }
            prop_assert_eq!(set.count(), model.len() as u64);
            prop_assert!(set.iter().eq(model));
        }
    }
}
