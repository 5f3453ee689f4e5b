//! Connects the [replication rounds](crate::multiregion::replication) to the log, the importer and cell messages.
//!
//! - `outbound`: the source's side; `inbound`: the subscriber's side.
//! - `waiting`: callers that wait for a round; `messages`: the wire forms; `merging`: shared directories.
//! - `refetch`: lost chunks.

mod inbound;
mod merging;
mod messages;
mod outbound;
mod refetch;
mod waiting;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{Command, Reply, RoleState};
use mooseng_protocol::schema;
use mooseng_protocol::schema::round_message::Body;
use mooseng_types::{CellId, FsError, TimeNs};

use self::inbound::{Inbound, SubscriberHandler};
use self::merging::{MemberHandler, Merging};
use self::outbound::{Outbound, Sender, SourceHandler};
use self::refetch::Refetcher;
use super::Recipient;
use super::cell_messages::CellMessages;
use super::cells::CellState;
use super::cluster::Cluster;
use super::leases::invalidate::Invalidator;
use super::outbox::Outbox;
use super::pending::{PendingProposals, Proposer};
use crate::group::{CellReports, Group, Groups, Now, Proposal, Unready};
use crate::multiregion::importer::Search;
use crate::multiregion::remote_reads::RemoteReads;
use crate::multiregion::replication::{Gathering, Peers, peers};

pub(super) use self::inbound::source_statuses;
pub(super) use self::merging::shared_status;
pub(super) use self::refetch::{blocking_loss, missing_at};
pub(super) use self::waiting::{await_round, has_shipped};

/// Rounds pause while a cell has more dirty rows than this, so that they never cause clients' changes to be refused.
const UNFLUSHED_MAX: usize = 32 << 20;

/// The replication state of a cell's leader in one term.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    term: u64,
    peers: Peers,
    role: RoleState,
    inbound: BTreeMap<CellId, Inbound>,
    outbound: BTreeMap<CellId, Outbound>,
    gathering: Gathering,
    merging: Merging,
    /// Present while chunks are missing that other cells may have.
    pub(super) search: Option<Search>,
    pub(super) remote_reads: RemoteReads,
    /// The pending proposals that release or merge snapshots.
    releases: u64,
    /// Whether a step for a former source is pending.
    is_retiring: bool,
    /// Whether the log is known to need no step for a former source.
    is_retired: bool,
}

/// The purpose of a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// It releases or merges snapshots.
    Release,
    /// It advances the round from this source.
    Step(CellId),
    /// It publishes the round from this source.
    Publish(CellId),
    /// It ends the round of a former source.
    Retire,
    /// It merges a part of the round from this member, which may be a former one.
    Merge(CellId),
    /// It updates outdated names.
    Materialize,
    /// It collects tombstones.
    Collect,
}

/// Why a proposal had no effect.
#[derive(Debug)]
pub(super) enum Failure {
    /// Apply refused it.
    Refused(FsError),
    /// It was not committed.
    Unready(Unready),
}

impl Failure {
    /// Returns the failure that a response stands for, if any.
    pub(super) fn of(response: &Reply) -> Option<Self> {
        if let Reply::Refused(error) = response { Some(Self::Refused(*error)) } else { None }
    }
}

impl Rounds {
    /// Handles the outcome of a proposal.
    pub(super) fn proposal_ended(
        &mut self,
        term: u64,
        purpose: Purpose,
        failure: Option<Failure>,
        now: Duration,
    ) {
        match purpose {
            _ if self.term != term => {}
            Purpose::Release => self.releases = self.releases.saturating_sub(1),
            Purpose::Retire => self.is_retiring = false,
            Purpose::Materialize => self.merging.gate.ended(),
            Purpose::Collect => self.merging.is_collecting = false,
            Purpose::Step(source) | Purpose::Publish(source) | Purpose::Merge(source) => {
                if purpose == Purpose::Merge(source) {
                    self.merging.gate.ended();
                }
                if let Some(inbound) = self.inbound.get_mut(&source) {
                    inbound.step_ended(purpose == Purpose::Publish(source), failure, now);
                }
            }
        }
    }
}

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
            rounds = Rounds { term: group.node().term(), ..Rounds::default() };
        }
        let role = group.state().role();
        rounds.is_retired &= rounds.peers == peers && rounds.role == role;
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
        let is_replaced = groups.reports().latest(from).is_some_and(|report| report.epoch > message.epoch);
        let map = groups.root().state().cell_map();
        let is_sibling = map.siblings(cell).any(|sibling| sibling.id == from);
        let siblings = map.siblings(cell).count();
        let Some(group) = groups.get_mut(cell).filter(|_| !is_replaced) else { return };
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

fn propose_for_round(
    pending: &mut PendingProposals,
    group: &mut Group,
    purpose: Purpose,
    command: impl Into<Command>,
) {
    let ticket = pending.enter(Proposer::Round((group.cell(), group.node().term()), purpose));
    group.enqueue(Proposal::own(command.into(), ticket));
}

fn send_round_message(
    messages: &mut CellMessages,
    group: &Group,
    (to, peer_epoch): (CellId, u64),
    body: Body,
) {
    let cell = group.cell().raw().into();
    let epoch = group.members().epoch;
    let message = schema::RoundMessage { cell, epoch, peer_epoch, body: Some(body) };
    messages.send(Recipient::Leader(to), schema::cell_message::Body::Round(message));
}

/// Whether the log accepts bulk work.
fn may_log(group: &Group) -> bool {
    group.state().unflushed_bytes() <= UNFLUSHED_MAX
}

/// Returns the time since a stamp of this cell's log.
fn age_of(stamp: TimeNs, now: Now) -> Duration {
    Duration::from_nanos(now.wall.raw().saturating_sub(stamp.raw()).try_into().unwrap_or(0))
}
