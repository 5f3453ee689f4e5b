//! Cell messages: one-way messages between the services of masters. They may be lost, duplicated or reordered.

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_protocol::pb;
use mooseng_protocol::pb::cell_message::Body;
use mooseng_types::{CellId, MasterId};
use prost::Message as _;

use super::{Service, audit, cell_reports};
use crate::group::{Groups, Now};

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
pub(super) struct CellMessages {
    queued: Vec<(Recipient, Body)>,
    /// For each cell that this master has led: its last report.
    pub(super) reported: BTreeMap<CellId, cell_reports::Sent>,
    /// The root directory in each cell's latest report. Masters only pass it on to mounts.
    pub(super) roots: BTreeMap<CellId, pb::PinnedDirectory>,
}

impl CellMessages {
    fn push(&mut self, to: Recipient, body: Body) {
        if self.queued.len() < QUEUE_MAX {
            self.queued.push((to, body));
        }
    }
}

impl Service {
    /// Sends a message at the end of this turn. It is dropped if it is for a leader and none is known.
    pub fn send_cell_message(&mut self, to: Recipient, body: Body) {
        self.cell_messages.push(to, body);
    }

    /// Encodes the queued messages, and returns each with the master that it is for.
    pub(crate) fn take_cell_messages(&mut self, groups: &Groups) -> Vec<(MasterId, Bytes)> {
        let own = groups.root().config().id;
        let mut addressed = Vec::new();
        for (to, body) in std::mem::take(&mut self.cell_messages.queued) {
            let (leader_of, masters) = match to {
                Recipient::Leader(cell) => (Some(cell.raw().into()), Vec::from_iter(groups.leader_of(cell))),
                Recipient::All => (None, groups.all_masters()),
            };
            let bytes =
                Bytes::from(pb::CellMessage { from: own.raw(), leader_of, body: Some(body) }.encode_to_vec());
            if bytes.len() > MESSAGE_MAX {
                tracing::error!(bytes = bytes.len(), "dropped a cell message that exceeds the size limit");
                continue;
            }
            addressed.extend(masters.into_iter().map(|master| (master, bytes.clone())));
        }
        addressed
    }

    /// Handles a message from any master. Returns the cell to whose leader it was addressed.
    pub(crate) fn receive_cell_message(
        &mut self,
        groups: &mut Groups,
        now: Now,
        bytes: Bytes,
    ) -> Option<CellId> {
        // A later release may send messages that this one does not know.
        let pb::CellMessage { from, leader_of, body } = pb::CellMessage::decode(bytes).ok()?;
        let cell = leader_of.map(crate::wire::read_cell).transpose().ok()?;
        if cell.is_some_and(|cell| !groups.get(cell).is_some_and(crate::group::Group::leads)) {
            return None;
        }
        self.handle_cell_message(groups, now, (MasterId::from_raw(from), cell), body?);
        cell
    }

    fn handle_cell_message(
        &mut self,
        groups: &mut Groups,
        now: Now,
        (from, cell): (MasterId, Option<CellId>),
        body: Body,
    ) {
        match body {
            Body::Round(message) => {
                if let Some(cell) = cell {
                    self.round_message(groups, cell, now, message);
                }
            }
            Body::Certificates(seen) => self.certificates_forwarded(groups.root().state(), &seen),
            Body::Actions(batch) => {
                self.record_actions(groups.root_mut(), now.mono, audit::master_subject(from), &batch);
            }
            Body::Storage(report) => self.storage.record(from, report, now.mono),
            Body::Report(report) => self.record_cell_report(groups, now.mono, report),
        }
    }
}
