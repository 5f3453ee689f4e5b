//! The messages that masters exchange about a group.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::Member;
use mooseng_types::{CellId, MasterId};

use crate::multiregion::region_manager::Probe;
use crate::raft::Message;

/// A batch of messages to another master.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerMessages {
    /// The cell of the group.
    pub cell: CellId,
    /// The Raft messages, in order.
    pub messages: Vec<Message>,
    /// From the leader: every voter has the log on disk up to here. Other masters send 0.
    pub all_have: u64,
    /// The index and value of the sender's last recorded state hash.
    pub digest: Option<(u64, u64)>,
    /// A notice from the leader to a diverged replica.
    pub differs: Option<DivergenceNotice>,
    /// A join request from a master that is in no group.
    pub join: Option<Join>,
    /// The membership, for a master that is joining or was removed.
    pub view: Option<View>,
    /// A follower's request for the leader's commit index, or the reply.
    pub read_index: Option<ReadIndex>,
    /// The epoch of the sender's group, or 0 if it is in none.
    pub epoch: u64,
    /// How long the sender grants no vote after contact with its leader.
    pub promise: Option<Duration>,
    /// A measurement of the link.
    pub probe: Option<Box<Probe>>,
    /// An encoded cell message. It is for the service, and the batch has nothing else.
    pub cell_message: Option<Bytes>,
}

impl PeerMessages {
    /// Returns an empty batch for this cell's group.
    #[must_use]
    pub fn of(cell: CellId) -> Self {
        Self {
            cell,
            messages: Vec::new(),
            all_have: 0,
            digest: None,
            differs: None,
            join: None,
            view: None,
            read_index: None,
            epoch: 0,
            promise: None,
            probe: None,
            cell_message: None,
        }
    }
}

/// A follower's request for the commit index, or the reply to it. Only a leader that holds its leader lease replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadIndex {
    /// The sender.
    pub from: MasterId,
    /// Chosen by the follower, and repeated in the reply.
    pub number: u64,
    /// `None` in the request. In the reply, an index that covers every change that has completed.
    pub index: Option<u64>,
}

/// A join request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Join {
    /// The sender's number and incarnation.
    pub id: MasterId,
    /// Its name.
    pub name: String,
    /// The address at which peers reach the sender.
    pub address: String,
    /// Whether the sender was in a group that may be unknown to the receiver.
    pub lost_group: bool,
}

/// The sender's view of the membership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct View {
    /// The epoch of the group.
    pub epoch: u64,
    /// The log index at which the view was taken.
    pub index: u64,
    /// Its members.
    pub members: Vec<Member>,
}

/// A notice that a replica's state has diverged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DivergenceNotice {
    /// The index at which the hashes differ.
    pub index: u64,
    /// The replica's hash there.
    pub theirs: u64,
    /// The others' hash.
    pub majority: u64,
    /// The replica's id, so that a later incarnation at the same address is not affected.
    pub member: MasterId,
}
