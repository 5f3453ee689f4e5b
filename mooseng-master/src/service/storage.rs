//! The masters' reports on their own storage, and the refusal of growth while their disks are full.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_meta::{ClusterCommand, Command};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, MasterId};

use super::Recipient;
use super::action::{Action, respond};
use super::audit::{self, AuditState};
use super::cell_messages::CellMessages;
use super::cells::Cells;
use super::decoding::rejected;
use crate::group::{Group, Groups, Impairment, Proposal, REPORT_EVERY, REPORT_STALE_AFTER, Ticket};

/// The most reports that are kept. No cluster has as many masters.
const REPORTS_MAX: usize = 1024;

#[derive(Debug, Default)]
struct Received {
    report: pb::StorageReport,
    at: Duration,
    /// The damaged cells of which this master has recorded an event.
    recorded: Vec<u32>,
}

/// The current reports. A master without problems sends none.
#[derive(Debug, Default)]
pub(crate) struct StorageReports {
    /// This master's report, which the runtime keeps current.
    pub(crate) own: pb::StorageReport,
    /// An administrator's request, which the runtime has yet to start.
    pub(crate) scrub: Option<pb::ScrubRequest>,
    received: BTreeMap<MasterId, Received>,
}

impl StorageReports {
    pub(super) fn record(&mut self, from: MasterId, report: pb::StorageReport, now: Duration) {
        // An empty report says that the problems of its master have ended.
        if report == pb::StorageReport::default() {
            self.received.remove(&from);
        } else if self.received.len() < REPORTS_MAX {
            let received = self.received.entry(from).or_default();
            received.report = report;
            received.at = now;
        }
    }

    pub(super) fn of(&self, master: MasterId) -> Option<&pb::StorageReport> {
        self.received.get(&master).map(|received| &received.report)
    }

    /// Describes the damaged stores of a group's members.
    pub(super) fn damage_in(&self, group: &Group) -> Vec<String> {
        let cell = group.cell().raw().into();
        let is_damaged = |id| self.of(id).is_some_and(|report| report.damaged_cells.contains(&cell));
        let damaged = group.members().members.iter().filter(|member| is_damaged(member.id));
        damaged.map(|member| describe_damage(&member.name, cell)).collect()
    }

    fn impairments(&self, cell: CellId) -> BTreeMap<MasterId, Impairment> {
        let impairment = |(id, Received { report, .. }): (&MasterId, &Received)| {
            let has = |cell: CellId| report.damaged_cells.contains(&cell.raw().into());
            let is_damaged = has(cell);
            let is_full = report.is_full;
            // No cell is served without the root cell's rows, so damage to those impairs the master in every cell.
            (is_damaged || is_full || has(CellId::ROOT)).then_some((*id, Impairment { is_damaged, is_full }))
        };
        self.received.iter().filter_map(impairment).collect()
    }

    /// Records new damage in the event log, because a rebuild may end before anyone asks for the health.
    fn record_events(&mut self, root: &mut Group) {
        for (id, Received { report, recorded, .. }) in &mut self.received {
            let Some(name) = root.members().get(*id).map(|member| member.name.clone()) else { continue };
            for cell in report.damaged_cells.iter().filter(|cell| !recorded.contains(cell)) {
                let event = audit::event("master", &name, &describe_damage(&name, *cell));
                if let Some(command) = audit::command(root.state(), event) {
                    root.enqueue(Proposal::own(command, Ticket::UNAWAITED));
                }
            }
            recorded.clone_from(&report.damaged_cells);
        }
    }
}

fn describe_damage(master: &str, cell: u32) -> String {
    format!("the metadata store of cell {cell} on {master} is damaged")
}

impl StorageReports {
    /// Has this master scrub all its stores.
    pub(super) fn start_scrub(
        &mut self,
        audit: &mut AuditState,
        root: &Group,
        from: &Principal,
        request: &pb::ScrubRequest,
    ) -> Result<Action, CallError> {
        if request.action() != pb::ScrubAction::Start {
            return rejected("a master's scrub can only be started".into());
        }
        self.scrub = Some(request.clone());
        let subject = root.config().name.clone();
        let actor = mooseng_protocol::audit::actor(from);
        let message = format!("a scrub of {subject} was started");
        audit.relay(root, pb::AdminAction { subject, message, actor });
        respond(&pb::Empty {})
    }

    /// Sends this master's report if it is due, and passes all reports to the groups.
    pub(crate) fn tick(
        &mut self,
        cells: &mut Cells,
        messages: &mut CellMessages,
        groups: &mut Groups,
        now: Duration,
    ) {
        let id = groups.root().config().id;
        let own = self.own.clone();
        let is_due = match self.received.get(&id) {
            Some(sent) => sent.report != own || now >= sent.at + REPORT_EVERY,
            None => own != pb::StorageReport::default(),
        };
        if is_due {
            self.record(id, own.clone(), now);
            messages.send(Recipient::All, mooseng_protocol::schema::cell_message::Body::Storage(own));
        }
        self.received.retain(|_, received| now < received.at + REPORT_STALE_AFTER);
        if groups.root().must_serve_reads(now).is_ok() {
            self.record_events(groups.root_mut());
        }
        for group in groups.iter_mut() {
            group.poll_storage(now, self.impairments(group.cell()));
            if let Some(cell) = cells.get_mut(group.cell()) {
                cell.reservations.is_metadata_full = group.storage().refuses_growth();
            }
        }
    }
}

/// Returns the command to propose for a request: its own, or its refusal if the masters have no space for it.
pub(super) fn admit(group: &Group, command: Command) -> Command {
    let is_refused = group.storage().refuses_growth() && group.state().is_refusable_growth(&command);
    if is_refused { ClusterCommand::RefuseGrowth.into() } else { command }
}
