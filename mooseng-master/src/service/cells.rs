//! The service's state for each cell, and the handlers that borrow parts of it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mooseng_types::validate::{Validate, Violation};
use mooseng_types::{CellId, SessionId, invariant};

use super::cluster::Cluster;
use super::eviction::Eviction;
use super::follower_reads::FollowerReads;
use super::leases::grant::Delegator;
use super::leases::invalidate::Invalidator;
use super::lock_handler::LockHandler;
use super::outbox::Outbox;
use super::pending::PendingProposals;
use super::placement::Placer;
use super::rounds::Rounds;
use super::snapshots::{SnapshotHandler, SnapshotWork};
use super::write_leases::Parking;
use super::write_leases::recall::Recaller;
use super::{RepairProgress, ServiceConfig};
use crate::group::Group;
use crate::lease::{LeaseTable, Reservations, Waiters, WaitingRequest};
use crate::lock::{Arbiter, Survey as LockSurvey};
use crate::multiregion::importer::Imports;
use crate::registry::lag::CommitHistory;
use crate::registry::log_probes::LogProbes;
use crate::registry::sessions::Sessions;
use crate::repair::{Ledger, Urgency};
use crate::worker::Supervisor;
use crate::write_lease::{Parked, Recalls};

/// The state of the cells that this master hosts.
#[derive(Debug)]
pub(crate) struct Cells {
    config: ServiceConfig,
    states: BTreeMap<CellId, CellState>,
}

impl Cells {
    pub(super) fn new(config: ServiceConfig) -> Self {
        Self { config, states: BTreeMap::new() }
    }

    /// Returns the state of a hosted cell, creating it if needed.
    pub(super) fn state(&mut self, cell: CellId) -> &mut CellState {
        self.states.entry(cell).or_insert_with(|| CellState::new(&self.config))
    }

    pub(super) fn get(&self, cell: CellId) -> Option<&CellState> {
        self.states.get(&cell)
    }

    pub(super) fn get_mut(&mut self, cell: CellId) -> Option<&mut CellState> {
        self.states.get_mut(&cell)
    }

    /// Returns the state of a cell, if this master leads it.
    pub(super) fn led(&self, cell: CellId) -> Option<&CellState> {
        self.get(cell).filter(|cell| cell.leads)
    }

    pub(super) fn led_mut(&mut self, cell: CellId) -> Option<&mut CellState> {
        self.get_mut(cell).filter(|cell| cell.leads)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut CellState> {
        self.states.values_mut()
    }

    pub(super) fn remove(&mut self, cell: CellId) {
        self.states.remove(&cell);
    }

    /// Removes and returns the requests that no longer need to wait. A *standby* is a lock request that the leader
    /// delays for a moment (`lock/standby.rs`); the others wait for leases.
    pub(crate) fn take_ready(&mut self, now: Duration) -> Vec<WaitingRequest> {
        let mut ready = Vec::new();
        for cell in self.iter_mut() {
            ready.extend(cell.waiters.requests.take_ready(|waits| match waits.standby {
                Some(session) => !cell.arbiter.standbys.is_awaiting(session, now),
                None => cell.leases.is_satisfied(waits, now),
            }));
        }
        ready
    }

    /// Whether an applied entry has woken a lock request, which then waits for the next turn.
    pub(crate) fn has_woken_standby(&self, cell: CellId, now: Duration) -> bool {
        self.led(cell).is_some_and(|cell| {
            cell.waiters.requests.standbys().any(|session| !cell.arbiter.standbys.is_awaiting(session, now))
        })
    }

    /// Whether the workers of a group's cell have work that should not wait for their next round.
    pub(crate) fn has_spare_work(&self, group: &Group, now: Duration) -> bool {
        let cell = self.led(group.cell());
        cell.is_some_and(|cell| cell.workers.has_spare_work(now, group, &cell.ledger))
    }

    /// Returns the repair progress of a cell, if this master leads it.
    pub(crate) fn repair_progress(&self, cell: CellId) -> Option<RepairProgress> {
        let ledger = &self.led(cell)?.ledger;
        let busy = !ledger.is_complete() || ledger.is_due(Duration::MAX);
        let first = Urgency::ALL.into_iter().find_map(|urgency| ledger.todo(urgency, None).next());
        Some(RepairProgress { busy, todo: ledger.todo_len(), first, away: ledger.availabilities.away() })
    }
}

/// The per-cell state of the service.
#[derive(Debug)]
pub(crate) struct CellState {
    pub(super) sessions: Sessions,
    pub(super) evictions: VecDeque<Eviction>,
    pub(super) parked: Parked,
    pub(super) snapshots: SnapshotWork,
    pub(super) recalls: Recalls,
    pub(super) leases: LeaseTable,
    pub(super) reservations: Reservations,
    pub(super) waiters: Waiters,
    pub(super) arbiter: Arbiter,
    pub(super) survey: LockSurvey,
    pub(super) workers: Supervisor,
    pub(super) follower_reads: FollowerReads,
    /// The group's commit index over time, while this master leads.
    pub(super) commits: CommitHistory,
    pub(super) log_probes: LogProbes,
    /// The state of the cell's chunks, while this master leads.
    pub(super) ledger: Ledger,
    /// The data that inbound rounds are waiting for, while this master leads.
    pub(super) imports: Imports,
    pub(super) rounds: Rounds,
    pub(super) recent: crate::recent::Recent,
    pub(super) shares: super::rate_shares::Shares,
    /// Whether this master leads the cell's group, according to the events processed so far.
    pub(super) leads: bool,
}

impl CellState {
    fn new(config: &ServiceConfig) -> Self {
        let workers = Supervisor::new(config.cluster, config.copies, config.session_timeout, config.repair);
        Self {
            sessions: Sessions::default(),
            evictions: VecDeque::new(),
            parked: Parked::default(),
            snapshots: SnapshotWork::default(),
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
            rounds: Rounds::default(),
            recent: Default::default(),
            shares: Default::default(),
            leads: false,
        }
    }

    pub(super) fn session_closed(&mut self, session: SessionId) {
        self.sessions.closed(session);
        self.leases.closed(session);
        self.reservations.closed(session);
    }

    pub(super) fn invalidator<'a>(&'a mut self, out: &'a mut Outbox) -> Invalidator<'a> {
        let Self { leases, sessions, waiters, .. } = self;
        Invalidator { leases, sessions, waiters, out }
    }

    pub(super) fn delegator<'a>(
        &'a mut self,
        cluster: &'a Cluster,
        pending: &'a PendingProposals,
    ) -> Delegator<'a> {
        let Self { leases, reservations, .. } = self;
        Delegator { leases, reservations, pending, registry: &cluster.registry }
    }

    pub(super) fn locks<'a>(&'a mut self, out: &'a mut Outbox) -> LockHandler<'a> {
        let Self { arbiter, survey, sessions, .. } = self;
        LockHandler { arbiter, survey, sessions, out }
    }

    pub(super) fn recaller<'a>(&'a mut self, out: &'a mut Outbox) -> Recaller<'a> {
        let Self { recalls, sessions, .. } = self;
        Recaller { recalls, sessions, out }
    }

    pub(super) fn parking<'a>(&'a mut self, out: &'a mut Outbox) -> Parking<'a> {
        let Self { parked, recalls, sessions, ledger, snapshots, rounds, .. } = self;
        let recaller = Recaller { recalls, sessions, out };
        Parking { parked, recaller, ledger, cutter: &snapshots.cutter, search: rounds.search.as_ref() }
    }

    pub(super) fn placer<'a>(&'a mut self, cluster: &'a mut Cluster, out: &'a mut Outbox) -> Placer<'a> {
        let Self { parked, recalls, sessions, ledger, .. } = self;
        let recaller = Recaller { recalls, sessions, out };
        Placer { cluster, ledger, shortages: &mut parked.shortages, recaller }
    }

    pub(super) fn snapshot_handler<'a>(
        &'a mut self,
        cluster: &'a mut Cluster,
        out: &'a mut Outbox,
    ) -> SnapshotHandler<'a> {
        let Self { snapshots: work, leases, parked, recalls, sessions, ledger, rounds, leads, .. } = self;
        let recaller = Recaller { recalls, sessions, out };
        SnapshotHandler {
            work,
            leases,
            cluster,
            parked,
            recaller,
            ledger,
            search: rounds.search.as_ref(),
            leads: *leads,
        }
    }
}

impl Validate for CellState {
    fn validate(&self) -> Result<(), Violation> {
        invariant!(self.leads || self.waiters.replies.len() == 0, "a follower has pending replies");
        self.leases.validate()?;
        self.recalls.validate()?;
        self.parked.validate()?;
        self.ledger.validate()
    }
}
