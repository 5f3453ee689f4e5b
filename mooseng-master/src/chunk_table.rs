//! Ordered tables with an entry for each of many chunks. An entry takes two bytes more than its value, whereas a
//! `BTreeMap` would add the whole id and leave its nodes half empty.
//!
//! The entries are stored in sorted *pages*. All ids in a page share their upper 48 bits, which the page's key holds,
//! so an entry stores only the low 16.

use std::collections::BTreeMap;

use mooseng_types::ChunkId;

/// The size at which a page is split. An insertion moves half a page on average.
const PAGE_BYTES: usize = 3072;
/// The ids in one page differ only in these bits.
const LOW_BITS: u64 = u16::MAX as u64;

/// The values of neighbouring chunks in order, each with the low bits of its id.
type Page<T> = Vec<(u16, T)>;

/// Maps each chunk to a short list of values.
#[derive(Debug)]
pub(crate) struct ChunkTable<T> {
    /// Each page is keyed by the lowest id that it may hold. None is empty.
    pages: BTreeMap<u64, Page<T>>,
    /// The values being changed, kept to save an allocation.
    scratch: Vec<T>,
    len: usize,
}

impl<T> Default for ChunkTable<T> {
    fn default() -> Self {
        Self { pages: BTreeMap::new(), scratch: Vec::new(), len: 0 }
    }
}

/// Returns the lowest id that may share a page with `chunk`, and the low bits of `chunk`.
fn split(chunk: ChunkId) -> (u64, u16) {
    (chunk.raw() & !LOW_BITS, (chunk.raw() & LOW_BITS) as u16)
}

/// Returns the positions of one chunk's values in a page.
fn positions<T>(page: &[(u16, T)], low: u16) -> std::ops::Range<usize> {
    let start = page.partition_point(|(other, _)| *other < low);
    start..start + page[start..].iter().take_while(|(other, _)| *other == low).count()
}

impl<T: Copy> ChunkTable<T> {
    /// Returns the page that may hold the values of `chunk`, with its key.
    fn page(&self, chunk: ChunkId) -> Option<(&u64, &Page<T>)> {
        let (base, _) = split(chunk);
        self.pages.range(..=chunk.raw()).next_back().filter(|(first, _)| **first >= base)
    }

    /// Returns a chunk's values.
    pub(crate) fn get(&self, chunk: ChunkId) -> impl Iterator<Item = T> {
        let page = self.page(chunk).map_or(&[][..], |(_, page)| page);
        let (_, low) = split(chunk);
        page[positions(page, low)].iter().map(|(_, value)| *value)
    }

    /// Lets `change` edit a chunk's values.
    pub(crate) fn update<R>(&mut self, chunk: ChunkId, change: impl FnOnce(&mut Vec<T>) -> R) -> R {
        let (base, low) = split(chunk);
        let values = &mut self.scratch;
        values.clear();
        let found = self.pages.range_mut(..=chunk.raw()).next_back().filter(|(first, _)| **first >= base);
        let Some((&first, page)) = found else {
            let result = change(values);
            self.len += values.len();
            if !values.is_empty() {
                self.pages.insert(base, values.iter().map(|value| (low, *value)).collect());
            }
            return result;
        };
        let old = positions(page, low);
        values.extend(page[old.clone()].iter().map(|(_, value)| *value));
        let result = change(values);
        self.len = self.len - old.len() + values.len();
        let added = values.len().saturating_sub(old.len());
        if page.len() + added > page.capacity() {
            // The page grows by an eighth, because doubling would leave much of it unused.
            page.reserve_exact(added + page.len() / 8);
        }
        page.splice(old, values.iter().map(|value| (low, *value)));
        if page.is_empty() {
            self.pages.remove(&first);
        } else if page.len() < page.capacity() / 2 {
            page.shrink_to_fit();
        } else if size_of_val(&page[..]) > PAGE_BYTES {
            // A chunk's values stay in one page, so the split comes before the first value of the middle chunk.
            let (middle, _) = page[page.len() / 2];
            let at = positions(page, middle).start;
            if at > 0 {
                let upper = page.split_off(at);
                page.shrink_to_fit();
                self.pages.insert(base | u64::from(middle), upper);
            }
        }
        result
    }

    /// Iterates over the values of `from` and of all later chunks, in order.
    pub(crate) fn iter_from(&self, from: ChunkId) -> impl Iterator<Item = (ChunkId, T)> {
        let first = self.page(from).map_or(from.raw(), |(first, _)| *first);
        let (_, from_low) = split(from);
        self.pages.range(first..).flat_map(move |(first, page)| {
            let start = if *first < from.raw() { positions(page, from_low).start } else { 0 };
            let id = move |low: u16| ChunkId::from_raw(first & !LOW_BITS | u64::from(low));
            page[start..].iter().map(move |(low, value)| (id(*low), *value))
        })
    }

    /// Returns the number of values.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns an iterator that frees one page per item.
    pub(crate) fn into_debris(self) -> impl Iterator<Item = ()> {
        self.pages.into_values().map(drop)
    }

    /// Returns the bytes in use, estimating those of the tree above the pages.
    #[cfg(test)]
    pub(crate) fn heap_bytes(&self) -> usize {
        let page = |page: &Page<T>| page.capacity() * size_of::<(u16, T)>() + 2 * size_of::<(u64, Page<T>)>();
        self.pages.values().map(page).sum()
    }
}

/// An ordered set of chunks.
#[derive(Debug, Default)]
pub(crate) struct ChunkSet(ChunkTable<()>);

impl ChunkSet {
    pub(crate) fn insert(&mut self, chunk: ChunkId) {
        self.0.update(chunk, |values| values.resize(1, ()));
    }

    pub(crate) fn remove(&mut self, chunk: ChunkId) {
        self.0.update(chunk, Vec::clear);
    }

    pub(crate) fn contains(&self, chunk: ChunkId) -> bool {
        self.0.get(chunk).next().is_some()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over `from`, if it is a member, and the later members.
    pub(crate) fn iter_from(&self, from: ChunkId) -> impl Iterator<Item = ChunkId> {
        self.0.iter_from(from).map(|(chunk, ())| chunk)
    }

    /// Iterates over the members after `after`, or over all of them.
    pub(crate) fn iter_after(&self, after: Option<ChunkId>) -> impl Iterator<Item = ChunkId> {
        let from = after.unwrap_or(ChunkId::from_raw(0));
        self.iter_from(from).skip_while(move |chunk| Some(*chunk) == after)
    }

    /// Returns an iterator that frees one page per item.
    pub(crate) fn into_debris(self) -> impl Iterator<Item = ()> {
        self.0.into_debris()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Large, so that pages split after a few values.
    type Value = [u64; 40];

    fn id() -> impl Strategy<Value = u64> {
        prop_oneof![0..40u64, 65_520..65_560u64, u64::MAX - 20..=u64::MAX]
    }

    proptest! {
        #[test]
        fn table_matches_a_map(changes in prop::collection::vec((id(), prop_oneof![4 => 0..3usize, 1 => 9..12usize]), 0..300), from in id()) {
            let mut table = ChunkTable::<Value>::default();
            let mut model = BTreeMap::new();
            for (step, (raw, count)) in (0..).zip(changes) {
                let new: Vec<Value> = (0..count as u64).map(|at| [step * 100 + at; 40]).collect();
                let old = table.update(ChunkId::from_raw(raw), |values| std::mem::replace(values, new.clone()));
                prop_assert_eq!(table.get(ChunkId::from_raw(raw)).collect::<Vec<_>>(), new.clone());
                prop_assert_eq!(old, model.insert(raw, new).unwrap_or_default());
            }
            let flat = |(raw, values): (&u64, &Vec<Value>)| values.iter().map(|value| (*raw, value[0])).collect::<Vec<_>>();
            let listed = table.iter_from(ChunkId::from_raw(from)).map(|(chunk, value)| (chunk.raw(), value[0]));
            prop_assert_eq!(listed.collect::<Vec<_>>(), model.range(from..).flat_map(flat).collect::<Vec<_>>());
            prop_assert_eq!(table.len(), model.values().map(Vec::len).sum::<usize>());
        }
    }

    #[test]
    fn set_takes_under_three_bytes_per_chunk_and_shrinks() {
        let mut set = ChunkSet::default();
        let all = || (0..100_000).map(|at| ChunkId::from_raw(at * 3));
        for chunk in all().chain(all()) {
            set.insert(chunk);
        }
        assert!(set.len() == 100_000 && set.0.heap_bytes() < 300_000, "{}", set.0.heap_bytes());
        assert_eq!(set.iter_after(Some(ChunkId::from_raw(3))).next(), Some(ChunkId::from_raw(6)));
        for chunk in all().filter(|chunk| chunk.raw() % 300 != 0) {
            set.remove(chunk);
        }
        assert!(set.len() == 1000 && set.0.heap_bytes() < 20_000, "{}", set.0.heap_bytes());
    }
}
