//! An ordered set that costs little more memory than its items: sorted vectors under a B-tree.
//!
//! A `BTreeMap` that is filled in ascending order, as chunk ids arrive, leaves its nodes half empty. A `HashMap` has no
//! order, and needs three times its size while it grows.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

/// The most items in a leaf.
const LEAF_MAX: usize = 256;
/// A leaf grows by this many items, and shrinks when twice as many places are unused.
const GROWTH: usize = 16;
/// Entries that a walk takes from a locked set at once, so that requests do not wait for the walk.
pub(super) const WALK_STEP: usize = 4096;

/// An item that contains its key.
pub(super) trait Keyed: Copy {
    type Key: Copy + Ord + std::fmt::Debug;

    fn key(&self) -> Self::Key;
}

/// Items with distinct keys.
#[derive(Debug)]
pub(super) struct SortedSet<T: Keyed> {
    /// No leaf is empty. Its key is at most that of its first item, and above those of all earlier leaves' items.
    leaves: BTreeMap<T::Key, Vec<T>>,
    len: usize,
}

impl<T: Keyed> Default for SortedSet<T> {
    fn default() -> Self {
        Self { leaves: BTreeMap::new(), len: 0 }
    }
}

impl<T: Keyed> SortedSet<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, key: T::Key) -> Option<T> {
        let (_, leaf) = self.leaves.range(..=key).next_back()?;
        leaf.binary_search_by_key(&key, T::key).ok().map(|at| leaf[at])
    }

    /// Adds an item, or replaces the one with its key.
    pub(super) fn insert(&mut self, item: T) {
        let key = item.key();
        let Some((_, leaf)) = self.leaves.range_mut(..=key).next_back() else {
            // The key is below those of all leaves. The first leaf takes the item and is filed again under its key. If
            // that leaf is full or there is none, a new one begins.
            let first = self.leaves.first_entry().filter(|first| first.get().len() < LEAF_MAX);
            let mut leaf = first.map(|first| first.remove()).unwrap_or_default();
            insert_at(&mut leaf, 0, item);
            self.leaves.insert(key, leaf);
            self.len += 1;
            return;
        };
        match leaf.binary_search_by_key(&key, T::key) {
            Ok(at) => leaf[at] = item,
            Err(at) => {
                insert_at(leaf, at, item);
                self.len += 1;
                if leaf.len() > LEAF_MAX {
                    let upper = leaf.split_off(LEAF_MAX / 2);
                    leaf.shrink_to_fit();
                    self.leaves.insert(upper[0].key(), upper);
                }
            }
        }
    }

    pub(super) fn remove(&mut self, key: T::Key) -> Option<T> {
        let (&first, leaf) = self.leaves.range_mut(..=key).next_back()?;
        let item = leaf.remove(leaf.binary_search_by_key(&key, T::key).ok()?);
        self.len -= 1;
        if leaf.is_empty() {
            self.leaves.remove(&first);
        } else if leaf.capacity() >= leaf.len() + 2 * GROWTH {
            leaf.shrink_to_fit();
        }
        Some(item)
    }

    /// Iterates in order over the items after `after`, or over all.
    pub(super) fn after(&self, after: Option<T::Key>) -> impl Iterator<Item = T> {
        self.slices_after(after).flatten().copied()
    }

    /// Counts the items after `after`, in time proportional to the number of their leaves.
    pub(super) fn count_after(&self, after: Option<T::Key>) -> usize {
        self.slices_after(after).map(<[T]>::len).sum()
    }

    /// Returns the last item before `before`, or the last of all.
    pub(super) fn last_before(&self, before: Option<T::Key>) -> Option<T> {
        let leaves = self.leaves.range((Unbounded, before.map_or(Unbounded, Excluded))).rev();
        let mut items = leaves.flat_map(|(_, leaf)| leaf.iter().rev());
        items.find(|item| before.is_none_or(|before| item.key() < before)).copied()
    }

    /// Returns the rest of the leaf in which `after` falls, and then all later leaves.
    fn slices_after(&self, after: Option<T::Key>) -> impl Iterator<Item = &[T]> {
        let partial = after.and_then(|after| {
            let (_, leaf) = self.leaves.range(..=after).next_back()?;
            Some(&leaf[leaf.partition_point(|item| item.key() <= after)..])
        });
        let whole = self.leaves.range((after.map_or(Unbounded, Excluded), Unbounded));
        partial.into_iter().chain(whole.map(|(_, leaf)| &leaf[..]))
    }

    /// The bytes allocated for items.
    #[cfg(test)]
    pub(super) fn allocated(&self) -> usize {
        self.leaves.values().map(|leaf| leaf.capacity() * size_of::<T>()).sum()
    }
}

/// Iterates over the pages that `page` returns for the key of the last item so far, until one is empty.
pub(super) fn paged<K, T>(
    mut page: impl FnMut(Option<K>) -> Vec<T>,
    key: impl Fn(&T) -> K,
) -> impl Iterator<Item = T> {
    let mut after = None;
    let pages = std::iter::from_fn(move || {
        let items = page(after.take());
        after = Some(key(items.last()?));
        Some(items)
    });
    pages.fuse().flatten()
}

fn insert_at<T>(leaf: &mut Vec<T>, at: usize, item: T) {
    if leaf.len() == leaf.capacity() {
        leaf.reserve_exact(GROWTH);
    }
    leaf.insert(at, item);
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Keyed for (u64, u64) {
        type Key = u64;

        fn key(&self) -> u64 {
            self.0
        }
    }

    fn random(step: u64) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&step.to_le_bytes())
    }

    #[test]
    fn set_matches_a_btree_while_it_grows_and_empties() {
        let mut set = SortedSet::default();
        let mut model = BTreeMap::new();
        for step in 0..40_000 {
            let key = random(step) % 2000;
            if step < 10_000 || step % 10_000 < 100 {
                set.insert((key, step));
                model.insert(key, step);
            } else {
                assert_eq!(set.remove(key), model.remove_entry(&key));
            }
            let probe = random(!step) % 2001;
            let pair = |(key, value): (&u64, &u64)| (*key, *value);
            assert_eq!((set.get(probe), set.len()), (model.get_key_value(&probe).map(pair), model.len()));
            assert_eq!(set.last_before(Some(probe)), model.range(..probe).next_back().map(pair));
            if step % 100 == 0 {
                assert!(set.after(Some(probe)).eq(model.range(probe + 1..).map(pair)));
                assert_eq!(set.count_after(Some(probe)), model.range(probe + 1..).count());
                assert_eq!(set.last_before(None), model.last_key_value().map(pair));
            }
        }
    }

    #[test]
    fn any_order_of_insertion_wastes_little() {
        for order in [|step| step, |step: u64| !step, random] {
            let mut set = SortedSet::default();
            for step in 0..20_000 {
                set.insert((order(step), 0));
            }
            assert!(set.allocated() < 20_000 * 18, "{}", set.allocated());
        }
    }
}
