//! Validates peer messages before they reach the consensus core.
//!
//! The core trusts its peers: an invalid message can make it index out of bounds or overflow a counter, which aborts
//! the process. This module rejects malformed messages, and those that contradict the local log, such as a commit index
//! beyond its end. The latter may be forged, or the log may be partly lost. That loss is detected by asking the leader
//! (`group/membership.rs`), because no message may be able to stop a master.

use std::collections::BTreeSet;

use mooseng_protocol::convert::BadMessage;
use raft::eraftpb::{self, EntryType, MessageType};

/// The maximum term or index. Both increase by one, so neither comes near it; above it, sums could overflow.
const COUNTER_MAX: u64 = 1 << 62;

/// The largest accepted jump in terms; no master misses this many elections. (A force-recovered group continues 2^32
/// terms later, which only a master without a log, or one that has stepped down for it, sees.)
/// Without a limit, a forged message could exhaust the terms.
const TERM_LEAP_MAX: u64 = 1 << 31;

/// Validates a message addressed to `own`. The sender need not be a known member: the local log may lack the entry that
/// added it, and the core counts only members' replies.
pub(super) fn check(message: &eraftpb::Message, own: u64) -> Result<(), BadMessage> {
    check_counters(message, own)?;
    // These are all the types that peers send here. A snapshot arrives separately, with its rows.
    match message.msg_type {
        MessageType::MsgAppend => check_append(message),
        MessageType::MsgAppendResponse
        | MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgTimeoutNow => {
            if message.entries.is_empty() {
                Ok(())
            } else {
                Err(BadMessage { field: "entries" })
            }
        }
        _ => Err(BadMessage { field: "kind" }),
    }
}

/// Validates a message against a log that ends at `last`, on a master in `term`.
pub(super) fn check_against(message: &eraftpb::Message, term: u64, last: u64) -> Result<(), BadMessage> {
    let bad = |field| Err(BadMessage { field });
    // A master without a log may be joining a group at any term.
    if last > 0 && message.term > term.saturating_add(TERM_LEAP_MAX) {
        return bad("term");
    }
    match message.msg_type {
        // A leader's commit index never exceeds what the receiver has acknowledged in this term.
        MessageType::MsgHeartbeat if message.term >= term && message.commit > last => bad("commit"),
        // A follower cannot acknowledge entries that the leader does not have.
        MessageType::MsgAppendResponse if message.term == term && message.index > last => bad("index"),
        _ => Ok(()),
    }
}

/// Validates the message of a snapshot.
pub(super) fn check_snapshot(message: &eraftpb::Message, own: u64) -> Result<(), BadMessage> {
    let bad = |field| Err(BadMessage { field });
    check_counters(message, own)?;
    if message.msg_type != MessageType::MsgSnapshot || !message.entries.is_empty() {
        return bad("kind");
    }
    let metadata = message.get_snapshot().get_metadata();
    let state = metadata.get_conf_state();
    let is_in_range =
        (1..=COUNTER_MAX).contains(&metadata.index) && (1..=message.term).contains(&metadata.term);
    let members: BTreeSet<u64> = state.voters.iter().chain(&state.learners).copied().collect();
    let are_distinct_ids =
        members.len() == state.voters.len() + state.learners.len() && !members.contains(&0);
    if !is_in_range {
        bad("snapshot")
    } else if !are_distinct_ids || state.voters.is_empty() || !members.contains(&own) {
        bad("voters")
    } else {
        Ok(())
    }
}

fn check_counters(message: &eraftpb::Message, own: u64) -> Result<(), BadMessage> {
    let bad = |field| Err(BadMessage { field });
    if message.to != own {
        return bad("to");
    }
    if message.from == own || message.from == 0 {
        return bad("from");
    }
    let counters = [
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.reject_hint,
        message.request_snapshot,
    ];
    // Masters never request a snapshot; the leader detects which one needs it.
    if message.request_snapshot != 0 {
        return bad("request_snapshot");
    }
    if message.term == 0 || counters.iter().any(|counter| *counter > COUNTER_MAX) {
        return bad("counter");
    }
    // Masters never set a priority. A negative one could make the core refuse a vote in term 0, which would abort the
    // process.
    if message.priority < 0 {
        return bad("priority");
    }
    Ok(())
}

/// Checks that the entries are contiguous from the append position, and that terms never decrease.
fn check_append(message: &eraftpb::Message) -> Result<(), BadMessage> {
    // Only the position before the first entry has term 0.
    if (message.index == 0) != (message.log_term == 0) {
        return Err(BadMessage { field: "log_term" });
    }
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in &message.entries {
        index += 1;
        // Members change one at a time, so no master proposes the other kind of membership entry.
        let known = entry.entry_type != EntryType::EntryConfChangeV2;
        if !known || entry.index != index || entry.term < term.max(1) || entry.term > message.term {
            return Err(BadMessage { field: "entries" });
        }
        term = entry.term;
    }
    if term > message.term { Err(BadMessage { field: "log_term" }) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::convert::to_library;
    use crate::raft::{LogEntry, Message, SnapshotMeta};

    fn verdict(message: Message) -> Result<(), BadMessage> {
        check(&to_library(message).unwrap(), 1)
    }

    fn append() -> Message {
        let entry = |index, term| LogEntry { term, index, ..LogEntry::default() };
        let entries = vec![entry(5, 3), entry(6, 4)];
        let kind = MessageType::MsgAppend as u32;
        Message { kind, to: 1, from: 2, term: 4, log_term: 3, index: 4, entries, ..Default::default() }
    }

    #[test]
    fn valid_message_passes() {
        assert_eq!(verdict(append()), Ok(()));
        assert_eq!(verdict(Message { index: 0, log_term: 0, entries: vec![], ..append() }), Ok(()));
    }

    #[test]
    fn malformed_message_names_invalid_field() {
        let good = append();
        let refuse = |message: Message, field| assert_eq!(verdict(message), Err(BadMessage { field }));
        refuse(Message { to: 2, ..good.clone() }, "to");
        refuse(Message { from: 1, ..good.clone() }, "from");
        refuse(Message { from: 0, ..good.clone() }, "from");
        refuse(Message { term: 0, ..good.clone() }, "counter");
        refuse(Message { commit: u64::MAX, ..good.clone() }, "counter");
        refuse(Message { priority: -1, ..good.clone() }, "priority");
        refuse(Message { log_term: 0, ..good.clone() }, "log_term");
        refuse(Message { index: 3, ..good.clone() }, "entries");
        refuse(Message { term: 3, ..good.clone() }, "entries");
        refuse(Message { term: 2, entries: vec![], ..good.clone() }, "log_term");
        let unknown = LogEntry { kind: 2, ..good.entries[0].clone() };
        refuse(Message { entries: vec![unknown], ..good.clone() }, "entries");
        for kind in [MessageType::MsgSnapshot, MessageType::MsgReadIndex, MessageType::MsgPropose] {
            refuse(Message { kind: kind as u32, ..good.clone() }, "kind");
        }
    }

    #[test]
    fn message_contradicting_log_is_refused() {
        let verdict = |kind: MessageType, message: Message| {
            let message = Message { kind: kind as u32, to: 1, from: 2, ..message };
            check_against(&to_library(message).unwrap(), 5, 100)
        };
        let of = |term| Message { term, ..Default::default() };
        let beat = MessageType::MsgHeartbeat;
        let answer = MessageType::MsgAppendResponse;
        assert_eq!(verdict(beat, Message { commit: 100, ..of(5) }), Ok(()));
        let commit = Err(BadMessage { field: "commit" });
        assert_eq!(verdict(beat, Message { commit: 101, ..of(5) }), commit);
        assert_eq!(verdict(beat, Message { commit: u64::MAX, ..of(9) }), commit);
        assert_eq!(
            verdict(beat, Message { commit: 101, ..of(4) }),
            Ok(()),
            "the sender learns of the later term"
        );
        assert_eq!(verdict(answer, Message { index: 100, ..of(5) }), Ok(()));
        assert_eq!(verdict(answer, Message { index: 101, ..of(5) }), Err(BadMessage { field: "index" }));
        let term = Err(BadMessage { field: "term" });
        assert_eq!(verdict(MessageType::MsgRequestVote, of(5 + TERM_LEAP_MAX)), Ok(()));
        assert_eq!(verdict(MessageType::MsgRequestVote, of(6 + TERM_LEAP_MAX)), term);
        assert_eq!(verdict(MessageType::MsgAppend, of(COUNTER_MAX)), term);
    }

    #[test]
    fn snapshot_metadata_is_validated() {
        let snapshot = SnapshotMeta { index: 9, term: 3, voters: vec![2, 3], learners: vec![1] };
        let kind = MessageType::MsgSnapshot as u32;
        let good = Message { kind, entries: vec![], snapshot: Some(snapshot.clone()), ..append() };
        let verdict = |snapshot: SnapshotMeta| {
            let message = Message { snapshot: Some(snapshot), ..good.clone() };
            check_snapshot(&to_library(message).unwrap(), 1)
        };
        assert_eq!(verdict(snapshot.clone()), Ok(()));
        let refuse = |snapshot, field| assert_eq!(verdict(snapshot), Err(BadMessage { field }));
        refuse(SnapshotMeta { index: 0, ..snapshot.clone() }, "snapshot");
        refuse(SnapshotMeta { term: 5, ..snapshot.clone() }, "snapshot");
        refuse(SnapshotMeta { learners: vec![], ..snapshot.clone() }, "voters");
        refuse(SnapshotMeta { voters: vec![], ..snapshot.clone() }, "voters");
        refuse(SnapshotMeta { voters: vec![1, 2], ..snapshot }, "voters");
    }
}
