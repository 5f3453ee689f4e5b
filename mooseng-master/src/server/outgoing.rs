//! Queues outgoing snapshots, one at a time per master, because the receiver accepts one at a time. A joining master
//! needs one for each group of the process.

use std::collections::{BTreeMap, VecDeque};

use mooseng_types::{CellId, MasterId};

use crate::raft::Message;

/// A snapshot of a cell that a master needs.
pub(super) type Wanted = (CellId, Message);

/// The requested snapshots. A group requests at most one per master, so the number of groups bounds the queues.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    /// The snapshots queued behind the one in flight, by recipient. A recipient has an entry, even an empty one,
    /// exactly while a snapshot to it is in flight.
    waiting: BTreeMap<MasterId, VecDeque<Wanted>>,
}

impl Outgoing {
    /// Queues a snapshot. Returns it if it is to be sent now; call [`Outgoing::next`] when that is finished.
    pub(super) fn want(&mut self, to: MasterId, cell: CellId, message: Message) -> Option<Wanted> {
        let Some(waiting) = self.waiting.get_mut(&to) else {
            self.waiting.insert(to, VecDeque::new());
            return Some((cell, message));
        };
        // This supersedes the group's earlier request, which may be from an earlier term.
        waiting.retain(|(other, _)| *other != cell);
        waiting.push_back((cell, message));
        None
    }

    /// Finishes the snapshot in flight to this master, successful or not. Returns the next one to send.
    pub(super) fn next(&mut self, to: MasterId) -> Option<Wanted> {
        let next = self.waiting.get_mut(&to)?.pop_front();
        if next.is_none() {
            self.waiting.remove(&to);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TO: MasterId = MasterId::new(2, 7);
    const OTHER: MasterId = MasterId::new(3, 7);

    fn wanted(cell: u16, term: u64) -> Wanted {
        (CellId::from_raw(cell), Message { term, ..Message::default() })
    }

    fn want(outgoing: &mut Outgoing, to: MasterId, (cell, message): Wanted) -> Option<Wanted> {
        outgoing.want(to, cell, message)
    }

    #[test]
    fn snapshots_are_sent_one_at_a_time_per_master() {
        let mut outgoing = Outgoing::default();
        assert_eq!(want(&mut outgoing, TO, wanted(0, 1)), Some(wanted(0, 1)));
        assert_eq!(want(&mut outgoing, TO, wanted(1, 1)), None);
        assert_eq!(want(&mut outgoing, TO, wanted(2, 1)), None);
        assert_eq!(
            want(&mut outgoing, OTHER, wanted(1, 1)),
            Some(wanted(1, 1)),
            "another master has its own queue"
        );
        assert_eq!(outgoing.next(TO), Some(wanted(1, 1)));
        assert_eq!(outgoing.next(TO), Some(wanted(2, 1)));
        assert_eq!(outgoing.next(TO), None);
        assert_eq!(outgoing.next(OTHER), None);
        assert_eq!(want(&mut outgoing, TO, wanted(1, 1)), Some(wanted(1, 1)), "nothing is in flight");
    }

    #[test]
    fn new_snapshot_request_supersedes_old() {
        let mut outgoing = Outgoing::default();
        want(&mut outgoing, TO, wanted(0, 1));
        want(&mut outgoing, TO, wanted(1, 1));
        want(&mut outgoing, TO, wanted(2, 1));
        assert_eq!(want(&mut outgoing, TO, wanted(1, 5)), None);
        assert_eq!([outgoing.next(TO), outgoing.next(TO)], [Some(wanted(2, 1)), Some(wanted(1, 5))]);
        assert_eq!(outgoing.next(TO), None);
    }
}
