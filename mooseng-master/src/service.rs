//! The request service: the per-master layer above the groups. It decodes each request, makes one call into a group or
//! reads its state, and replies.
//!
//! [`Service`] owns the parts and decides the order in which they run: for a request (`requests`, `dispatch`), for an
//! event of a group (`events`) and for a tick (`background`). A part owns its state, or is a handler that borrows only
//! the fields that it needs.
//!
//! - `cluster`: the state that all cells share; `cells`: that of each cell, and its handlers; `overview`: a read-only
//!   view of both.
//! - `pending`: the proposals in flight; `reply`: builds their replies.
//! - `metadata`, `chunkserver` and `admin`: the handlers for clients, chunkservers and administrators; `scans`: full scans.
//! - `leases` and `write_leases`: connect requests to inode leases and to chunk write leases.
//! - `placement`: the servers of new chunks and of write chains; `locate`: those from which a session reads.
//! - `binding`: the Hello, which binds a connection to a cell, and redirects to that cell's masters.
//! - `locks`: file locks; `confine`: screens the requests of an export's clients.
//! - `cell_messages`: messages between masters about cells; `cell_reports`: the reports of their leaders.
//! - `rounds`: replication between the cells of a junction.
//! - `dependencies`: what cells need of servers, classes and clients, and the root cell's decisions on it.
//! - `follower_reads`: reads at the weaker consistency levels, which any master answers.
//! - `join`: join tokens, and the machines that present them.
//! - `audit`: records administrators' changes as events; `eviction`: ends sessions at their request.
//! - `security`: the TLS policy, certificate authorities and the nodes' certificates.
//! - `protection`: the rule of regions for write grants.
//! - `snapshots`: cuts, and clones of pinned chunks.
//! - `restore`: detects that a cell is behind the chunkservers.
//! - `storage`: the masters' full disks and damaged stores; `fitness`: the masters that cannot serve.
//! - `report`: the state that monitoring exports; `trace`: spans, and warnings about slow requests.
//! - `space`: free-space checks; `tokens`: chunk access tokens; `outbox`: outgoing frames.

mod admin;
mod audit;
mod background;
mod binding;
mod cell_messages;
mod cell_reports;
mod cells;
mod chunkserver;
mod cluster;
mod confine;
mod daemons;
mod dependencies;
mod dispatch;
mod effect;
mod events;
mod eviction;
mod fitness;
mod follower_reads;
mod join;
mod last_copy;
mod leases;
mod locate;
mod locks;
mod metadata;
mod outbox;
mod overview;
mod paths;
mod pending;
mod placement;
mod protection;
mod rate_limits;
mod reply;
mod report;
mod requests;
pub(crate) mod restore;
mod role_reports;
mod roles;
mod rounds;
mod scans;
pub(crate) mod security;
mod snapshots;
mod space;
mod storage;
#[cfg(test)]
pub(crate) mod tests;
mod tokens;
mod trace;
mod trash_claims;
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
use self::dependencies::Inheritance;
pub(crate) use self::dispatch::decode;
use self::outbox::Outbox;
use self::overview::Overview;
use self::pending::{PendingProposals, Proposer};
use self::restore::Timelines;
use self::rounds::RoundHandler;
use self::scans::Scans;
use crate::conn::ConnId;
use crate::group::{Group, Groups, Now};

pub use self::cell_messages::Recipient;
pub use self::effect::Effect;

pub(crate) use self::outbox::reply_frame;
pub(crate) use self::report::Report;
pub(crate) use self::scans::ScanOutput;
pub use self::scans::{Scan, ScanResult};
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
        dispatch::require_version(group.state(), mooseng_types::FormatVersion::RESILIENCE, "backups")?;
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
