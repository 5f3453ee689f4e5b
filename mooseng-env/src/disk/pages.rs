//! Sparse in-memory file content. Unwritten pages use no memory, and clones share pages copy-on-write.

use std::collections::BTreeMap;
use std::sync::Arc;

const PAGE: usize = 4096;
/// A zero page for comparisons, which are much faster than checking each byte.
static ZEROS: [u8; PAGE] = [0; PAGE];

/// A file's bytes.
#[derive(Debug, Clone, Default)]
pub(super) struct Pages {
    length: usize,
    /// Pages by number. They hold no data beyond the length.
    pages: BTreeMap<usize, Arc<[u8; PAGE]>>,
}

/// Splits a range at page boundaries. Yields each page number with the start and end offsets in that page.
fn segments(from: usize, to: usize) -> impl Iterator<Item = (usize, usize, usize)> {
    let pages = if from < to { from / PAGE..(to - 1) / PAGE + 1 } else { 0..0 };
    pages.map(move |page| {
        let start = page * PAGE;
        (page, from.max(start) - start, to.min(start + PAGE) - start)
    })
}

impl Pages {
    pub(super) fn len(&self) -> usize {
        self.length
    }

    /// Copies the available bytes from offset `from` and returns their count.
    pub(super) fn read(&self, from: usize, into: &mut [u8]) -> usize {
        let count = self.length.saturating_sub(from).min(into.len());
        let mut left = &mut into[..count];
        for (page, start, end) in segments(from, from + count) {
            let (segment, rest) = std::mem::take(&mut left).split_at_mut(end - start);
            match self.pages.get(&page) {
                Some(bytes) => segment.copy_from_slice(&bytes[start..end]),
                None => segment.fill(0),
            }
            left = rest;
        }
        count
    }

    /// Returns the non-zero pages in the first `length` bytes: the offset of each, and its bytes without trailing
    /// zeros.
    pub(super) fn without_zeros(&self, length: usize) -> Vec<(usize, Vec<u8>)> {
        let held = self.pages.iter().filter_map(|(page, bytes)| {
            let start = page * PAGE;
            let bytes = &bytes[..length.saturating_sub(start).min(PAGE)];
            if bytes == &ZEROS[..bytes.len()] {
                return None;
            }
            let last = bytes.iter().rposition(|byte| *byte != 0)?;
            Some((start, bytes[..=last].to_vec()))
        });
        held.collect()
    }

    /// Writes `bytes`, extending the file if needed.
    pub(super) fn write(&mut self, from: usize, bytes: &[u8]) {
        let mut left = bytes;
        for (page, start, end) in segments(from, from + bytes.len()) {
            let (segment, rest) = left.split_at(end - start);
            left = rest;
            if segment == &ZEROS[..segment.len()] && !self.pages.contains_key(&page) {
                continue;
            }
            let page = self.pages.entry(page).or_insert_with(|| Arc::new([0; PAGE]));
            Arc::make_mut(page)[start..end].copy_from_slice(segment);
        }
        self.length = self.length.max(from + bytes.len());
    }

    /// Truncates the file or extends it with zeros.
    pub(super) fn resize(&mut self, length: usize) {
        if length < self.length {
            drop(self.pages.split_off(&length.div_ceil(PAGE)));
            if let Some(last) = self.pages.get_mut(&(length / PAGE)) {
                Arc::make_mut(last)[length % PAGE..].fill(0);
            }
        }
        self.length = length;
    }

    /// Copies, in order, each sector of `size` bytes that differs in `newer` and for which `takes` returns true.
    pub(super) fn take_sectors(&mut self, newer: &Self, size: usize, mut takes: impl FnMut() -> bool) {
        let shared = self.length.min(newer.length);
        let mut numbers: Vec<usize> = self.pages.keys().chain(newer.pages.keys()).copied().collect();
        numbers.sort_unstable();
        numbers.dedup();
        let mut old = vec![0; size];
        let mut new = vec![0; size];
        for start in numbers.iter().flat_map(|page| (page * PAGE..(page + 1) * PAGE).step_by(size)) {
            let end = shared.min(start + size);
            if start >= end {
                return;
            }
            let count = end - start;
            self.read(start, &mut old[..count]);
            newer.read(start, &mut new[..count]);
            if old[..count] != new[..count] && takes() {
                self.write(start, &new[..count]);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pages_match_vec_model(
            steps in prop::collection::vec((0..3u8, 0..20_000usize, 1..6000usize), 1..30),
        ) {
            let mut pages = Pages::default();
            let mut model = Vec::new();
            for (number, (what, at, count)) in steps.into_iter().enumerate() {
                let byte = if what == 1 { 0 } else { number as u8 + 1 };
                if what == 0 {
                    pages.resize(at);
                    model.resize(at, 0);
                } else {
                    pages.write(at, &vec![byte; count]);
                    model.resize(model.len().max(at + count), 0);
                    model[at..at + count].fill(byte);
                }
                let mut seen = vec![9; model.len() + 10];
                prop_assert_eq!(pages.read(0, &mut seen), model.len());
                prop_assert!(seen[..model.len()] == model[..], "after {} steps", number + 1);
                let mut segment = vec![9; count];
                let read = pages.read(at, &mut segment);
                prop_assert_eq!(&segment[..read], model.get(at..).unwrap_or_default().get(..read).unwrap_or_default());
                let mut held = vec![0; at.min(model.len())];
                for (start, bytes) in pages.without_zeros(at) {
                    held[start..start + bytes.len()].copy_from_slice(&bytes);
                }
                prop_assert!(held[..] == model[..held.len()], "non-zero pages after {} steps", number + 1);
            }
        }
    }
}
