//! Cell messages: one-way messages between the services of masters. They may be lost, duplicated or reordered.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::schema::cell_message::Body;
use mooseng_protocol::{pb, schema};
use mooseng_types::{CellId, MasterId};
use prost::Message as _;

use crate::group::{AddressClaim, Group, Groups};

/// The maximum size of an encoded message.
const MESSAGE_MAX: usize = 1 << 20;
/// The maximum number of messages sent in one turn.
const QUEUE_MAX: usize = 4096;

/// The addressee of a cell message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recipient {
    /// The leader of a cell, which may be this master. A master that does not lead the cell drops the message.
    Leader(CellId),
    /// Every master, including this one.
    All,
}

/// The state of the exchange.
#[derive(Debug, Default)]
pub(crate) struct CellMessages {
    queued: Vec<(Recipient, Body)>,
    /// For each cell that this master has led: its last report.
    pub(super) reported: BTreeMap<CellId, Sent>,
    /// The root directory in each cell's latest report. Masters only pass it on to mounts.
    pub(super) roots: BTreeMap<CellId, pb::PinnedDirectory>,
}

impl CellMessages {
    /// Sends a message at the end of this turn. It is dropped if it is for a leader and none is known.
    pub(super) fn send(&mut self, to: Recipient, body: Body) {
        if self.queued.len() < QUEUE_MAX {
            self.queued.push((to, body));
        }
    }

    /// Sends this master's address to the others, if that is due.
    pub(crate) fn claim_address(&mut self, root: &mut Group, now: Duration) {
        if let Some(AddressClaim { address, last_index, follows, reached }) =
            root.address_handler().take_claim(now)
        {
            self.send(
                Recipient::All,
                Body::Address(pb::AddressClaim { address, last_index, follows, reached }),
            );
        }
    }

    /// Encodes the queued messages, and returns each with the master that it is for.
    pub(crate) fn take(&mut self, groups: &Groups) -> Vec<(MasterId, Bytes)> {
        let own = groups.root().config().id;
        let mut addressed = Vec::new();
        for (to, body) in std::mem::take(&mut self.queued) {
            let (leader_of, masters) = match to {
                Recipient::Leader(cell) => (Some(cell.raw().into()), Vec::from_iter(groups.leader_of(cell))),
                Recipient::All => (None, groups.all_masters()),
            };
            let bytes = Bytes::from(
                schema::CellMessage { from: own.raw(), leader_of, body: Some(body) }.encode_to_vec(),
            );
            if bytes.len() > MESSAGE_MAX {
                tracing::error!(bytes = bytes.len(), "dropped a cell message that exceeds the size limit");
                continue;
            }
            addressed.extend(masters.into_iter().map(|master| (master, bytes.clone())));
        }
        addressed
    }
}

/// The last report that this master sent for a cell.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) at: Duration,
    /// Its term, whether it was ready, its number of members and its role. A change is reported at once.
    pub(super) summary: (u64, bool, usize, mooseng_meta::RoleState),
}
