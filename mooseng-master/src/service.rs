//! The request service: the per-master layer above the groups. It decodes each request, makes one call into a group or
//! reads its state, and replies.
//!
//! - `dispatch`: routes requests; `pending`: the proposals in flight; `events`: their outcome; `reply`: builds the replies.
//! - `metadata`, `chunkserver` and `admin`: the handlers for clients, chunkservers and administrators; `scans`: full scans.
//! - `leases` and `write_leases`: connect requests to inode leases and to chunk write leases.
//! - `background`: runs the workers, and tells them what the chunkservers report.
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
//! - `storage`: the masters' full disks and damaged stores.
//! - `report`: the state that monitoring exports.
//! - `space`: free-space checks; `tokens`: chunk access tokens; `outbox`: outgoing frames.

mod admin;
mod audit;
mod background;
mod binding;
mod cell_messages;
mod cell_reports;
mod chunkserver;
mod confine;
mod dependencies;
mod dispatch;
mod effect;
mod events;
mod eviction;
mod follower_reads;
mod join;
mod last_copy;
mod leases;
mod locks;
mod metadata;
mod outbox;
mod pending;
mod protection;
mod reply;
mod report;
mod restore;
mod role_reports;
mod roles;
mod rounds;
mod scans;
mod security;
mod snapshots;
mod space;
mod storage;
#[cfg(test)]
pub(crate) mod tests;
mod tokens;
mod write_leases;

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::Entropy;
use mooseng_meta::{Command, MetaState, Request};
use mooseng_protocol::frame::Header;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::TokenKey;
use mooseng_types::{CellId, ChunkId, ClusterId, FsError, SessionId};

use self::dispatch::Action;
use self::eviction::Eviction;
use self::follower_reads::FollowerReads;
use self::outbox::Outbox;
use self::pending::{PendingProposals, Proposer};
use self::scans::Scans;
use self::tokens::Tokens;
use crate::conn::ConnId;
use crate::group::{CellReports, Group, Groups, Now, Proposal};
use crate::lease::{LeaseTable, Reservations, Waiters};
use crate::lock::{Arbiter, Survey as LockSurvey};
use crate::multiregion::importer::Imports;
use crate::multiregion::placement::Place;
use crate::registry::Registry;
use crate::registry::lag::CommitHistory;
use crate::registry::log_probes::LogProbes;
use crate::registry::sessions::Sessions;
use crate::registry::versions::{NodeVersions, Survey};
use crate::repair::Ledger;
use crate::worker::Supervisor;
use crate::write_lease::{Parked, Recalls};

pub use self::cell_messages::Recipient;
pub use self::effect::Effect;

pub(crate) use self::outbox::reply_frame;
pub(crate) use self::report::Report;
pub use self::scans::{Scan, ScanResult};
pub(crate) use self::security::policy_version;

pub use crate::repair::Limits;

/// The time within which chunkservers find a newly started master.
const STARTUP_GRACE: Duration = Duration::from_secs(4);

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
    config: ServiceConfig,
    tokens: Tokens,
    entropy: Arc<dyn Entropy>,
    registry: Registry,
    /// An index of the root cell since which no row that other cells inherit has changed.
    root_unchanged_since: u64,
    /// When that index was applied.
    root_changed_at: Duration,
    versions: NodeVersions,
    pending: PendingProposals,
    scans: Scans,
    witnesses: restore::Witnesses,
    audit: audit::AuditState,
    security: security::SecurityWork,
    cells: BTreeMap<CellId, CellState>,
    cell_messages: cell_messages::CellMessages,
    pub(crate) storage: storage::StorageReports,
    out: Outbox,
    /// RPC metrics, which the runtime updates.
    metrics: Arc<RpcMetrics>,
    /// When this master started, or later received the cluster's state. No chunkserver could use it before.
    started: Duration,
    /// The time of the last tick, for events that carry none.
    last_tick: Duration,
}

/// The per-cell state of the service.
#[derive(Debug)]
pub(crate) struct CellState {
    sessions: Sessions,
    evictions: VecDeque<Eviction>,
    parked: Parked,
    snapshots: snapshots::SnapshotWork,
    recalls: Recalls,
    leases: LeaseTable,
    reservations: Reservations,
    waiters: Waiters,
    arbiter: Arbiter,
    survey: LockSurvey,
    workers: Supervisor,
    follower_reads: FollowerReads,
    /// The group's commit index over time, while this master leads.
    commits: CommitHistory,
    log_probes: LogProbes,
    /// The state of the cell's chunks, while this master leads.
    ledger: Ledger,
    /// The data that inbound rounds are waiting for, while this master leads.
    imports: Imports,
    rounds: rounds::Rounds,
    start: restore::StartCheck,
    /// Whether this master leads the cell's group, according to the events processed so far.
    leads: bool,
}

impl CellState {
    fn new(config: &ServiceConfig) -> Self {
        let workers = Supervisor::new(config.cluster, config.copies, config.session_timeout, config.repair);
        Self {
            sessions: Sessions::default(),
            evictions: VecDeque::new(),
            parked: Parked::default(),
            snapshots: snapshots::SnapshotWork::default(),
            recalls: Recalls::default(),
            leases: LeaseTable::default(),
            reservations: Reservations::default(),
            waiters: Waiters::default(),
            arbiter: Arbiter::default(),
            survey: LockSurvey::default(),
            workers,
            follower_reads: FollowerReads::default(),
            commits: CommitHistory::default(),
            log_probes: LogProbes::default(),
            ledger: Ledger::default(),
            imports: Imports::default(),
            rounds: rounds::Rounds::default(),
            start: restore::StartCheck::default(),
            leads: false,
        }
    }

    fn session_closed(&mut self, session: SessionId) {
        self.sessions.closed(session);
        self.leases.closed(session);
        self.reservations.closed(session);
    }
}

impl Service {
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
            config,
            tokens: Tokens::new(key, state.format_version()),
            entropy,
            registry: Registry::of_state(state),
            root_unchanged_since: state.applied_index(),
            root_changed_at: now,
            versions: NodeVersions::default(),
            pending: PendingProposals::default(),
            scans: Scans::default(),
            witnesses: restore::Witnesses::new(),
            audit: audit::AuditState::default(),
            security: security::SecurityWork::default(),
            cells: BTreeMap::new(),
            cell_messages: cell_messages::CellMessages::default(),
            storage: storage::StorageReports::default(),
            out: Outbox::default(),
            metrics: Arc::default(),
            started: now,
            last_tick: now,
        }
    }

    /// Returns the RPC metrics.
    pub(crate) fn metrics(&self) -> Arc<RpcMetrics> {
        Arc::clone(&self.metrics)
    }

    /// Returns the state of a cell, creating it if needed.
    fn cell(&mut self, cell: CellId) -> &mut CellState {
        self.cells.entry(cell).or_insert_with(|| CellState::new(&self.config))
    }

    /// Advances the timers for a group.
    pub(crate) fn tick(&mut self, group: &mut Group, root: Option<&Group>, reports: &CellReports, now: Now) {
        self.last_tick = now.mono;
        self.tokens.observe(group.state().format_version());
        self.poll_timeline(group, now.mono);
        let awaits_timeline = self.awaits_timeline(group, now.mono);
        let holds_deletions = awaits_timeline || self.holds_deletions(group, now.mono);
        let cell = self.cells.entry(group.cell()).or_insert_with(|| CellState::new(&self.config));
        (cell.leases.rtt, cell.recalls.rtt) = (group.rtt_max(), group.rtt_max());
        if cell.leads {
            cell.leases.tick(now.mono);
            cell.ledger.holds_deletions = holds_deletions;
            cell.ledger.awaits_timeline = awaits_timeline;
            self.run_workers(group, (root, reports), now, |workers, group, context| {
                workers.turn(now, group, context)
            });
        }
        if let Some(root) = root {
            if !awaits_timeline {
                self.tick_rounds(group, root, reports, now);
            }
        } else {
            if group.state().settings().is_none() && !group.leads() {
                self.started = now.mono;
            }
            self.registry.debris.tick();
            self.tick_security(group, now);
            self.tick_audit(group, now);
            self.probe_logs(group, now.mono);
        }
        self.poll_evictions(group, now.mono);
        self.prompt_successor(group);
        self.tick_locks(group, now.mono);
        self.recall_for_quiesce(group.state(), now.mono);
        self.poll_snapshots(group, now);
        self.poll_parked(group, now.mono);
        self.poll_recalls(group.cell(), now.mono);
        self.poll_invalidations(group.cell(), now.mono);
        self.tick_follower_reads(group, now.mono);
        if group.leads() {
            self.cell(group.cell()).commits.sample(now.mono, group.node().commit_index());
        }
    }

    /// Measures how long the root group's members take to store its entries.
    fn probe_logs(&mut self, root: &Group, now: Duration) {
        if !root.leads() {
            return;
        }
        let (links, node) = (root.region_manager(), root.node());
        let member = |it: &mooseng_meta::Member| {
            let rtt =
                links.stated_region(it.id.number(), now).and_then(|to| links.rtt(&root.config().region, to));
            // An entry may wait for the acknowledgement of an earlier one.
            (it.id, node.matched(it.id), 2 * rtt.unwrap_or_default())
        };
        let members: Vec<_> = root.members().members.iter().map(member).collect();
        self.cell(root.cell()).log_probes.sample(now, node.last_index(), &members);
    }

    /// Records the source address of an accepted node.
    pub(crate) fn located(&mut self, conn: ConnId, address: IpAddr) {
        self.versions.located(conn, address);
    }

    /// Returns the topological location of a connection's peer, or `None` if it is unknown.
    fn location_of(&self, conn: ConnId) -> Option<Place<'_>> {
        let (region, address) = (self.versions.region(conn), self.versions.address(conn));
        if region.is_empty() || self.registry.links.is_empty() {
            return self.registry.location_of(address?);
        }
        Some(self.registry.location_in(region, address))
    }

    /// Checks that `from` may use a session. Only the client that opened it may; knowing its number is not enough.
    fn may_use(&self, from: &Principal, session: SessionId) -> Result<(), CallError> {
        let owner = self.cells.get(&session.cell()).and_then(|cell| cell.sessions.client(session));
        if owner.is_none_or(|owner| from.may_act_for(owner)) {
            return Ok(());
        }
        let error = CallError::Rejected { message: format!("session {session} is another client's") };
        self.metrics.rejections().forbidden(&from.name, &error);
        Err(error)
    }

    /// Handles a closed connection.
    pub(crate) fn closed(&mut self, now: Duration, conn: ConnId) {
        self.registry.closed(conn);
        for witnesses in self.witnesses.values_mut() {
            witnesses.remove(&conn);
        }
        let credential = self.registry.credentials.peers.remove(&conn).map(|peer| peer.credential);
        for cell in self.cells.values_mut() {
            cell.sessions.remember_peer(conn, self.versions.address(conn), credential.as_ref());
            cell.sessions.disconnected(conn, now);
            cell.parked.retain(|ticket| !self.pending.remove_if_from(ticket, conn));
            cell.waiters.disconnected(conn);
            cell.follower_reads.disconnected(conn);
        }
        self.versions.disconnected(conn);
        self.out.disconnected(conn);
    }

    /// Handles a request from an authenticated sender. The reply is an effect, produced immediately or after commit.
    /// Returns the cell whose group is affected.
    pub(crate) fn request(
        &mut self,
        groups: &mut Groups,
        now: Now,
        from: &Principal,
        conn: ConnId,
        header: Header,
        body: Bytes,
    ) -> Option<CellId> {
        let may = from
            .may_send(header.kind)
            .inspect_err(|error| self.metrics.rejections().forbidden(&from.name, error));
        let dispatch = |()| match from.export() {
            None => dispatch::dispatch(self, groups, now, from, conn, header, body.clone()),
            Some(export) => {
                confine::dispatch(self, groups, now, (from, export), (conn, header), body.clone())
            }
        };
        let result = may.and_then(dispatch).and_then(|action| self.in_timeline(groups, now.mono, action));
        match result.map(|action| self.audited(groups, now, from, (conn, header, &body), action)) {
            Ok(Action::Reply(body)) => {
                self.out.reply(conn, header, Ok(&body));
                None
            }
            Ok(Action::Later(cell)) => Some(cell),
            Ok(Action::Await(cell, waits)) => {
                self.defer_request(cell, now.mono, from, (conn, header, body), waits);
                None
            }
            Ok(Action::Propose { cell, request, command, context }) => {
                let by = request.map(|request| request.id.session);
                let waits = self.delegation_conflicts(groups.get_mut(cell)?.state(), &command, by, now);
                if !waits.is_empty() {
                    self.defer_request(cell, now.mono, from, (conn, header, body), waits);
                    return None;
                }
                let proposer = Proposer::Client { conn, header, context };
                let command = storage::admit(groups.get(cell)?, *command);
                self.propose(groups.get_mut(cell)?, now.mono, proposer, request, command);
                Some(cell)
            }
            Ok(Action::MembershipChange(cell, change, member, done)) => {
                let group = groups.get_mut(cell)?;
                let context = audit::changed_membership(from, cell, &member.name, done);
                let ticket = self.pending.enter(Proposer::Client { conn, header, context });
                if let Err(error) = group.propose_change(change, &member, Some(ticket)) {
                    self.refuse(ticket, &error);
                }
                Some(cell)
            }
            Err(error) => {
                self.out.reply(conn, header, Err(&error));
                None
            }
        }
    }

    /// Proposes a command to the group, immediately or once no lease conflicts with it.
    fn propose(
        &mut self,
        group: &mut Group,
        now: Duration,
        proposer: Proposer,
        request: Option<Request>,
        command: Command,
    ) {
        let deadline = proposer.deadline();
        let ticket = self.pending.enter(proposer);
        self.pending.track(ticket, request.map(|request| request.id.session), &command);
        // Masters of an earlier release could not decode a command above the cluster's format version.
        let known = command.format_version() <= group.state().format_version();
        if let Err(error) = command.check().and(known.then_some(()).ok_or(FsError::NotSupported)) {
            return self.fail(ticket, &error.into());
        }
        let proposal = Proposal { request, command, ticket };
        let Some(lease) = self.cell(group.cell()).blocking_lease(group.state(), &proposal) else {
            return group.enqueue(proposal);
        };
        if self.cannot_merge_patch(group.state(), lease, now) {
            return self.fail(ticket, &FsError::NoSpace.into());
        }
        self.recall_blocking(group.state(), lease, now);
        if !self.cell(group.cell()).parked.park(proposal, lease, now, deadline) {
            self.fail(ticket, &CallError::Refused(FsError::LeaseHeld));
        }
    }

    /// Adds a chunkserver from the state to the registry.
    #[cfg(test)]
    pub(crate) fn upsert(&mut self, row: &mooseng_meta::ServerRow) {
        self.registry.upsert(row);
    }

    /// Returns the number of turns that the root cell's workers have run.
    #[cfg(test)]
    pub(crate) fn turns_of_workers(&mut self) -> usize {
        self.cell(CellId::ROOT).workers.turns
    }

    /// Surveys the format versions that all nodes support.
    pub(crate) fn survey(&self, group: &Group, now: Duration) -> Survey {
        let sessions = self.cells.get(&group.cell()).map(|cell| &cell.sessions);
        self.versions.survey(group, &self.registry, sessions, now)
    }

    /// Handles the result of a scan, or its failure.
    pub(crate) fn scanned(&mut self, groups: &mut Groups, now: Now, found: Result<ScanResult, CallError>) {
        self.scans.done(found, |cell| Some(self.storage.damage_in(groups.get(cell)?)), &mut self.out);
        for cell in self.scans.waiting_cells() {
            if let Some(group) = groups.get_mut(cell) {
                self.scans.begin(group, now.mono, &mut self.out);
            }
        }
    }

    /// Whether this master started so recently that chunkservers may not have found it yet.
    fn is_young(&self, now: Duration) -> bool {
        self.registry.congestion.silence_until(now).saturating_sub(self.started) < STARTUP_GRACE
    }

    /// Records that connections have been waiting to be accepted since `since`.
    pub(crate) fn connections_wait(&mut self, since: Duration, now: Duration) {
        if self.registry.congestion.record(since, now) {
            tracing::info!("many nodes are connecting; silent ones get up to a minute more to do so");
        }
    }

    /// Returns the effects since the last call, in order.
    pub(crate) fn take_effects(&mut self) -> Vec<Effect> {
        self.out.take()
    }
}
