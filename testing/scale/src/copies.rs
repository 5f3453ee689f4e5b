//! The copies of a synthetic chunkserver, as a bitmap. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The version of a packed chunk that has not been rewritten.
const USUAL_VERSION: u32 = 1;

/// A set of chunk ids with their versions. Reserved ids are consecutive, so most take a few bits.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Copies {
    /// One bit per id, keyed by the id divided by 64.
    words: BTreeMap<u64, u64>,
    unusual_versions: BTreeMap<u64, u32>,
    count: u64,
}

impl Copies {
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn version(&self, chunk: u64) -> Option<u32> {
        let word = self.words.get(&(chunk / 64))?;
        (word >> (chunk % 64) & 1 == 1).then(|| self.version_of_present(chunk))
    }

    fn version_of_present(&self, chunk: u64) -> u32 {
        self.unusual_versions.get(&chunk).copied().unwrap_or(USUAL_VERSION)
    }

    /// Sets the version of a copy. `None` removes the copy.
    pub(crate) fn set(&mut self, chunk: u64, version: Option<u32>) {
        let (word, bit) = (self.words.entry(chunk / 64).or_default(), 1 << (chunk % 64));
        self.count = self.count - u64::from(*word & bit != 0) + u64::from(version.is_some());
        *word = if version.is_some() { *word | bit } else { *word & !bit };
        if *word == 0 {
            self.words.remove(&(chunk / 64));
        }
        match version.filter(|version| *version != USUAL_VERSION) {
            Some(version) => self.unusual_versions.insert(chunk, version),
            None => self.unusual_versions.remove(&chunk),
        };
    }

    /// Returns the ids from `first` on, in ascending order, with their versions.
    pub(crate) fn starting_at(&self, first: u64) -> impl Iterator<Item = (u64, u32)> {
        self.words
            .range(first / 64..)
            .flat_map(|(at, word)| {
                (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| at * 64 + bit)
            })
            .filter(move |chunk| *chunk >= first)
            .map(|chunk| (chunk, self.version_of_present(chunk)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bitmap_agrees_with_a_map() {
        let (mut copies, mut model) = (Copies::default(), BTreeMap::new());
        for step in 0..3000_u64 {
            let (chunk, version) = (step * step % 331, Some((step % 4) as u32).filter(|it| *it > 0));
            copies.set(chunk, version);
            match version {
                Some(version) => model.insert(chunk, version),
                None => model.remove(&chunk),
            };
            let first = step % 340;
            assert!(copies.starting_at(first).eq(model.range(first..).map(|(id, version)| (*id, *version))));
            assert_eq!(copies.version(first), model.get(&first).copied());
            assert_eq!(copies.count(), model.len() as u64);
        }
    }
}
