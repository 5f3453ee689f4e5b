//! Lists of entries that do not fit a record: each is a number and a short text.
//!
//! A page holds its topic, the index of its first unused word, and then the number, length and bytes of each entry.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::table::{Slot, Table, load, store};

const HEADER_WORDS: usize = 2;

/// What a list is about.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Topic {
    /// What the kernel may cache: a directory and a name in it, `.` for its listing, or an object and no name.
    KernelCache = 1,
    /// The masters' addresses.
    Masters = 2,
}

impl Topic {
    pub(super) fn owns(self, page: &[AtomicU64]) -> bool {
        load(&page[0]) == self as u64
    }
}

/// A list that only grows.
#[derive(Debug)]
pub(crate) struct Log {
    table: Option<Arc<Table>>,
    topic: Topic,
    pages: Vec<Slot>,
    count: usize,
}

impl Log {
    pub(super) fn new(table: Option<Arc<Table>>, topic: Topic) -> Self {
        Self { table, topic, pages: Vec::new(), count: 0 }
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Adds an entry, whose text is a file name or an address.
    pub(crate) fn push(&mut self, number: u64, text: &[u8]) {
        let Some(table) = self.table.as_ref().filter(|table| !table.has_overflowed()) else { return };
        // An entry takes one word for its number, one for its length, and then its text.
        let needed = 2 + text.len().div_ceil(8);
        // Returns the index of the page's first unused word, if the entry fits there.
        let place = |page: &Slot| {
            let at = load(page.words().get(1)?) as usize;
            (at + needed <= page.words().len()).then_some(at)
        };
        if self.pages.last().and_then(place).is_none() {
            self.pages.push(table.insert(&[self.topic as u64, HEADER_WORDS as u64]));
        }
        // If the table is full, the new slot has no words, and the entry is lost.
        let Some((page, at)) = self.pages.last().and_then(|page| Some((page.words(), place(page)?))) else {
            return;
        };
        let pack = |bytes: &[u8]| bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
        let values = [number, text.len() as u64].into_iter().chain(text.chunks(8).map(pack));
        for (word, value) in page[at..].iter().zip(values) {
            store(word, value);
        }
        // The entry counts only once the header covers it, so a crash leaves no partial one.
        store(&page[1], (at + needed) as u64);
        self.count += 1;
    }
}

/// Returns the distinct entries of all lists of a topic, in ascending order.
pub(super) fn read(table: &Table, topic: Topic) -> Vec<(u64, Vec<u8>)> {
    let mut entries = Vec::new();
    for page in table.used().filter(|page| topic.owns(page)) {
        let mut words = page.iter().take(load(&page[1]) as usize).skip(HEADER_WORDS).map(load);
        while let Some(number) = words.next()
            && let Some(length) = words.next()
        {
            entries.push((number, words.by_ref().flat_map(u64::to_le_bytes).take(length as usize).collect()));
        }
    }
    entries.sort_unstable();
    entries.dedup();
    entries
}
