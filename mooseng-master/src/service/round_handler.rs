//! Passes a cell's ticks and round messages to the handlers in [`rounds`](super::rounds).

use mooseng_protocol::schema;
use mooseng_protocol::schema::round_message::Body;
use mooseng_types::CellId;

use super::cell_messages::CellMessages;
use super::cells::CellState;
use super::cluster::Cluster;
use super::leases::invalidate::Invalidator;
use super::outbox::Outbox;
use super::pending::PendingProposals;
use super::rounds::Rounds;
use super::rounds::inbound::SubscriberHandler;
use super::rounds::merging::MemberHandler;
use super::rounds::outbound::{Sender, SourceHandler};
use super::rounds::refetch::Refetcher;
use crate::group::{CellReports, Group, Groups, Now};
use crate::multiregion::replication::peers;

/// Passes a cell's ticks and round messages to the handlers of its roles.
pub(super) struct RoundHandler<'a> {
    pub(super) cell: &'a mut CellState,
    pub(super) cluster: &'a mut Cluster,
    pub(super) pending: &'a mut PendingProposals,
    pub(super) messages: &'a mut CellMessages,
    pub(super) out: &'a mut Outbox,
}

impl RoundHandler<'_> {
    fn source(&mut self) -> SourceHandler<'_> {
        let Self { cell, cluster, pending, messages, out } = self;
        SourceHandler { snapshots: cell.snapshot_handler(cluster, out), pending, messages }
    }

    fn subscriber(&mut self) -> SubscriberHandler<'_> {
        let CellState { leases, sessions, waiters, imports, .. } = self.cell;
        let invalidator = Invalidator { leases, sessions, waiters, out: self.out };
        let member = MemberHandler { invalidator, pending: self.pending };
        SubscriberHandler { member, imports, registry: &self.cluster.registry, messages: self.messages }
    }

    fn refetcher(&mut self) -> Refetcher<'_> {
        let CellState { ledger, imports, parked, .. } = self.cell;
        Refetcher { ledger, imports, parked, registry: &self.cluster.registry, messages: self.messages }
    }

    /// Advances the rounds of a cell that this master leads.
    pub(super) fn tick(&mut self, group: &mut Group, root: &Group, reports: &CellReports, now: Now) {
        let cell = group.cell();
        let map = root.state().cell_map();
        if !self.cell.leads || !group.node().may_serve_reads(now.mono) {
            return;
        }
        let Some(peers) = peers(cell, group.state(), map) else { return };
        let mut rounds = std::mem::take(&mut self.cell.rounds);
        if rounds.term != group.node().term() {
            rounds = Rounds::for_term(group.node().term());
        }
        let role = group.state().role();
        // A change of the peers or of the role may turn a source into a former one, whose round must then be ended.
        if rounds.peers != peers || rounds.role != role {
            rounds.are_former_sources_ended = false;
        }
        rounds.peers = peers;
        rounds.role = role;
        self.source().tick_outbound(&mut rounds, group, map, now);
        self.subscriber().tick_inbound(&mut rounds, group, root.state(), reports, now);
        self.refetcher().ask_for_readers(&mut rounds, group, map, now.mono);
        self.refetcher().tick_refetch(&mut rounds, group, map, reports, now.mono);
        self.subscriber().member.tick_member(&mut rounds, group, reports, now);
        self.cell.rounds = rounds;
    }

    /// Handles a message for the leader of `cell`.
    pub(super) fn receive(
        &mut self,
        groups: &mut Groups,
        cell: CellId,
        now: Now,
        message: schema::RoundMessage,
    ) {
        let Ok(from) = crate::wire::read_cell(message.cell) else { return };
        let Some(body) = message.body else { return };

        if groups.reports().latest(from).is_some_and(|report| report.epoch > message.epoch) {
            // A forced recovery has replaced the sender's group.
            return;
        }
        let map = groups.root().state().cell_map();
        let is_sibling = map.siblings(cell).any(|sibling| sibling.id == from);
        let siblings = map.siblings(cell).count();
        let Some(group) = groups.get_mut(cell) else { return };
        if self.cell.rounds.term != group.node().term() {
            return;
        }
        let mut rounds = std::mem::take(&mut self.cell.rounds);
        match body {
            Body::Ask(_) | Body::Read(_) | Body::Locate(_) => {
                self.source().subscriber_message(
                    &mut rounds,
                    group,
                    now.mono,
                    Sender { cell: from, epoch: message.epoch, assumed_epoch: message.peer_epoch },
                    body,
                );
            }
            Body::Find(_) | Body::Found(_) if !is_sibling => {}
            Body::Find(lost) => self.refetcher().find_for(group, from, lost, now.mono),
            Body::Found(found) => {
                self.refetcher().refetch(&mut rounds, group.state(), siblings, found, now.mono)
            }
            Body::Answer(_) | Body::Page(_) | Body::Located(_) | Body::Prompt(_) => {
                if let Some(inbound) = rounds.inbound.get_mut(&from) {
                    inbound.receive(self.cell.imports.of(from), group, message.epoch, body, now.mono);
                }
            }
        }
        self.cell.rounds = rounds;
    }
}
