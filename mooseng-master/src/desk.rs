//! The request service: the per-master layer above the groups. It decodes each request, makes one call into a group or
//! reads its state, and replies.
//!
//! - `requests`: routing and completion; `metadata` (and `changes`, `batch`), `servers`, `admin`, `health`, `settings`:
//!   the request handlers.
//! - `askers`: pending proposals; `parked`: requests that wait for a lease; `scans`: full metadata scans.
//! - `recalls`: write leases that other sessions wait for; `read_leases`: which session may cache what; `held`: replies
//!   that wait until other sessions have invalidated their caches.
//! - `look`: delegation conflict checks, and requests that wait for other sessions' write-back.
//! - `outbox`: outgoing frames.

mod admin;
mod askers;
mod balance;
mod batch;
mod changes;
mod classes;
mod delegate;
mod delegations;
mod effect;
mod health;
mod held;
mod look;
mod metadata;
mod outbox;
mod parked;
mod pauses;
mod read_leases;
mod recalls;
mod requests;
mod rescue;
mod reservations;
mod scans;
mod servers;
mod settings;
mod space;
#[cfg(test)]
pub(crate) mod tests;
mod tokens;
mod topology;
mod trash;
mod upkeep;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::Entropy;
use mooseng_meta::{ClusterCommand, Command, MetaState, RepairCommand, Request, Response};
use mooseng_protocol::convert::ranges_to_wire;
use mooseng_protocol::door::Door;
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::TokenKey;
use mooseng_protocol::transport::greet;
use mooseng_types::{
    CellId, ChunkId, ChunkVersion, ClusterId, Code, FsError, InodeId, Level, Levels, MasterId, Part,
    ServerId, SessionId,
};

pub use self::effect::Effect;
pub(crate) use self::look::HeldRequest;
pub(crate) use self::outbox::reply_frame;
pub use self::scans::{Scan, Scanned};

use self::askers::{Asker, Askers};
use self::held::HeldAnswers;
use self::look::HeldRequests;
use self::outbox::Outbox;
use self::parked::Parked;
use self::read_leases::{ReadLeases, Waits};
use self::recalls::Recalls;
use self::requests::{Answer, Context};
use self::reservations::Reservations;
use self::scans::Scans;
use self::servers::Told;
use self::tokens::Tokens;
use crate::callers::{Callers, Survey};
use crate::conn::ConnId;
use crate::group::{Acknowledged, Group, Groups, News, Now, Proposal, Ticket, Unready};
use crate::multiregion::placement::Place;
use crate::registry::Registry;
pub use crate::repair::Limits;
use crate::repair::{Ledger, Settling, Urgency};
use crate::sessions::Sessions;
use crate::worker::{Fetch, Order, Source, Supervisor, Surroundings};

/// The time within which chunkservers find a newly started master.
const YOUNG: Duration = Duration::from_secs(4);

/// The configuration of the service.
#[derive(Clone, Debug)]
pub struct DeskConfig {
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
pub struct Healing {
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
pub struct Desk {
    config: DeskConfig,
    tokens: Tokens,
    entropy: Arc<dyn Entropy>,
    registry: Registry,
    callers: Callers,
    askers: Askers,
    scans: Scans,
    cells: BTreeMap<CellId, CellDesk>,
    out: Outbox,
    /// RPC metrics, which the runtime updates.
    door: Arc<Door>,
    started: Duration,
}

/// The per-cell state of the service.
#[derive(Debug)]
struct CellDesk {
    sessions: Sessions,
    parked: Parked,
    recalls: Recalls,
    read_leases: ReadLeases,
    reservations: Reservations,
    held: HeldAnswers,
    held_requests: HeldRequests,
    workers: Supervisor,
    /// The state of the cell's chunks, while this master leads.
    ledger: Ledger,
    /// Whether this master leads the cell's group, according to the events processed so far.
    leads: bool,
}

impl CellDesk {
    fn new(config: &DeskConfig) -> Self {
        let workers = Supervisor::new(config.cluster, config.copies, config.session_timeout, config.repair);
        Self {
            sessions: Sessions::default(),
            parked: Parked::default(),
            recalls: Recalls::default(),
            read_leases: ReadLeases::default(),
            reservations: Reservations::default(),
            held: HeldAnswers::default(),
            held_requests: HeldRequests::default(),
            workers,
            ledger: Ledger::default(),
            leads: false,
        }
    }
}

impl Desk {
    /// Creates an idle service.
    #[must_use]
    pub fn new(
        config: DeskConfig,
        key: TokenKey,
        state: &MetaState,
        now: Duration,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        Self {
            config,
            tokens: Tokens::new(key),
            entropy,
            registry: Registry::of_state(state),
            callers: Callers::default(),
            askers: Askers::default(),
            scans: Scans::default(),
            cells: BTreeMap::new(),
            out: Outbox::default(),
            door: Arc::default(),
            started: now,
        }
    }

    /// Returns the RPC metrics.
    pub(crate) fn door(&self) -> Arc<Door> {
        Arc::clone(&self.door)
    }

    /// Returns the state of a cell, creating it if needed.
    fn cell(&mut self, cell: CellId) -> &mut CellDesk {
        self.cells.entry(cell).or_insert_with(|| CellDesk::new(&self.config))
    }

    /// Advances the timers for a group.
    pub(crate) fn tick(&mut self, group: &mut Group, now: Now) {
        let cell = self.cells.entry(group.cell()).or_insert_with(|| CellDesk::new(&self.config));
        if cell.leads {
            let surroundings = Surroundings {
                callers: &self.callers,
                registry: &mut self.registry,
                sessions: &mut cell.sessions,
                awaited: &cell.read_leases.awaited(),
                ledger: &mut cell.ledger,
            };
            let work = cell.workers.turn(now, group, surroundings);
            for (worker, command) in work.commands {
                let ticket = self.askers.enter(Asker::Worker(group.cell(), worker));
                group.gather(Proposal { request: None, command, ticket });
            }
            for order in work.orders {
                self.order(now, order);
            }
        }
        self.recall_for_rest(group.state(), now.mono);
        self.look_after_parked(group, now.mono);
        self.look_after_recalls(group.cell(), now.mono);
        self.look_after_held(group.cell(), now.mono);
    }

    /// Handles the Hello of an authenticated node. Returns this master's description, or the reason why the two are
    /// incompatible, in which case the connection is unusable.
    pub(crate) fn welcome(
        &mut self,
        groups: &mut Groups,
        conn: ConnId,
        hello: &pb::Hello,
    ) -> Result<pb::HelloReply, CallError> {
        let root = groups.root_mut();
        let own = pb::HelloReply::new(&root.config().name, self.config.cluster, root.config().levels);
        let own = pb::HelloReply { level: root.state().level().raw().into(), ..own };
        greet(hello, &own)?;
        let (is_master, epoch) = (hello.role() == pb::Role::Master, root.members().epoch);
        if root.is_of_an_earlier_epoch(hello.epoch) && !is_master {
            let message = format!("this master's group has epoch {epoch}, not {}", hello.epoch);
            return Err(CallError::Rejected { message });
        }
        let leader_address = root.leader_address().unwrap_or_default();
        let id = MasterId::from_raw(hello.node_id);
        // Invalid levels were refused above.
        if let Some(levels) = Levels::said(hello.level_lowest, hello.level_highest) {
            self.callers.called(conn, &hello.name, is_master.then_some(id), levels);
        }
        let acknowledged = |group: &Group| {
            let Acknowledged { index, term } = group.acknowledged_by(id).filter(|_| is_master)?;
            Some(pb::Acknowledged { index, term, cell: group.cell().raw().into() })
        };
        Ok(pb::HelloReply {
            leader_address,
            epoch,
            acknowledged: acknowledged(groups.root()),
            acknowledged_cells: groups.others().filter_map(acknowledged).collect(),
            ..own
        })
    }

    /// Records the source address of an accepted node.
    pub(crate) fn located(&mut self, conn: ConnId, address: IpAddr) {
        self.callers.located(conn, address);
    }

    /// Returns the topological location of a connection's peer, or `None` if it is unknown.
    fn whereabouts(&self, conn: ConnId) -> Option<Place<'_>> {
        self.registry.whereabouts(self.callers.address(conn)?)
    }

    /// Checks that `from` may use a session. Only the client that opened it may; knowing its number is not enough.
    fn may_use(&self, from: &Principal, session: SessionId) -> Result<(), CallError> {
        let owner = self.cells.get(&session.cell()).and_then(|cell| cell.sessions.client(session));
        if owner.is_none_or(|owner| from.may_be(owner)) {
            return Ok(());
        }
        let error = CallError::Rejected { message: format!("session {session} is another client's") };
        self.door.refused().forbidden(&from.name, &error);
        Err(error)
    }

    /// Handles a closed connection.
    pub(crate) fn closed(&mut self, now: Duration, conn: ConnId) {
        self.registry.closed(conn);
        for cell in self.cells.values_mut() {
            cell.sessions.disconnected(conn, now);
            cell.parked.forget(&mut self.askers, conn);
            cell.held.forget(conn);
            cell.held_requests.forget(conn);
        }
        self.callers.hung_up(conn);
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
        let may =
            from.may_send(header.kind).inspect_err(|error| self.door.refused().forbidden(&from.name, error));
        let dispatch = |()| requests::dispatch(self, groups, now, from, conn, header, body.clone());
        let answer = may.and_then(dispatch);
        match answer {
            Ok(Answer::Now(body)) => {
                self.out.reply(conn, header, Ok(&body));
                None
            }
            Ok(Answer::Later(cell)) => Some(cell),
            Ok(Answer::Await(cell, waits)) => {
                self.hold_request(cell, now.mono, from, (conn, header, body), waits);
                None
            }
            Ok(Answer::Propose { cell, request, command, context }) => {
                let by = request.map(|request| request.id.session);
                let waits = self.delegated_to_others(groups.get_mut(cell)?.state(), &command, by, now);
                if !waits.is_empty() {
                    self.hold_request(cell, now.mono, from, (conn, header, body), waits);
                    return None;
                }
                let asker = Asker::Client { conn, header, context };
                self.propose(groups.get_mut(cell)?, now.mono, asker, request, *command);
                Some(cell)
            }
            Ok(Answer::MembershipChange(change, member, done)) => {
                let context = Context::Changed(done);
                let ticket = self.askers.enter(Asker::Client { conn, header, context });
                if let Err(error) = groups.root_mut().propose_change(change, &member, Some(ticket)) {
                    self.refuse(ticket, &error);
                }
                Some(groups.root().cell())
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
        asker: Asker,
        request: Option<Request>,
        command: Command,
    ) {
        let deadline = asker.deadline();
        let ticket = self.askers.enter(asker);
        // Masters of an earlier release could not decode a command above the cluster's level.
        let known = command.level() <= group.state().level();
        if let Err(error) = command.check().and(known.then_some(()).ok_or(FsError::NotSupported)) {
            return self.fail(ticket, &error.into());
        }
        let proposal = Proposal { request, command, ticket };
        let rests = &self.cell(group.cell()).ledger.rests;
        let Some(lease) = parked::in_the_way(group.state(), rests, &proposal) else {
            return group.gather(proposal);
        };
        if self.cannot_merge_patch(group.state(), lease, now) {
            return self.fail(ticket, &FsError::NoSpace.into());
        }
        self.recall_in_the_way(group.state(), lease, now);
        if !self.cell(group.cell()).parked.park(proposal, lease, now, deadline) {
            self.fail(ticket, &CallError::Refused(FsError::LeaseHeld));
        }
    }

    /// Handles an event of the group.
    pub(crate) fn hear(&mut self, group: &mut Group, now: Now, news: News) {
        let is_root = group.cell() == CellId::ROOT;
        match news {
            News::Applied { command, response, session, ticket, touched } => {
                self.touched(group, &touched.chunks, now.mono);
                let waits = self.forget_changed(group.cell(), &touched, session, now.mono);
                // Applications have long seen a delegated operation, and its client waits for this reply before it
                // acknowledges any invalidation. Delaying the reply could deadlock two clients.
                let waits = if command.is_own() { Waits::default() } else { waits };
                self.applied(group, now, &command, &response, ticket.is_some());
                if let Some(ticket) = ticket {
                    self.complete(group, now, ticket, (response, session, &touched.inodes), waits);
                }
            }
            News::Changed(ticket) => {
                self.complete(group, now, ticket, (Response::Done, None, &[]), Waits::default());
            }
            News::Refused(ticket, why) => self.refuse(ticket, &why),
            // Only the root group stores the chunkservers and is scanned.
            News::Installed if is_root => {
                self.registry = Registry::of_state(group.state());
                // The snapshot may cover the entry that raised the level.
                self.cut_off_below(group.state().level());
            }
            News::Flushed if is_root => self.scans.begin(group, now.mono, &mut self.out),
            News::Installed | News::Flushed => {}
            News::Leads => self.begin_to_lead(group, now),
            News::LeadsNoMore => {
                let error = Unready::LeaderChanged.into();
                if is_root {
                    self.scans.refuse_waiting(&error, &mut self.out);
                }
                let cell = self.cell(group.cell());
                cell.leads = false;
                cell.ledger = Ledger::default();
                cell.recalls.end();
                let held = cell.held.take_all();
                let held_requests = cell.held_requests.take_all();
                for ticket in cell.parked.take_all() {
                    self.fail(ticket, &error);
                }
                let requests = held_requests.into_iter().map(|held| (held.conn, held.header));
                for (conn, to) in held.into_iter().chain(requests) {
                    self.out.reply(conn, to, Err(&error));
                }
            }
        }
    }

    /// Handles an applied command, regardless of which master proposed it.
    fn applied(&mut self, group: &mut Group, now: Now, command: &Command, response: &Response, mine: bool) {
        match command {
            // A follower may become leader before a server registered through another master contacts it. A copy on a
            // server without an address would be left out of the next write.
            Command::Cluster(
                ClusterCommand::RegisterServer { .. }
                | ClusterCommand::SetServerMode { .. }
                | ClusterCommand::ForgetServer { .. },
            ) => self.registry.know_all(&group.state().servers()),
            Command::Cluster(ClusterCommand::SetTopology { topology }) => {
                self.registry.know_topology(topology.clone(), &group.state().servers());
            }
            Command::Cluster(ClusterCommand::RaiseLevel { level }) => {
                self.cut_off_below(*level);
                // The new level may enable more repair actions.
                self.cell(group.cell()).ledger.sweep_rows();
            }
            // Only a successful command counts. If it was refused, a writer may have taken the version meanwhile.
            Command::Repair(RepairCommand::BeginSettle { chunk, granted }) if *response == Response::Done => {
                let (state, cell) = (group.state(), self.cell(group.cell()));
                if let Some(row) = state.chunk(*chunk).filter(|_| cell.leads) {
                    let goal = state.goal_for(&row, now.wall);
                    let code = goal.and_then(|(goal, _)| goal.code());
                    let length_bytes = state.copy_length(&row);
                    let settling = Settling { version: granted.next(), length_bytes, code, chosen: None };
                    cell.ledger.settle(*chunk, settling);
                }
            }
            Command::Cluster(ClusterCommand::CloseSession { session }) => {
                let cell = self.cell(group.cell());
                cell.sessions.closed(*session);
                cell.read_leases.closed(*session);
                cell.reservations.closed(*session);
            }
            Command::Cluster(ClusterCommand::LapseSession { session }) => {
                let cell = self.cell(group.cell());
                cell.sessions.lapsed(*session, Duration::ZERO, now.mono);
                cell.read_leases.closed(*session);
            }
            Command::Cluster(ClusterCommand::OpenSession { .. }) => {
                if let Response::Session(session) = response {
                    self.cell(group.cell()).sessions.reclaimed(*session, now.mono);
                }
            }
            // The goals of chunks may have changed.
            Command::Class(_) => self.cell(group.cell()).ledger.sweep_rows(),
            _ => {}
        }
        // Track a session that an earlier leader opened and that was applied only now.
        let cell = self.cell(group.cell());
        if let (false, true, Response::Session(session)) = (mine, cell.leads, response)
            && let Command::Cluster(ClusterCommand::OpenSession { client, .. }) = command
        {
            cell.sessions.known(*session, *client, now.mono);
            cell.read_leases.known(*session);
        }
        self.leases_moved(group, command.moves_leases(), now.mono);
    }

    /// Marks chunks whose rows changed. The servers' reports on them arrive later.
    fn touched(&mut self, group: &Group, chunks: &[ChunkId], now: Duration) {
        let report_lag = self.config.repair.report_lag;
        if let Some(cell) = self.cells.get_mut(&group.cell()).filter(|cell| cell.leads) {
            for chunk in chunks {
                let is_in_parts =
                    || group.state().chunk(*chunk).is_some_and(|row| row.layout.code().is_some());
                // Shard reports do not change with the row, and a request is waiting.
                let is_ripe = cell.ledger.is_wanted_whole(*chunk) && is_in_parts();
                cell.ledger.mark(*chunk, if is_ripe { now } else { now + report_lag });
            }
        }
    }

    /// Handles a chunkserver's report of its copies.
    fn told(&mut self, now: Duration, server: ServerId, told: &Told) {
        for cell in self.cells.values_mut().filter(|cell| cell.leads && told.everything) {
            cell.ledger.sweep_server(server);
        }
        for &chunk in &told.chunks {
            if let Some(cell) = self.cells.get_mut(&chunk.cell()).filter(|cell| cell.leads) {
                cell.ledger.mark(chunk, now);
            }
        }
        for &chunk in &told.failed {
            if let Some(cell) = self.cells.get_mut(&chunk.cell()).filter(|cell| cell.leads) {
                cell.workers.failed(now, chunk);
            }
        }
    }

    /// Completes the applied proposal with this ticket, given the response, the requesting session, if any, and the
    /// changed inodes.
    fn complete(
        &mut self,
        group: &Group,
        now: Now,
        ticket: Ticket,
        applied: (Response, Option<SessionId>, &[InodeId]),
        waits: Waits,
    ) {
        match self.askers.leave(ticket) {
            Some(Asker::Client { conn, header, context }) => {
                let reply = requests::complete(self, group, now, conn, context, applied);
                self.answer_change(group.cell(), (conn, header), reply, waits);
            }
            Some(Asker::Worker(cell, worker)) => self.cell(cell).workers.applied(worker, &applied.0),
            None => {}
        }
    }

    fn refuse(&mut self, ticket: Ticket, why: &Unready) {
        match self.askers.leave(ticket) {
            Some(Asker::Client { conn, header, .. }) => {
                self.out.reply(conn, header, Err(&why.clone().into()));
            }
            Some(Asker::Worker(cell, worker)) => self.cell(cell).workers.refused(worker, why),
            None => {}
        }
    }

    /// Replies to a client's request with an error. (Workers wait only for the group.)
    fn fail(&mut self, ticket: Ticket, error: &CallError) {
        if let Some(Asker::Client { conn, header, .. }) = self.askers.leave(ticket) {
            self.out.reply(conn, header, Err(error));
        }
    }

    /// Disconnects the nodes that do not support this level.
    fn cut_off_below(&mut self, level: Level) {
        self.callers.take_below(level).into_iter().for_each(|conn| self.out.cut(conn));
    }

    /// Adds a chunkserver from the state to the registry.
    #[cfg(test)]
    pub(crate) fn know(&mut self, row: &mooseng_meta::ServerRow) {
        self.registry.know(row);
    }

    /// Returns the number of turns that the root cell's workers have run.
    #[cfg(test)]
    pub(crate) fn turns_of_workers(&mut self) -> usize {
        self.cell(CellId::ROOT).workers.turns
    }

    /// Returns the repair progress of a cell, if this master leads it.
    pub(crate) fn healing(&self, cell: CellId) -> Option<Healing> {
        let ledger = &self.cells.get(&cell).filter(|cell| cell.leads)?.ledger;
        let busy = !ledger.is_complete() || ledger.is_due(Duration::MAX);
        let first = Urgency::ALL.into_iter().find_map(|urgency| ledger.todo(urgency, None).next());
        Some(Healing { busy, todo: ledger.todo_len(), first, away: ledger.standings.away() })
    }

    /// Surveys the format levels that all nodes support.
    pub(crate) fn survey(&self, group: &Group, now: Duration) -> Survey {
        let sessions = self.cells.get(&group.cell()).map(|cell| &cell.sessions);
        self.callers.survey(group, &self.registry, sessions, now)
    }

    fn begin_to_lead(&mut self, group: &Group, Now { mono: now, wall }: Now) {
        self.registry.forget_reports();
        let cell = self.cell(group.cell());
        cell.leads = true;
        let sessions = group.state().sessions();
        let ids = sessions.iter().map(|row| row.session);
        // A lapsed session has no read leases, so no change waits for it.
        cell.read_leases.begin(ids.clone().filter(|id| group.state().session_is_active(*id)), now);
        cell.sessions.begin(now, sessions.iter().map(|row| (row.session, row.client)));
        for (id, at) in ids.filter_map(|id| Some((id, group.state().session_lapsed_at(id)?))) {
            cell.sessions.lapsed(id, Duration::from_secs(wall.seconds_since(at)), now);
        }
        cell.reservations = Reservations::default();
        cell.workers.begin();
        cell.ledger.begin();
        cell.recalls.begin(group.node().term());
        if group.cell() == CellId::ROOT {
            let leader_address = group.config().address.clone();
            self.out.announce(&pb::LeaderChanged { leader_address });
        }
    }

    /// Handles the result of a scan, or its failure.
    pub(crate) fn scanned(&mut self, group: &mut Group, now: Now, found: Result<Scanned, CallError>) {
        self.scans.done(found, &mut self.out);
        self.scans.begin(group, now.mono, &mut self.out);
    }

    fn order(&mut self, now: Now, order: Order) {
        let Some(conn) = self.registry.get(order.server()).and_then(|server| server.conn) else { return };
        match order {
            Order::Delete(_, parts) => {
                let (whole, parts): (Vec<Part>, Vec<Part>) =
                    parts.into_iter().partition(|part| part.is_whole());
                let chunks = whole.into_iter().map(|part| part.chunk().raw()).collect();
                let parts = parts.into_iter().map(pb::PartRef::from).collect();
                self.out.push(conn, &pb::DeleteChunks { chunks, parts });
            }
            Order::Fetch(_, fetch) => {
                let copy = rescue::with_spare_sources(&self.registry, now, self.copy_order(now, fetch));
                self.out.push(conn, &copy);
            }
            Order::Settle(_, part, version) => {
                let (chunk, index) = (part.chunk().raw(), part.index().into());
                self.out.push(conn, &pb::SettleChunk { chunk, index, version: version.raw() });
            }
            Order::Verify(_, parts) => {
                let parts = parts.into_iter().map(pb::PartRef::from).collect();
                self.out.push(conn, &pb::VerifyChunks { parts });
            }
            Order::Quarantine(_, copies, keep_s) => {
                let condemned = |(part, version): (Part, ChunkVersion)| pb::CondemnedCopy {
                    chunk: part.chunk().raw(),
                    index: part.index().into(),
                    version: version.raw(),
                };
                let copies = copies.into_iter().map(condemned).collect();
                self.out.push(conn, &pb::QuarantineChunks { copies, keep_s });
            }
        }
    }

    fn copy_order(&self, now: Now, fetch: Fetch) -> pb::CopyChunk {
        let Fetch { part, version, source, replace, awaited } = fetch;
        let token = |version| self.tokens.for_reading(now, SessionId::from_raw(0), part.chunk(), version);
        let order = pb::CopyChunk {
            chunk: part.chunk().raw(),
            part: part.index().into(),
            version: version.raw(),
            replace,
            awaited,
            ..Default::default()
        };
        let made = |version: ChunkVersion, code: Code| pb::CopyChunk {
            token: token(version),
            made_of: version.raw(),
            data_parts: code.data().into(),
            parity_parts: code.parity().into(),
            ..order.clone()
        };
        match source {
            Source::Same(source) => pb::CopyChunk { source, token: token(version), ..order },
            Source::Copy { address, version, code, length_bytes } => pb::CopyChunk {
                source: address,
                length: u32::try_from(length_bytes).unwrap_or(u32::MAX),
                ..made(version, code)
            },
            Source::Parts { parts, version: made_of, code, patch, others } => {
                let other = |(address, part): (String, Part)| pb::PartTarget {
                    address,
                    index: part.index().into(),
                    token: self.tokens.for_delivering(now, part, version),
                };
                let others = others.into_iter().map(other).collect();
                let part = |(address, index): (String, u8)| pb::PartSource { address, index: index.into() };
                let patch = patch.map(|patch| pb::PatchSource {
                    addresses: patch.addresses,
                    chunk: patch.chunk.raw(),
                    version: patch.version.raw(),
                    token: self.tokens.for_reading(now, SessionId::from_raw(0), patch.chunk, patch.version),
                    patched: ranges_to_wire(&patch.patched),
                    below_length: patch.below_length,
                });
                pb::CopyChunk {
                    parts: parts.into_iter().map(part).collect(),
                    patch,
                    others,
                    ..made(made_of, code)
                }
            }
        }
    }

    /// Whether this master started so recently that chunkservers may not have found it yet.
    fn is_young(&self, now: Duration) -> bool {
        now.saturating_sub(self.started) < YOUNG
    }

    /// Returns the effects since the last call, in order.
    pub(crate) fn take_effects(&mut self) -> Vec<Effect> {
        self.out.take()
    }
}
