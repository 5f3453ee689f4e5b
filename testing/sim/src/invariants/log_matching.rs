//! *If two logs hold an entry with the same index and term, they are identical up to it* (Ongaro, figure 3.2, Log
//! Matching). This is checked as entries reach the disks: index and term determine an entry's content and the previous
//! entry's term, and by induction all earlier entries.

use std::collections::BTreeMap;

use mooseng_types::{ChunkId, ChunkVersion, ServerId, TimeNs};

use crate::counts::CountedEvent;

/// An entry appended to a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Appended {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The previous entry's term; `None` if it is purged.
    pub(crate) before: Option<u64>,
    pub(crate) checksum: u32,
    /// The stamp of a command, from the format version on that orders stamps.
    pub(crate) stamp: Option<TimeNs>,
    /// Whether the command may set the log's clock back.
    pub(crate) adjusts_clock: bool,
    /// The copy that the entry adds to a row.
    pub(crate) counts: Option<(ServerId, ChunkId, ChunkVersion)>,
    /// The chunk whose layout the entry changes, and the version.
    pub(crate) reshapes: Option<(ChunkId, ChunkVersion)>,
    /// The event to count for it.
    pub(crate) counted_event: Option<CountedEvent>,
}

/// Everything that was ever appended anywhere, by index and term.
#[derive(Debug, Default)]
pub(crate) struct LogMatching(BTreeMap<(u64, u64), Appended>);

impl LogMatching {
    /// `master` appends an entry.
    pub(crate) fn observe(&mut self, master: u64, entry: Appended) -> Option<String> {
        let Appended { index, term, before, checksum, .. } = entry;
        let known = self.0.entry((index, term)).or_insert(entry);
        let other_before = known.before.zip(before).is_some_and(|(known, before)| known != before);
        known.before = known.before.or(before);
        (other_before || known.checksum != checksum).then(|| {
            format!("log_matching: master {master} appends a conflicting entry {index} of term {term}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_and_term_determine_content_and_predecessor() {
        let mut matching = LogMatching::default();
        let entry = Appended { index: 7, term: 3, checksum: 1, ..Appended::default() };
        assert!(matching.observe(1, entry).is_none());
        assert!(matching.observe(2, Appended { before: Some(2), ..entry }).is_none());
        assert!(matching.observe(3, Appended { term: 4, checksum: 2, ..entry }).is_none());
        assert!(
            matching.observe(1, Appended { before: Some(1), ..entry }).is_some(),
            "different previous term"
        );
        assert!(matching.observe(1, Appended { checksum: 2, ..entry }).is_some(), "different content");
    }
}
