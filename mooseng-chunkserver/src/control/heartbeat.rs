//! The heartbeat state machine: decides what to send to a master and interprets its replies, without sockets or clocks.
//! Every master receives heartbeats; only the leader receives chunk reports.
//!
//! A *round* is a registration if one is needed, a heartbeat, the reports if the master leads, and then a wait. A
//! *full* report lists all copies, in several pages; an *incremental* one has the changes since the last report.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::ReplicaId;

use crate::config::Config;
use crate::control::full_report::{FullReport, REPORT_MAX, damaged, status};
use crate::control::marks::Marks;
use crate::copy_events::{CopyEvent, CopyEvents, FailedFetch, FetchReason, PendingReport, Subscription};
use crate::scrub::scrubber::Scrubbers;
use crate::service::disk_admin::disk_status;
use crate::store::{CopyInfo, Store};

/// Maximum reports or pages between two heartbeats.
const REPORTS_PER_BEAT: u32 = 3;
/// RPC metrics are sent with the first heartbeat and then once per this many.
const RPC_METRICS_EVERY: u32 = 10;

/// The server state that is reported to all masters.
#[derive(Debug)]
pub struct Reporter {
    pub(crate) store: Arc<Store>,
    pub(crate) events: Arc<CopyEvents>,
    pub(crate) scrubbers: Arc<Scrubbers>,
    pub(crate) uuid: [u8; 16],
    pub(crate) name: String,
    /// The attributes that storage classes match.
    pub(crate) topology: Topology,
    /// The advertised address.
    pub(crate) address: String,
    /// The number that the masters gave this server; 0 for none yet.
    pub(crate) number: AtomicU32,
    /// The latest known position in each cell's history, by which the masters detect that they were restored.
    pub(crate) marks: Marks,
    /// RPC metrics.
    pub(crate) rpc_metrics: Arc<RpcMetrics>,
}

/// The server's labels and location.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology {
    pub(crate) labels: Vec<String>,
    pub(crate) region: String,
    pub(crate) rack: String,
}

impl Topology {
    pub(crate) fn of(config: &Config) -> Self {
        Self { labels: config.labels.clone(), region: config.region.clone(), rack: config.rack.clone() }
    }
}

/// The next message to a master.
#[derive(Debug)]
pub enum MasterMessage {
    /// A registration.
    Register(pb::RegisterServerRequest),
    /// A heartbeat.
    Beat(pb::HeartbeatRequest),
    /// A full or incremental chunk report.
    Report(pb::ChunkReportRequest),
    /// Nothing until the next heartbeat or, for a leader, the next event.
    Wait,
}

/// The heartbeat state of one connection to a master. After [`HeartbeatState::next`], the caller passes the outcome to the
/// matching method.
#[derive(Debug, Default)]
pub struct HeartbeatState {
    phase: Phase,
    /// Events not yet reported to this leader.
    subscription: Option<Subscription>,
    registered: bool,
    /// Heartbeats so far.
    beats: u32,
    /// Reports since the last heartbeat.
    reports: u32,
    /// The full report that has pages left.
    full: Option<FullReport>,
    /// The master has some pages of a report that will not be completed.
    abandoned: bool,
    /// The events in the report in flight.
    in_flight: Option<PendingReport>,
    /// The fetch failures in the report in flight.
    failed_in_flight: Vec<(ReplicaId, FailedFetch)>,
    /// The comparisons and the holes of the last report. `pb::ChunkReportRequest`, the released type, has no fields for
    /// them, so `extended_report` adds them.
    comparisons: Vec<schema::Comparison>,
    holes: Vec<schema::ConfirmedHoles>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Phase {
    #[default]
    Register,
    Beat,
    /// The master is the leader and receives reports.
    Report,
    Idle {
        leader: bool,
    },
}

impl HeartbeatState {
    /// Returns the next message.
    pub fn next(&mut self, reporter: &Reporter) -> MasterMessage {
        // A round skips the registration if the master has accepted one, or while a full report has pages left.
        if self.phase == Phase::Register && (self.registered || self.full.is_some()) {
            self.phase = Phase::Beat;
        }
        let server = reporter.number.load(Ordering::Acquire);
        // A heartbeat names the server by its number, so none is sent until a registration has returned one.
        if self.phase == Phase::Beat && server == 0 {
            self.phase = Phase::Idle { leader: false };
        }
        match self.phase {
            Phase::Register => MasterMessage::Register(pb::RegisterServerRequest {
                uuid: reporter.uuid.to_vec().into(),
                name: reporter.name.clone(),
                address: reporter.address.clone(),
                disks: disk_status(&reporter.store, &reporter.scrubbers),
                labels: reporter.topology.labels.clone(),
                region: reporter.topology.region.clone(),
                rack: reporter.topology.rack.clone(),
                marks: reporter.marks.with(&reporter.store.highest_chunks()),
            }),
            Phase::Beat => MasterMessage::Beat(pb::HeartbeatRequest {
                server,
                disks: disk_status(&reporter.store, &reporter.scrubbers),
                address: reporter.address.clone(),
                // The runtime fills these in.
                clock_skew_ms: 0,
                policy: None,
                actions: None,
                peers: Vec::new(),
                door: self
                    .beats
                    .is_multiple_of(RPC_METRICS_EVERY)
                    .then(|| (&reporter.rpc_metrics.snapshot()).into()),
            }),
            Phase::Report => match self.next_report(reporter, server) {
                Some(report) => MasterMessage::Report(report),
                None => {
                    self.phase = Phase::Idle { leader: true };
                    MasterMessage::Wait
                }
            },
            Phase::Idle { .. } => MasterMessage::Wait,
        }
    }

    /// Returns the next page of a full report, or else the events since the last report, if there are any.
    fn next_report(&mut self, reporter: &Reporter, server: u32) -> Option<pb::ChunkReportRequest> {
        if self.full.is_none() {
            match self.subscription.as_ref()?.take(REPORT_MAX) {
                PendingReport::Full => self.begin_full_report(reporter),
                PendingReport::Incremental(events) => {
                    return self.incremental_report(reporter, server, events);
                }
            }
        }

        self.in_flight = Some(PendingReport::Full);
        let page = self.full.as_mut()?.next_page(&reporter.store, server);
        if page.last {
            self.full = None;
        }
        Some(page)
    }

    /// Returns the report with `events`, the failed fetches and the answers to commands; `None` if it would be empty.
    fn incremental_report(
        &mut self,
        reporter: &Reporter,
        server: u32,
        events: Vec<(ReplicaId, CopyEvent)>,
    ) -> Option<pb::ChunkReportRequest> {
        let subscription = self.subscription.as_ref()?;
        let failed = subscription.take_failed(REPORT_MAX);
        let described = subscription.take_described();
        let tails = subscription.take_measured();
        self.comparisons = subscription.take_comparisons();
        self.holes = subscription.take_holes();
        let has_answers = !(described.is_empty()
            && tails.is_empty()
            && self.comparisons.is_empty()
            && self.holes.is_empty());
        if events.is_empty() && failed.is_empty() && !has_answers {
            return None;
        }

        let mut report = pb::ChunkReportRequest { server, described, tails, ..Default::default() };
        report.failed = failed.iter().map(fetch_failure).collect();
        for (chunk, bytes) in subscription.take_imported() {
            report.imported.push(pb::ImportTraffic { chunk: chunk.raw(), bytes });
        }
        add_events(&mut report, &reporter.store, &events);

        // `on_report_result` queues these again if the report does not arrive. The leader would otherwise miss them.
        self.failed_in_flight = failed;
        self.in_flight = Some(PendingReport::Incremental(events));
        Some(report)
    }

    /// Returns the last report in the current schema, if it has more than its released form can hold.
    #[doc(hidden)]
    pub fn extended_report(&mut self, report: &pb::ChunkReportRequest) -> Option<schema::ChunkReportRequest> {
        if self.comparisons.is_empty() && self.holes.is_empty() {
            return None;
        }
        let comparisons = std::mem::take(&mut self.comparisons);
        let holes = std::mem::take(&mut self.holes);
        Some(schema::ChunkReportRequest { comparisons, holes, ..report.clone().into() })
    }

    /// Begins a full report. It covers earlier events; later ones follow it.
    fn begin_full_report(&mut self, reporter: &Reporter) {
        let unreported = self.subscription.get_or_insert_with(|| reporter.events.subscribe()).take_all();
        tracing::info!(copies = reporter.store.copies(), "sending a full chunk report to the leader");
        self.full = Some(FullReport::new(unreported));
    }

    /// Handles a registration reply. An error ends the connection.
    pub fn on_register_reply(
        &mut self,
        reporter: &Reporter,
        reply: Result<pb::RegisterServerReply, CallError>,
    ) -> Result<(), CallError> {
        match reply {
            Ok(reply) => {
                if reporter.number.swap(reply.server, Ordering::AcqRel) != reply.server {
                    tracing::info!(server = reply.server, "registered");
                }
                self.registered = true;
            }
            // The master still receives heartbeats if the server has a number.
            Err(CallError::NotLeader { .. } | CallError::Unavailable { .. }) => {}
            Err(error) => return Err(error),
        }
        self.phase = Phase::Beat;
        Ok(())
    }

    /// Handles a heartbeat reply.
    pub fn on_heartbeat_reply(&mut self, reporter: &Reporter, reply: &pb::HeartbeatReply) {
        self.beats = self.beats.wrapping_add(1);
        self.reports = 0;
        self.registered &= !reply.register_again;
        reporter.store.set_packing(reply.packing);
        // Timeline marks and quarantine bundles came with the same format version, so a reply with marks allows
        // bundles.
        reporter.store.set_bundling(!reply.marks.is_empty());
        reporter.marks.observe(&reply.marks);
        self.phase = if reply.leader { Phase::Report } else { Phase::Idle { leader: false } };
        if !reply.leader {
            self.subscription = None;
            self.abandoned |= self.full.take().is_some();
        } else if self.full.is_none() && (reply.want_full_report || self.subscription.is_none()) {
            // A leader sets `want_full_report` until it has the last page, so the flag is ignored during a full report.
            // If it is still set afterwards, that master has begun to lead another cell, and needs a new report.
            self.begin_full_report(reporter);
        }
    }

    /// Whether the connection must be closed. The master would take the next full report on it for the rest of an
    /// abandoned one.
    pub(crate) fn must_reconnect(&self) -> bool {
        self.abandoned
    }

    /// Handles the outcome of a report, requeuing it unless it arrived.
    pub fn on_report_result(&mut self, arrived: bool) {
        if let Some(sent) = self.in_flight.take()
            && !arrived
        {
            self.full = None;
            if let Some(subscription) = &self.subscription {
                subscription.requeue(sent);
            }
        }
        let failed = std::mem::take(&mut self.failed_in_flight);
        if let Some(subscription) = &self.subscription
            && !arrived
        {
            subscription.requeue_failed(failed);
        }
    }

    /// Counts a report or page that was sent. After `REPORTS_PER_BEAT` of them, or at once if a heartbeat `is_due`,
    /// makes a heartbeat the next message. A server with many copies or constant changes would otherwise be taken for
    /// down.
    pub(crate) fn yield_to_heartbeat(&mut self, is_due: bool) {
        self.reports += 1;
        if self.reports >= REPORTS_PER_BEAT || is_due {
            self.start_round();
        }
    }

    /// Waits for the next heartbeat or, for a leader, an urgent event.
    pub(crate) fn wait(&self, reporter: &Reporter, heartbeat: Duration) {
        match &self.subscription {
            Some(subscription) if self.phase == Phase::Idle { leader: true } => subscription.wait(heartbeat),
            _ => reporter.events.wait_for_stop(heartbeat),
        }
    }

    /// Starts the next round after a wait.
    pub fn start_round(&mut self) {
        self.phase = Phase::Register;
    }
}

/// Adds present and lost copies to a report, and those of the lost ones that still have intact blocks.
fn add_events(report: &mut pb::ChunkReportRequest, store: &Store, events: &[(ReplicaId, CopyEvent)]) {
    for &(replica, event) in events {
        match event {
            CopyEvent::Present { version, in_doubt, verified } => {
                let chunk = store.find(replica);
                let copy = CopyInfo::new(replica, chunk.as_ref(), version, in_doubt);
                report.chunks.push(status(&copy, verified));
            }
            CopyEvent::Lost => {
                if replica.is_full_copy() {
                    report.lost.push(replica.chunk().raw());
                } else {
                    report.lost_parts.push(replica.into());
                }
                if let Some(salvageable) = store.salvageable(replica) {
                    report.damaged.push(damaged(&(replica, salvageable)));
                }
            }
        }
    }
}

fn fetch_failure((replica, failed): &(ReplicaId, FailedFetch)) -> pb::FetchFailure {
    let reason = match failed.reason {
        FetchReason::Unreachable => pb::FetchFailureReason::Unreachable,
        FetchReason::Damaged => pb::FetchFailureReason::Damaged,
        FetchReason::Older => pb::FetchFailureReason::Older,
        FetchReason::NoSpace => pb::FetchFailureReason::NoSpace,
        FetchReason::Other => pb::FetchFailureReason::Other,
    };
    pb::FetchFailure {
        chunk: replica.chunk().raw(),
        index: replica.index().into(),
        source: failed.source.clone(),
        reason: reason.into(),
    }
}

#[cfg(test)]
mod tests;
