//! The request service: the per-master layer above the groups. It decodes each request, makes one call into a group or
//! reads its state, and replies.
//!
//! [`Service`] owns the parts and decides the order in which they run: for a request (`requests`, `dispatch`), for an
//! event of a group (`events`) and for a tick (`background`). A part owns its state, or is a handler that borrows only
//! the fields that it needs.
//!
//! Imports run one way, from the later groups of this list to the earlier ones.
//!
//! The basis:
//! - `action`: what a handler decides; `decoding`: its arguments; `reply_parts`: fields that replies share.
//! - `cluster`: the state that all cells share; `fitness`: the masters that cannot serve.
//! - `outbox`: outgoing frames; `server_commands`: the commands for chunkservers; `cell_messages`: messages between masters.
//! - `pending`: the proposals in flight; `trace`: spans, and the requests that wait too long.
//! - `space`: free-space checks; `tokens`: chunk access tokens; `screen`: hides the outside of an export.
//! - `audit`: the event log; `timelines`: detects that a cell is behind the chunkservers; `scan` and `scans`: full scans.
//! - `binding`: the Hello, which binds a connection to a cell, and redirects to that cell's masters.
//!
//! The parts of a cell:
//! - `leases` and `write_leases`: connect requests to inode leases and to chunk write leases; `lock_handler`: file locks.
//! - `placement`: the servers of new chunks and of write chains; `lost_chunks`: the writes that wait for a lost one.
//! - `snapshots`: cuts, clones of pinned chunks, and jobs on trees; `rounds`: replication between the cells of a junction.
//! - `follower_reads`: reads at the weaker consistency levels; `eviction`: sessions that are about to be ended.
//! - `rate_shares`: the clients' shares of rate limits; `dependencies`: what a cell needs of servers, classes and clients.
//! - `cells`: owns these parts, and lends their handlers; `overview`: a read-only view of all cells.
//!
//! The handlers of requests:
//! - `metadata` and `locks` for clients, `chunkserver` for chunkservers, and `admin` for administrators.
//! - `locate`: where a session reads chunks; `restore`: the requests after a restore; `rate_limits` and `roles`.
//! - `security`: the TLS policy and certificates; `join`: join tokens; `storage`: the masters' full or damaged disks.
//!
//! The steps of the service itself:
//! - `requests`, `dispatch` and `confine`: route a request; `audit_requests`: gives an administrator's change its event.
//! - `events`, `reply` and `leader_change`: handle what a group reports.
//! - `background`, `round_handler`, `fitness_checks`, `slow_requests`, `cell_reports` and `report`: periodic work and reports.

mod action;
mod admin;
mod audit;
mod audit_requests;
mod background;
mod binding;
mod cell_messages;
mod cell_report_wire;
mod cell_reports;
mod cells;
mod chunkserver;
mod cluster;
mod confine;
mod decoding;
mod dependencies;
mod dispatch;
mod effect;
mod events;
mod eviction;
mod fitness;
mod fitness_checks;
mod follower_reads;
mod join;
mod last_copy;
mod leader_change;
mod leases;
mod locate;
mod lock_handler;
mod locks;
mod lost_chunks;
mod metadata;
mod outbox;
mod overview;
mod paths;
mod pending;
mod placement;
mod rate_limits;
mod rate_shares;
mod reply;
mod reply_parts;
mod report;
mod requests;
pub(crate) mod restore;
mod role_reports;
mod roles;
mod round_handler;
mod rounds;
mod scan;
mod scans;
mod screen;
pub(crate) mod security;
mod server_commands;
mod slow_requests;
mod snapshots;
mod space;
mod storage;
#[cfg(test)]
pub(crate) mod tests;
mod timelines;
mod tokens;
mod trace;
mod trash_claims;
mod unlinked;
mod write_leases;

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::Entropy;
use mooseng_meta::MetaState;
use mooseng_protocol::pb;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::TokenKey;
use mooseng_types::validate::{Validate as _, Violation};
use mooseng_types::{CellId, ChunkId, ClusterId, invariant};

use self::cell_messages::CellMessages;
use self::cells::{CellState, Cells};
use self::cluster::Cluster;
use self::decoding::require_version;
use self::dependencies::Inheritance;
use self::outbox::Outbox;
use self::overview::Overview;
use self::pending::{PendingProposals, Proposer};
use self::round_handler::RoundHandler;
use self::scans::Scans;
use self::timelines::Timelines;
use crate::conn::ConnId;
use crate::group::{Group, Groups, Now};

pub(crate) use self::decoding::decode;

pub use self::cell_messages::Recipient;
pub use self::effect::Effect;

pub(crate) use self::outbox::reply_frame;
pub(crate) use self::report::Report;
pub(crate) use self::scan::ScanOutput;
pub use self::scan::{Scan, ScanResult};
pub(crate) use self::security::policy_version;

pub use crate::repair::Limits;
#[doc(hidden)]
pub use crate::repair::{Handling, TransferWindow};

/// The configuration of the service.
#[derive(Clone, Debug)]
pub struct ServiceConfig {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The number of copies of a chunk in a new cluster.
    pub copies: u8,
    /// Idle time after which a session expires.
    pub session_timeout: Duration,
    /// The delays and limits of repair.
    pub repair: Limits,
}

/// The repair progress of a cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RepairProgress {
    /// Whether some chunks remain to be examined.
    pub busy: bool,
    /// The number of chunks that need work.
    pub todo: usize,
    /// One of the chunks that need work.
    pub first: Option<ChunkId>,
    /// The number of chunkservers that are down or have not reported all their copies.
    pub away: usize,
}

/// The request service, of which each master has one.
#[derive(Debug)]
pub struct Service {
    pub(crate) cluster: Cluster,
    inheritance: Inheritance,
    pending: PendingProposals,
    scans: Scans,
    timelines: Timelines,
    audit: audit::AuditState,
    pub(crate) cells: Cells,
    pub(crate) cell_messages: CellMessages,
    pub(crate) storage: storage::StorageReports,
    out: Outbox,
    /// RPC metrics, which the runtime updates.
    metrics: Arc<RpcMetrics>,
    /// The time of the last tick, for events that carry none.
    last_tick: Duration,
}

impl Service {
    /// Returns the cell to which a connection is bound.
    pub(crate) fn cell_of(&self, conn: ConnId) -> CellId {
        self.out.cell_of(conn)
    }

    /// Returns the state of a cell if this master may begin its backup, and so has all acknowledged changes.
    pub(crate) fn backup_source<'a>(
        &self,
        groups: &'a Groups,
        cell: CellId,
        now: Duration,
    ) -> Result<&'a MetaState, CallError> {
        binding::must_host(groups, cell, &*self.cluster.entropy, now)?;
        let group = groups.of(cell)?;
        group.must_serve_reads(now)?;
        require_version(group.state(), mooseng_types::FormatVersion::RESILIENCE, "backups")?;
        Ok(group.state())
    }

    /// Creates an idle service.
    #[must_use]
    pub fn new(
        config: ServiceConfig,
        key: TokenKey,
        state: &MetaState,
        now: Duration,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        Self {
            cells: Cells::new(config.clone()),
            cluster: Cluster::new(config, key, state, now, entropy),
            inheritance: Inheritance::changed(state, now),
            pending: PendingProposals::default(),
            scans: Scans::default(),
            timelines: Timelines::default(),
            audit: audit::AuditState::default(),
            cell_messages: CellMessages::default(),
            storage: storage::StorageReports::default(),
            out: Outbox::default(),
            metrics: Arc::default(),
            last_tick: now,
        }
    }

    /// Returns the RPC metrics.
    pub(crate) fn metrics(&self) -> Arc<RpcMetrics> {
        Arc::clone(&self.metrics)
    }

    /// Returns the state of a cell, creating it if needed.
    fn cell(&mut self, cell: CellId) -> &mut CellState {
        self.cells.state(cell)
    }

    /// Handles a closed connection.
    pub(crate) fn closed(&mut self, now: Duration, conn: ConnId) {
        self.cluster.daemon_departs(conn);
        self.cluster.registry.closed(conn);
        self.timelines.disconnected(conn);
        let credential = self.cluster.registry.credentials.peers.remove(&conn).map(|peer| peer.credential);
        for cell in self.cells.iter_mut() {
            cell.sessions.remember_peer(conn, self.cluster.versions.address(conn), credential.as_ref());
            cell.sessions.disconnected(conn, now);
            // Remove the connection's parked requests both from this queue and from the pending proposals.
            cell.parked.retain(|ticket| !self.pending.remove_if_from(ticket, conn));
            cell.waiters.disconnected(conn);
            cell.follower_reads.disconnected(conn);
        }
        self.cluster.versions.disconnected(conn);
        self.out.disconnected(conn);
    }

    /// Returns the number of turns that the root cell's workers have run.
    #[cfg(test)]
    pub(crate) fn turns_of_workers(&mut self) -> usize {
        self.cell(CellId::ROOT).workers.turns
    }

    /// Handles the result of a scan, or its failure.
    pub(crate) fn scanned(&mut self, groups: &mut Groups, now: Now, found: Result<ScanOutput, CallError>) {
        self.scans.done(found, |cell| Some(self.storage.damage_in(groups.get(cell)?)), &mut self.out);
        for cell in self.scans.waiting_cells() {
            if let Some(group) = groups.get_mut(cell) {
                self.scans.begin(group, now.mono, &mut self.out);
            }
        }
    }

    /// Returns the effects since the last call, in order.
    pub(crate) fn take_effects(&mut self) -> Vec<Effect> {
        self.out.take()
    }

    /// Returns a read-only view for status replies and reports.
    pub(crate) fn overview(&self) -> Overview<'_> {
        let Self { cluster, cells, timelines, inheritance, .. } = self;
        Overview { cluster, cells, timelines, inheritance }
    }

    /// Returns the handler of a cell's replication rounds.
    fn rounds(&mut self, cell: CellId) -> RoundHandler<'_> {
        let Self { cluster, cells, pending, cell_messages: messages, out, .. } = self;
        RoundHandler { cell: cells.state(cell), cluster, pending, messages, out }
    }

    /// Sends a message at the end of this turn. It is dropped if it is for a leader and none is known.
    pub fn send_cell_message(&mut self, to: Recipient, body: pb::cell_message::Body) {
        let message = mooseng_protocol::schema::CellMessage::from(pb::CellMessage {
            body: Some(body),
            ..Default::default()
        });
        if let Some(body) = message.body {
            self.cell_messages.send(to, body);
        }
    }

    /// Handles the Hello of an authenticated node.
    pub(crate) fn welcome(
        &mut self,
        groups: &mut Groups,
        conn: ConnId,
        hello: &pb::Hello,
    ) -> Result<pb::HelloReply, CallError> {
        binding::welcome(&mut self.cluster, &mut self.out, groups, self.last_tick, conn, hello)
    }

    /// Drops the state of a cell whose group has stopped on this master, and closes its connections. Their peers send
    /// their unanswered requests again.
    pub(crate) fn cell_stopped(&mut self, cell: CellId) {
        let error = CallError::Unavailable { message: format!("this master no longer hosts {cell}") };
        self.scans.refuse_waiting(cell, &error, &mut self.out);
        self.pending.abandon(|proposer| match proposer {
            Proposer::Client { conn, .. } => self.out.cell_of(*conn) == cell,
            Proposer::Worker(of, _) | Proposer::Round((of, _), _) => *of == cell,
        });
        self.cells.remove(cell);
        self.timelines.cell_stopped(cell);
        self.out.cut_cell(cell);
    }

    /// Checks the invariants of what a group's turn may have changed, once all its events are handled.
    pub(crate) fn validate_cell(&self, group: &Group) -> Result<(), Violation> {
        self.cluster.registry.validate()?;
        self.pending.validate()?;
        let Some(cell) = self.cells.get(group.cell()) else { return Ok(()) };
        invariant!(
            cell.leads == group.leads() || group.is_removed(),
            "the service has missed a change of the leader"
        );
        cell.validate()
    }
}
