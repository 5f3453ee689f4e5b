//! The output of the consensus core, and the rule that a message waits for the data it depends on to be durable.

use raft::eraftpb::MessageType;

use super::{Node, Role};
use crate::raft::convert::{from_library, to_log};
use crate::raft::{HardState, LogEntry, Message};

/// Data that must be durable before [`Node::persisted`] is called with its number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Persist {
    /// Rises with every output that needs persisting.
    pub number: u64,
    /// If set, a snapshot has replaced the entire log, which restarts after this index and term.
    pub snapshot: Option<(u64, u64)>,
    /// The entries to append, replacing existing ones from the first one's index on.
    pub entries: Vec<LogEntry>,
    /// The new hard state.
    pub hard_state: HardState,
}

/// The work that the core requests. Order matters only within `persist` and `committed`.
#[derive(Debug, Default)]
pub struct Output {
    /// Data to write to the log before calling [`Node::persisted`].
    pub persist: Option<Persist>,
    /// Messages to send to peers immediately.
    pub messages: Vec<Message>,
    /// Snapshots for peers too far behind for the log. Send each with the state machine's rows as of its index, then
    /// call [`Node::snapshot_sent`].
    pub snapshots: Vec<Message>,
    /// The index of a snapshot to install before applying any committed entry.
    pub install: Option<u64>,
    /// Entries to apply in order before calling [`Node::applied`].
    pub committed: Vec<LogEntry>,
}

impl Node {
    /// Returns the pending work, or `None` if there is none.
    pub fn output(&mut self) -> Option<Output> {
        if !self.raw.has_ready() {
            return None;
        }
        let mut ready = self.raw.ready();
        let number = ready.number();
        self.last_number = number;
        let mut output = Output::default();
        self.take_lease(&ready.take_read_states());
        let (snapshots, messages): (Vec<_>, Vec<_>) =
            ready.take_messages().into_iter().partition(|m| m.msg_type == MessageType::MsgSnapshot);
        output.snapshots.extend(snapshots.into_iter().map(from_library));
        for snapshot in &output.snapshots {
            self.backlog().begin(snapshot);
        }
        output.committed = ready.committed_entries().iter().map(to_log).collect();
        // These messages may leave only once this output is durable, except for the replies to heartbeats below.
        let mut waiting = ready.take_persisted_messages();
        let snapshot = self.take_snapshot(&ready);
        if let Some((index, _)) = snapshot {
            output.install = Some(index);
            self.installing = Some((number, index));
        }
        let entries = ready.take_entries();
        if let Some(hard_state) = ready.hs() {
            self.raw.mut_store().hard_state = hard_state.clone();
        }
        self.raw.mut_store().append(&entries);
        if ready.must_sync() {
            self.submitted = number;
            let state = &self.raw.store().hard_state;
            let hard_state = HardState { term: state.term, vote: state.vote, commit: state.commit };
            if state.term != self.term_submitted.0 {
                self.term_submitted = (state.term, number);
            }
            let entries = entries.iter().map(to_log).collect();
            output.persist = Some(Persist { number, snapshot, entries, hard_state });
        }
        let (_, term_output) = self.term_submitted;
        let is_term_durable = term_output <= self.persisted;
        // The only voter leads at once. Learners must not learn of that before its term is durable: after a crash it
        // would lead the same term again, with different entries.
        if self.role() == Role::Leader && !is_term_durable {
            waiting.extend(messages);
        } else {
            let messages = self.defer_unneeded(messages);
            output.messages.extend(messages.into_iter().map(from_library));
        }
        // A follower may answer a heartbeat while its disk is busy, provided the leader's term is durable. Heartbeats
        // must not wait for a slow disk.
        if is_term_durable {
            let beats = waiting.extract_if(.., |m| m.msg_type == MessageType::MsgHeartbeatResponse);
            output.messages.extend(beats.map(from_library));
        }
        self.raw.advance_append_async(ready);
        if !waiting.is_empty() {
            self.after_persist.push_back((number, waiting));
        }
        if !self.is_persisting() {
            output.messages.extend(self.release(number));
        }
        debug_assert_eq!(self.validate_immediate(&output.messages), Ok(()));
        Some(output)
    }

    /// Reports that all outputs up to `number` are durable. Returns the messages that waited for that.
    pub fn persisted(&mut self, number: u64) -> Vec<Message> {
        self.persisted = self.persisted.max(number);
        // Once all that was submitted is durable, the later outputs count as durable too: they had nothing to persist.
        let durable = if self.is_persisting() { number } else { self.last_number };
        self.release(durable)
    }

    /// Releases the work that waited for this output to be durable.
    fn release(&mut self, number: u64) -> Vec<Message> {
        self.raw.on_persist_ready(number);
        if let Some((_, index)) = self.installing.take_if(|(waits_for, _)| *waits_for <= number) {
            self.raw.advance_apply_to(index);
        }
        let mut out = Vec::new();
        while let Some((_, messages)) = self.after_persist.pop_front_if(|(waits_for, _)| *waits_for <= number)
        {
            out.extend(messages.into_iter().map(from_library));
        }
        out
    }

    /// Whether an output is still being persisted.
    #[must_use]
    pub fn is_persisting(&self) -> bool {
        self.persisted < self.submitted
    }
}

#[cfg(test)]
mod tests {
    use super::super::UNPERSISTED_MAX;
    use super::super::testing::{NOW, drain_output, from, node};
    use super::*;

    #[test]
    fn follower_with_a_stalled_disk_queues_little_and_answers_heartbeats() {
        let mut node = node(3);
        node.step(NOW, from(1, MessageType::MsgHeartbeat, 1));
        drain_output(&mut node);
        for index in 0..2 * UNPERSISTED_MAX as u64 {
            let entries = vec![LogEntry { term: 1, index: index + 1, kind: 0, data: bytes::Bytes::new() }];
            node.step(
                NOW,
                Message { index, log_term: index.min(1), entries, ..from(1, MessageType::MsgAppend, 1) },
            );
            drop(node.output());
        }
        assert_eq!(node.last_index(), UNPERSISTED_MAX as u64);
        node.step(NOW, from(1, MessageType::MsgHeartbeat, 1));
        assert_eq!(node.output().unwrap().messages.len(), 1);
    }
}
