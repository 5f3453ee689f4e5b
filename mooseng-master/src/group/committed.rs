//! The committed entries that wait to be applied, so that a long run of them is spread over several turns.

use std::collections::VecDeque;

use crate::raft::LogEntry;

/// The bytes above which a follower accepts no further entries. It bounds memory, and what a new leader has to apply.
const BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Default)]
pub(super) struct Committed {
    entries: VecDeque<LogEntry>,
    bytes: usize,
}

fn bytes_of(entry: &LogEntry) -> usize {
    size_of::<LogEntry>() + entry.data.len()
}

impl Committed {
    pub(super) fn extend(&mut self, entries: Vec<LogEntry>) {
        self.bytes += entries.iter().map(bytes_of).sum::<usize>();
        self.entries.extend(entries);
    }

    pub(super) fn pop(&mut self) -> Option<LogEntry> {
        let entry = self.entries.pop_front()?;
        self.bytes -= bytes_of(&entry);
        Some(entry)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::super::PeerMessages;
    use super::super::testing::{NOW, advance, config, group, snapshot};
    use super::*;
    use crate::group::{Effect, Group};
    use crate::raft::{Message, Recovered};

    /// Sends a follower empty entries, all committed, and makes them durable without applying any.
    fn append(group: &mut Group, count: u64) {
        let last = group.node().last_index();
        let entries =
            (1..=count).map(|n| LogEntry { term: 1, index: last + n, ..LogEntry::default() }).collect();
        let index = last;
        let commit = last + count;
        let message = Message {
            kind: 3,
            to: 1,
            from: 2,
            term: 1,
            log_term: 1,
            index,
            entries,
            commit,
            ..Message::default()
        };
        group.receive(NOW.mono, PeerMessages { messages: vec![message], ..PeerMessages::of(group.cell()) });
        while group.advance_while(NOW, &|| false) {
            persist(group);
        }
    }

    fn persist(group: &mut Group) {
        for effect in group.take_effects() {
            if let Effect::Persist(batch) = effect {
                group.persisted(batch.number);
            }
        }
    }

    fn install(group: &mut Group, index: u64) {
        let (message, store) = snapshot(index, 1);
        group.snapshot_received(NOW.mono, message, store);
        advance(group, NOW);
        persist(group);
    }

    #[test]
    fn entries_are_applied_while_there_is_time() {
        let mut group = group(config(1), Recovered::default());
        install(&mut group, 10);
        append(&mut group, 100);
        let left = Cell::new(30_u32);
        while group.advance_while(NOW, &|| left.replace(left.get().saturating_sub(1)) > 0) {}
        assert_eq!((group.state().applied_index(), group.has_unapplied()), (40, true));
        // A snapshot supersedes the rest.
        install(&mut group, 500);
        assert_eq!((group.state().applied_index(), group.has_unapplied()), (500, false));
    }

    #[test]
    fn follower_accepts_no_entries_while_many_wait() {
        let mut group = group(config(1), Recovered::default());
        install(&mut group, 10);
        let many = (BYTES_MAX / size_of::<LogEntry>()) as u64 + 1;
        append(&mut group, many);
        append(&mut group, 1);
        assert_eq!(group.node().last_index(), 10 + many);
        advance(&mut group, NOW);
        append(&mut group, 1);
        assert_eq!(group.node().last_index(), 11 + many);
    }
}
