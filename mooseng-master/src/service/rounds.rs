//! Connects the [replication rounds](crate::multiregion::replication) to the log, the importer and cell messages.
//!
//! - `outbound`: the source's side; `inbound`: the subscriber's side.
//! - `waiting`: callers that wait for a round; `messages`: the wire forms; `merging`: shared directories.
//! - `refetch`: lost chunks.

pub(super) mod inbound;
pub(super) mod merging;
mod messages;
pub(super) mod outbound;
pub(super) mod refetch;
mod waiting;

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{Command, Reply, RoleState};
use mooseng_protocol::schema;
use mooseng_protocol::schema::round_message::Body;
use mooseng_types::{CellId, FsError, TimeNs};

use self::inbound::Inbound;
use self::merging::Merging;
use self::outbound::Outbound;
use super::Recipient;
use super::cell_messages::CellMessages;
use super::pending::{PendingProposals, Proposer, Purpose};
use crate::group::{Group, Now, Proposal, Unready};
use crate::multiregion::importer::Search;
use crate::multiregion::remote_reads::RemoteReads;
use crate::multiregion::replication::{Gathering, Peers};

pub(super) use self::inbound::source_statuses;
pub(super) use self::merging::shared_status;
pub(super) use self::waiting::{await_round, has_shipped};

/// Rounds pause while a cell has more bytes of unflushed rows than this, so that they never cause clients' changes to
/// be refused.
const UNFLUSHED_MAX: usize = 32 << 20;

/// The replication state of a cell's leader in one term.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    pub(super) term: u64,
    pub(super) peers: Peers,
    pub(super) role: RoleState,
    pub(super) inbound: BTreeMap<CellId, Inbound>,
    outbound: BTreeMap<CellId, Outbound>,
    gathering: Gathering,
    merging: Merging,
    /// Present while chunks are missing that other cells may have.
    pub(super) search: Option<Search>,
    pub(super) remote_reads: RemoteReads,
    /// The pending proposals that release or merge snapshots.
    releases: u64,
    /// Whether a proposal is pending that ends the round of a former source: a cell from which this one no longer
    /// pulls.
    pub(super) is_retiring: bool,
    /// Whether the log is known to need no step for a former source.
    pub(super) are_former_sources_ended: bool,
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
    pub(super) fn for_term(term: u64) -> Self {
        Self { term, ..Self::default() }
    }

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
