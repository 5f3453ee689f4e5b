//! Converts messages between masters to and from the schema, and packs them into frames of bounded size.

mod probe;
pub mod snapshot;

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::Member;
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::frame::BODY_MAX;
use mooseng_protocol::pb;
use mooseng_types::{CellId, MasterId};
use prost::Message as _;

use crate::group::{DivergenceNotice, ENTRY_MAX, Join, PeerMessages, ReadIndex, View};
use crate::raft::{LogEntry, MESSAGE_MAX, Message, SnapshotMeta};

/// Message bytes per frame. A returning peer is sent many megabytes at once, more than a frame holds. Half the frame
/// limit leaves space for one more message, whose size is bounded.
const FRAME_BYTES: usize = BODY_MAX / 2;

/// Maximum number of groups per frame.
const GROUPS_MAX: usize = 4096;

const _: () =
    assert!(FRAME_BYTES + MESSAGE_MAX as usize + 2 * ENTRY_MAX <= BODY_MAX, "a message fits into a frame");

/// Packs `batch` into frames, in order.
#[must_use]
pub fn frames(batch: Vec<PeerMessages>) -> Vec<pb::RaftFrame> {
    let mut frames = Frames::default();
    for mut batch in batch {
        let messages = std::mem::take(&mut batch.messages);
        let envelope = envelope_to_wire(batch);
        frames.open(&envelope);
        for message in messages {
            frames.add(&envelope, message_to_wire(message));
        }
    }
    frames.frames
}

/// Frames under construction.
#[derive(Default)]
struct Frames {
    frames: Vec<pb::RaftFrame>,
    /// Bytes in the last frame.
    bytes: usize,
}

impl Frames {
    /// Starts a group, in the last frame if it fits.
    fn open(&mut self, group: &pb::RaftMessages) {
        match self.frames.last_mut() {
            Some(frame)
                if self.bytes + group.encoded_len() <= FRAME_BYTES && frame.groups.len() < GROUPS_MAX =>
            {
                self.bytes += group.encoded_len();
                frame.groups.push(group.clone());
            }
            _ => self.begin(group),
        }
    }

    /// Starts a new frame with a group.
    fn begin(&mut self, group: &pb::RaftMessages) {
        self.bytes = group.encoded_len();
        self.frames.push(pb::RaftFrame { groups: vec![group.clone()] });
    }

    /// Adds a message to `group`, the last one opened. If the frame is full, the group continues in a new one. But a
    /// group without messages accepts one of any length.
    fn add(&mut self, group: &pb::RaftMessages, message: pb::RaftMessage) {
        let length = message.encoded_len();
        if self.bytes + length > FRAME_BYTES && self.last().is_some_and(|last| !last.messages.is_empty()) {
            self.begin(group);
        }
        self.bytes += length;
        if let Some(last) = self.last() {
            last.messages.push(message);
        }
    }

    fn last(&mut self) -> Option<&mut pb::RaftMessages> {
        self.frames.last_mut()?.groups.last_mut()
    }
}

/// Converts all that a batch has besides its Raft messages. An absent digest is sent as index 0.
fn envelope_to_wire(batch: PeerMessages) -> pb::RaftMessages {
    let PeerMessages {
        cell,
        messages: _,
        all_have,
        digest,
        differs,
        join,
        view,
        read_index,
        epoch,
        promise,
        probe,
        cell_message,
    } = batch;
    let (digest_index, digest) = digest.unwrap_or_default();
    pb::RaftMessages {
        messages: Vec::new(),
        all_have,
        digest_index,
        digest,
        differs: differs.map(|notice| pb::DigestDiffers {
            index: notice.index,
            yours: notice.theirs,
            ours: notice.majority,
            member: notice.member.raw(),
        }),
        join: join.map(|join| pb::JoinRequest {
            id: join.id.raw(),
            name: join.name,
            address: join.address,
            lost_group: join.lost_group,
        }),
        group: view.map(|view| pb::GroupView {
            epoch: view.epoch,
            index: view.index,
            members: view.members.into_iter().map(member_to_wire).collect(),
        }),
        epoch,
        cell: cell.raw().into(),
        cell_message,
        promise_ms: promise.map_or(0, |promise| u32::try_from(promise.as_millis()).unwrap_or(u32::MAX)),
        probe: probe.map(|probe| probe::to_wire(*probe)),
        read_index: read_index.map(|read| pb::ReadIndex {
            from: read.from.raw(),
            number: read.number,
            index: read.index,
        }),
    }
}

/// Decodes a frame from another master.
pub fn read(frame: pb::RaftFrame) -> Result<Vec<PeerMessages>, BadMessage> {
    if frame.groups.len() > GROUPS_MAX {
        return Err(BadMessage { field: "groups" });
    }
    frame.groups.into_iter().map(read_group).collect()
}

fn read_group(batch: pb::RaftMessages) -> Result<PeerMessages, BadMessage> {
    let pb::RaftMessages {
        read_index,
        messages,
        all_have,
        digest_index,
        digest,
        differs,
        join,
        group,
        epoch,
        cell,
        ..
    } = batch;
    Ok(PeerMessages {
        cell: read_cell(cell)?,
        cell_message: batch.cell_message,
        promise: (batch.promise_ms > 0).then(|| Duration::from_millis(batch.promise_ms.into())),
        probe: batch.probe.map(probe::read).transpose()?.map(Box::new),
        read_index: read_index.map(|read| ReadIndex {
            from: MasterId::from_raw(read.from),
            number: read.number,
            index: read.index,
        }),
        messages: messages.into_iter().map(read_message).collect::<Result<_, _>>()?,
        all_have,
        digest: (digest_index != 0).then_some((digest_index, digest)),
        differs: differs.map(|notice| DivergenceNotice {
            index: notice.index,
            theirs: notice.yours,
            majority: notice.ours,
            member: MasterId::from_raw(notice.member),
        }),
        join: join.map(|join| Join {
            id: MasterId::from_raw(join.id),
            name: join.name,
            address: join.address,
            lost_group: join.lost_group,
        }),
        view: group.map(|group| View {
            epoch: group.epoch,
            index: group.index,
            members: group.members.into_iter().map(member_from_wire).collect(),
        }),
        epoch,
    })
}

/// Converts a wire cell number.
pub fn read_cell(cell: u32) -> Result<CellId, BadMessage> {
    u16::try_from(cell).map(CellId::from_raw).map_err(|_| BadMessage { field: "cell" })
}

fn member_to_wire(member: Member) -> pb::GroupMember {
    let Member { id, name, address, voter, wants_vote: _ } = member;
    pb::GroupMember { id: id.raw(), name, address, voter }
}

fn member_from_wire(member: pb::GroupMember) -> Member {
    let pb::GroupMember { id, name, address, voter } = member;
    Member { id: MasterId::from_raw(id), name, address, voter, wants_vote: voter }
}

/// Converts a consensus message to its wire form.
#[must_use]
pub fn message_to_wire(message: Message) -> pb::RaftMessage {
    pb::RaftMessage {
        kind: message.kind,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries: message.entries.into_iter().map(entry_to_wire).collect(),
        commit: message.commit,
        commit_term: message.commit_term,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context,
        priority: message.priority,
        request_snapshot: message.request_snapshot,
        snapshot: message.snapshot.map(|snapshot| pb::RaftSnapshot {
            index: snapshot.index,
            term: snapshot.term,
            voters: snapshot.voters,
            learners: snapshot.learners,
        }),
    }
}

/// Converts a consensus message from its wire form.
pub fn read_message(message: pb::RaftMessage) -> Result<Message, BadMessage> {
    Ok(Message {
        kind: message.kind,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries: message.entries.into_iter().map(entry_from_wire).collect::<Result<_, _>>()?,
        commit: message.commit,
        commit_term: message.commit_term,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.context,
        priority: message.priority,
        request_snapshot: message.request_snapshot,
        snapshot: message.snapshot.map(|snapshot| SnapshotMeta {
            index: snapshot.index,
            term: snapshot.term,
            voters: snapshot.voters,
            learners: snapshot.learners,
        }),
    })
}

fn entry_to_wire(entry: LogEntry) -> pb::RaftEntry {
    let LogEntry { term, index, kind, data } = entry;
    pb::RaftEntry { kind: kind.into(), term, index, data, context: Bytes::new() }
}

fn entry_from_wire(entry: pb::RaftEntry) -> Result<LogEntry, BadMessage> {
    let pb::RaftEntry { kind, term, index, data, context: _ } = entry;
    let kind = u8::try_from(kind).map_err(|_| BadMessage { field: "kind" })?;
    // Copied, so that an entry kept for minutes does not keep the whole buffer it arrived in.
    Ok(LogEntry { term, index, kind, data: Bytes::copy_from_slice(&data) })
}

#[cfg(test)]
mod tests {
    use mooseng_types::TimeNs;

    use super::*;
    use crate::multiregion::region_manager::RegionManager;

    fn message(index: u64, bytes: usize) -> Message {
        let entry = LogEntry { data: vec![7; bytes].into(), ..Default::default() };
        Message { index, entries: vec![entry], ..Default::default() }
    }

    fn of(messages: Vec<Message>) -> PeerMessages {
        PeerMessages { messages, epoch: 3, ..PeerMessages::of(CellId::ROOT) }
    }

    #[test]
    fn peer_messages_round_trip() {
        let id = MasterId::new(2, 7);
        let member = Member { id, name: "m".into(), address: "a".into(), voter: true, wants_vote: true };
        let snapshot = SnapshotMeta { index: 11, term: 12, voters: vec![1, 2], learners: vec![3] };
        let raft = Message {
            kind: 7,
            to: 1,
            from: 2,
            term: 3,
            log_term: 4,
            index: 5,
            entries: vec![LogEntry { kind: 1, term: 2, index: 3, data: "d".into() }],
            commit: 6,
            commit_term: 7,
            reject: true,
            reject_hint: 8,
            context: "x".into(),
            priority: -9,
            request_snapshot: 10,
            snapshot: Some(snapshot),
        };
        let batch = PeerMessages {
            cell: CellId::from_raw(5),
            messages: vec![raft],
            all_have: 4,
            digest: Some((64, 9)),
            differs: Some(DivergenceNotice { index: 64, theirs: 1, majority: 2, member: id }),
            join: Some(Join { id, name: "m".into(), address: "a".into(), lost_group: true }),
            view: Some(View { epoch: 2, index: 9, members: vec![member] }),
            read_index: Some(ReadIndex { from: id, number: 8, index: Some(0) }),
            epoch: 3,
            cell_message: Some("report".into()),
            promise: Some(Duration::from_millis(150)),
            probe: Some(Box::new(RegionManager::new(2, "a".into()).probe(
                1,
                Duration::from_secs(3),
                TimeNs::from_raw(4),
            ))),
        };
        let all = vec![batch, of(vec![message(1, 9)])];
        let frames = frames(all.clone());
        let [frame] = &frames[..] else { panic!("{} frames", frames.len()) };
        assert_eq!(read(frame.clone()), Ok(all));
        let entries = vec![pb::RaftEntry { kind: 256, ..Default::default() }];
        let messages = vec![pb::RaftMessage { entries, ..Default::default() }];
        let bad = |groups| read(pb::RaftFrame { groups }).unwrap_err().field;
        assert_eq!(bad(vec![pb::RaftMessages { messages, ..Default::default() }]), "kind");
        assert_eq!(bad(vec![pb::RaftMessages::default(); GROUPS_MAX + 1]), "groups");
    }

    #[test]
    fn backlog_splits_into_ordered_frames() {
        let missed = |from: u64| of((from..from + 20).map(|index| message(index, 1 << 20)).collect());
        let frames = frames(vec![missed(0), missed(20)]);
        assert!(frames.len() > 1);
        for frame in &frames {
            assert!(frame.encoded_len() <= BODY_MAX, "{}", frame.encoded_len());
            assert!(frame.groups.iter().all(|group| group.epoch == 3));
        }
        let groups = frames.iter().flat_map(|frame| &frame.groups);
        let order: Vec<u64> = groups.flat_map(|group| &group.messages).map(|message| message.index).collect();
        assert!(order.iter().copied().eq(0..40));
    }

    #[test]
    fn groups_share_frames_up_to_limit() {
        assert_eq!(frames(vec![of((0..100).map(|index| message(index, 100)).collect())]).len(), 1);
        let many = |count| vec![of(vec![message(1, 9)]); count];
        assert_eq!(frames(many(GROUPS_MAX)).len(), 1);
        let more = frames(many(GROUPS_MAX + 1));
        assert_eq!(more.iter().map(|frame| frame.groups.len()).collect::<Vec<_>>(), [GROUPS_MAX, 1]);
        assert_eq!(frames(vec![of(Vec::new())]).len(), 1, "what comes without messages goes, too");
        assert_eq!(frames(Vec::new()).len(), 0);
    }
}
