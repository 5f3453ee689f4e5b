//! Detects that a cell was restored from a backup, by comparing its state with what the chunkservers have seen
//! (`docs/design/restore.md`).
//!
//! A *timeline* is the history of a cell between two starts of its whole group. Every heartbeat reply gives the
//! chunkserver a *mark*: the timeline, the applied index and the id counters. The server presents its latest mark when
//! it registers, and so is a *witness*. A mark beyond the cell's state proves a *rollback*.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::timeline::{Mark, Start};
use mooseng_meta::{ClusterCommand, Command, InheritCommand, TimelineCommand};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, ChunkId, FormatVersion, SessionId};

use super::action::Action;
use super::cluster::Cluster;
use super::decoding::at_most;
use crate::conn::ConnId;
use crate::group::{Group, Groups, Proposal, Ticket};
use crate::wire::read_cell;

/// A timeline that has not begun after this time is proposed again.
pub(super) const PROPOSE_EVERY: Duration = Duration::from_millis(500);

/// The most sessions that fit in one log entry.
const ENDED_MAX: usize = 20_000;

/// One for each cell id.
const MARKS_MAX: usize = 1 << 16;

/// The evidence on whether this master's cells are behind the chunkservers.
#[derive(Debug, Default)]
pub(super) struct Timelines {
    /// By cell and connection, a chunkserver's mark and highest chunk, until they are found to prove no rollback.
    witnesses: BTreeMap<CellId, BTreeMap<ConnId, (Mark, ChunkId)>>,
    starts: BTreeMap<CellId, StartCheck>,
}

/// What this process knows about the start of a cell's group.
#[derive(Debug, Default)]
struct StartCheck {
    /// The end of the log that the process started with.
    recovered_index: Option<u64>,
    /// The group has served or begun a timeline since then, so an election is only a failover.
    is_running: bool,
    /// The newest session when this process first led. Later ones were opened after any restore.
    last_old_session: Option<SessionId>,
    next_proposal: Duration,
    /// Whether the present hold on deletions has been logged.
    has_warned: bool,
}

fn has_timelines(group: &Group) -> bool {
    group.state().format_version() >= FormatVersion::RESILIENCE && group.state().settings().is_some()
}

/// Whether most chunkservers are connected.
pub(super) fn has_witnesses(cluster: &Cluster) -> bool {
    let connected = cluster.registry.iter().filter(|(_, server)| server.conn.is_some()).count();
    let absent = cluster.registry.iter().count() - connected;
    absent == 0 || connected > absent
}

/// The refusal of a request that has to wait for the chunkservers' evidence.
pub(super) fn just_started() -> CallError {
    let message = "the masters have just started, and compare their state with the chunkservers'".into();
    CallError::Unavailable { message }
}

impl Timelines {
    pub(super) fn disconnected(&mut self, conn: ConnId) {
        for witnesses in self.witnesses.values_mut() {
            witnesses.remove(&conn);
        }
    }

    pub(super) fn cell_stopped(&mut self, cell: CellId) {
        self.starts.remove(&cell);
    }

    /// Keeps the marks of a registering chunkserver. A restored master has only new connections, so it receives them
    /// before it can use the server.
    pub(super) fn witness(&mut self, conn: ConnId, marks: &[pb::TimelineMark]) -> Result<(), CallError> {
        at_most(marks.len(), MARKS_MAX, "marks")?;
        for mark in marks {
            let seen =
                (Mark::decode(&mark.position).unwrap_or_default(), ChunkId::from_raw(mark.highest_chunk));
            self.witnesses.entry(read_cell(mark.cell)?).or_default().insert(conn, seen);
        }
        Ok(())
    }

    /// Returns what chunkservers have seen beyond a cell's state. Only a leader with a lease can tell.
    fn rollback(&self, group: &Group, now: Duration) -> Option<Mark> {
        let witnesses = self.witnesses.get(&group.cell())?.values();
        group.must_serve_reads(now).ok()?;
        witnesses
            .filter_map(|&(mark, chunk)| group.state().rollback_shown_by(mark, chunk))
            .reduce(Mark::merge)
    }

    fn is_running(&self, group: &Group) -> bool {
        self.starts.get(&group.cell()).is_some_and(|start| start.is_running)
    }

    /// Whether a leader must begin a timeline before it issues an id.
    pub(super) fn awaits_timeline(&self, group: &Group, now: Duration) -> bool {
        group.leads()
            && has_timelines(group)
            && (!self.is_running(group) || self.rollback(group, now).is_some())
    }

    /// Whether a cell is known to be behind the chunkservers, and no operator has confirmed that.
    pub(super) fn holds_deletions(&self, group: &Group, now: Duration) -> bool {
        group.state().timelines().timeline().holds_deletions || self.rollback(group, now).is_some()
    }

    /// Refuses the changes of clients, and new chunkservers, while their cell awaits a timeline.
    pub(super) fn in_timeline(
        &self,
        groups: &Groups,
        now: Duration,
        action: Action,
    ) -> Result<Action, CallError> {
        let Action::Propose { cell, request, command, .. } = &action else { return Ok(action) };
        let Some(group) = groups.get(*cell).filter(|group| self.awaits_timeline(group, now)) else {
            return Ok(action);
        };
        let issues_ids = match &**command {
            Command::Cluster(ClusterCommand::RegisterServer { uuid, .. }) => {
                group.state().servers().iter().all(|row| row.uuid != *uuid)
            }
            Command::Cluster(
                ClusterCommand::OpenSession { .. } | ClusterCommand::Cell(_) | ClusterCommand::Export(_),
            ) => true,
            // Any change in a client's session may issue an id.
            _ => request.is_some(),
        };
        if issues_ids { Err(just_started()) } else { Ok(action) }
    }

    /// Returns the marks of the cells that this master serves. They replace the server's, which are checked by then.
    pub(super) fn marks(&self, groups: &Groups, now: Duration) -> Vec<pb::TimelineMark> {
        let serves = |group: &&Group| {
            has_timelines(group) && group.must_serve_reads(now).is_ok() && !self.awaits_timeline(group, now)
        };
        let mark = |group: &Group| pb::TimelineMark {
            cell: group.cell().raw().into(),
            epoch: group.members().epoch,
            timeline: group.state().timelines().timeline().id,
            position: group.state().mark().encode().into(),
            highest_chunk: 0,
        };
        groups.iter().filter(serves).map(mark).collect()
    }

    /// Checks new marks, and proposes a timeline if one is due.
    pub(super) fn poll(&mut self, cluster: &Cluster, group: &mut Group, now: Duration) {
        let last_index = group.node().last_index();
        let recovered =
            self.starts.entry(group.cell()).or_default().recovered_index.get_or_insert(last_index);
        // A leader may have cut off the end of that log.
        *recovered = last_index.min(*recovered);
        if group.must_serve_reads(now).is_err() {
            return;
        }
        let state = group.state();
        if let Some(witnesses) = self.witnesses.get_mut(&group.cell()) {
            witnesses.retain(|_, (mark, chunk)| state.rollback_shown_by(*mark, *chunk).is_some());
        }
        let is_held = self.holds_deletions(group, now);
        let start = self.due_start(cluster, group, now);
        let check = self.starts.entry(group.cell()).or_default();
        let must_warn = is_held && !check.has_warned;
        check.has_warned = is_held;
        if must_warn {
            tracing::error!(
                cell = %group.cell(),
                "the metadata was restored or force-recovered, and may be behind the chunkservers; nothing is deleted until you run `mooseng cluster confirm-restore`"
            );
        }
        let sessions = || state.session_table().sessions().into_iter().map(|row| row.session);
        let last_old =
            *check.last_old_session.get_or_insert_with(|| sessions().max().unwrap_or(SessionId::from_raw(0)));
        check.is_running |= !has_timelines(group);
        let Some(start) = start else { return };
        if now < check.next_proposal {
            return;
        }
        check.next_proposal = now + PROPOSE_EVERY;
        // A rollback ends the sessions that the restored state brought back.
        let is_ended = |session: &SessionId| start.is_rollback() && *session <= last_old;
        let ended = sessions().filter(is_ended).take(ENDED_MAX).collect();
        let number = state.timelines().timeline().number + 1;
        let id = cluster.entropy.next_u64();
        let command = TimelineCommand::Begin { number, id, start, ended }.into();
        group.enqueue(Proposal::own(command, Ticket::UNAWAITED));
    }

    /// Returns how a timeline begins now, or `None` if none is needed or more chunkservers may yet connect.
    fn due_start(&self, cluster: &Cluster, group: &Group, now: Duration) -> Option<Start> {
        if !self.awaits_timeline(group, now) {
            return None;
        }
        match self.rollback(group, now) {
            Some(seen) if self.is_running(group) => Some(Start::LateRollback(seen)),
            Some(seen) => Some(Start::Rollback(seen)),
            None if has_witnesses(cluster) => Some(Start::Witnessed),
            None => (!cluster.is_young(now)).then_some(Start::Unwitnessed),
        }
    }

    /// Follows a command that was applied and not refused. `is_served` means that another leader took it from a client.
    pub(super) fn follow(&mut self, group: &Group, index: u64, command: &Command, is_served: bool) {
        let start = self.starts.entry(group.cell()).or_default();
        let shows_running = match command {
            Command::Cluster(ClusterCommand::Timeline(command)) => match &**command {
                TimelineCommand::Begin { .. } => {
                    start.next_proposal = Duration::ZERO;
                    true
                }
                _ => false,
            },
            Command::Cluster(ClusterCommand::Bootstrap { .. }) => true,
            Command::Cluster(ClusterCommand::Inherit(command)) => {
                matches!(**command, InheritCommand::Bootstrap { .. })
            }
            _ => is_served,
        };
        // An entry that was already in the log at the start shows nothing: it may come from the backup.
        start.is_running |= shows_running && start.recovered_index.is_some_and(|last| index > last);
    }
}
