//! The heartbeat state machine: decides what to send to a master and interprets its replies, without sockets or clocks.
//! Every master receives heartbeats; only the leader receives chunk reports.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::status::CallError;
use mooseng_types::ReplicaId;

use crate::config::Config;
use crate::control::marks::Marks;
use crate::copy_events::{CopyEvent, CopyEvents, FailedFetch, FetchReason, PendingReport, Subscription};
use crate::scrub::scrubber::Scrubbers;
use crate::service::disk_admin::disk_status;
use crate::store::{CopyInfo, Salvageable, Store};

/// Maximum copies per report.
const REPORT_MAX: usize = 10_000;
/// Maximum incremental reports between two heartbeats.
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
    /// The unsent pages of a full report.
    pages: VecDeque<pb::ChunkReportRequest>,
    /// The events in the report in flight.
    in_flight: Option<PendingReport>,
    /// The fetch failures in the report in flight.
    failed_in_flight: Vec<(ReplicaId, FailedFetch)>,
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
        if self.phase == Phase::Register && self.registered {
            self.phase = Phase::Beat;
        }
        let server = reporter.number.load(Ordering::Acquire);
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

    fn next_report(&mut self, reporter: &Reporter, server: u32) -> Option<pb::ChunkReportRequest> {
        if self.pages.is_empty() {
            let subscription = self.subscription.as_ref()?;
            match subscription.take(REPORT_MAX) {
                PendingReport::Full => self.queue_full_report(reporter, server),
                PendingReport::Incremental(events) => {
                    let failed = subscription.take_failed(REPORT_MAX);
                    if events.is_empty() && failed.is_empty() {
                        return None;
                    }
                    let mut report = pb::ChunkReportRequest { server, ..Default::default() };
                    report.failed = failed.iter().map(fetch_failure).collect();
                    self.failed_in_flight = failed;
                    for (chunk, bytes) in subscription.take_imported() {
                        report.imported.push(pb::ImportTraffic { chunk: chunk.raw(), bytes });
                    }
                    for &(replica, event) in &events {
                        match event {
                            CopyEvent::Present { version, in_doubt, verified } => {
                                let chunk = reporter.store.find(replica);
                                let copy = CopyInfo::new(replica, chunk.as_ref(), version, in_doubt);
                                report.chunks.push(status(&copy, verified));
                            }
                            CopyEvent::Lost if replica.is_full_copy() => {
                                report.lost.push(replica.chunk().raw())
                            }
                            CopyEvent::Lost => report.lost_parts.push(replica.into()),
                        }
                    }
                    let lost = events.iter().filter(|(_, event)| *event == CopyEvent::Lost);
                    let salvageable = lost
                        .filter_map(|(replica, _)| Some((*replica, reporter.store.salvageable(*replica)?)));
                    report.damaged = salvageable.map(|damaged_copy| damaged(&damaged_copy)).collect();
                    self.in_flight = Some(PendingReport::Incremental(events));
                    return Some(report);
                }
            }
        }
        self.in_flight = Some(PendingReport::Full);
        self.pages.pop_front()
    }

    /// Queues a full report. It covers earlier events; later ones follow it.
    fn queue_full_report(&mut self, reporter: &Reporter, server: u32) {
        let unreported = self.subscription.get_or_insert_with(|| reporter.events.subscribe()).take_all();
        let verified =
            |copy: &CopyInfo| unreported.get(&copy.replica).is_some_and(|it| it.verifies(copy.version));
        let page = |copies: &[CopyInfo]| pb::ChunkReportRequest {
            server,
            full: true,
            chunks: copies.iter().map(|copy| status(copy, verified(copy))).collect(),
            ..Default::default()
        };
        let copies = reporter.store.list();
        tracing::info!(copies = copies.len(), "sending a full chunk report to the leader");
        self.pages = copies.chunks(REPORT_MAX).map(page).collect();
        for replicas in reporter.store.list_salvageable().chunks(REPORT_MAX) {
            let damaged = replicas.iter().map(damaged).collect();
            self.pages.push_back(pb::ChunkReportRequest { damaged, ..page(&[]) });
        }
        if self.pages.is_empty() {
            self.pages.push_back(page(&[]));
        }
        if let Some(last) = self.pages.back_mut() {
            last.last = true;
        }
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
        (self.beats, self.reports) = (self.beats.wrapping_add(1), 0);
        self.registered &= !reply.register_again;
        reporter.store.set_packing(reply.packing);
        reporter.marks.observe(&reply.marks);
        self.phase = if reply.leader { Phase::Report } else { Phase::Idle { leader: false } };
        if !reply.leader {
            self.subscription = None;
        } else if reply.want_full_report || self.subscription.is_none() {
            self.queue_full_report(reporter, reporter.number.load(Ordering::Acquire));
        }
    }

    /// Handles the outcome of a report, requeuing it unless it arrived.
    pub fn on_report_result(&mut self, arrived: bool) {
        if let Some(sent) = self.in_flight.take()
            && !arrived
        {
            self.pages.clear();
            if let Some(subscription) = &self.subscription {
                subscription.requeue(sent);
            }
        }
        let failed = std::mem::take(&mut self.failed_in_flight);
        if let Some(subscription) = self.subscription.as_ref().filter(|_| !arrived) {
            subscription.requeue_failed(failed);
        }
    }

    /// Has a heartbeat follow a series of incremental reports. Over a long link new events arrive during every report,
    /// and a busy server would never report its disks.
    pub(crate) fn yield_to_heartbeat(&mut self) {
        self.reports += 1;
        if self.reports >= REPORTS_PER_BEAT && self.pages.is_empty() {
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

fn status(copy: &CopyInfo, verified: bool) -> pb::CopyStatus {
    pb::CopyStatus {
        chunk: copy.replica.chunk().raw(),
        version: copy.version.raw(),
        in_doubt: copy.in_doubt,
        part: copy.replica.index().into(),
        verified,
        leaving: copy.leaving,
        sketch: copy.sketch.map(|sketch| u32::from_le_bytes(sketch.0)),
    }
}

fn damaged((replica, damaged_copy): &(ReplicaId, Salvageable)) -> pb::DamagedReplica {
    pb::DamagedReplica {
        chunk: replica.chunk().raw(),
        index: replica.index().into(),
        version: damaged_copy.version.raw(),
        bad_blocks: damaged_copy.bad_blocks.clone(),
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
mod tests {
    use mooseng_types::{ChunkId, ChunkVersion, ClusterId};

    use super::*;

    fn reporter() -> Reporter {
        let events = Arc::<CopyEvents>::default();
        let store = Store::open(Vec::new(), ClusterId::from_bytes([1; 16]), 0, Arc::clone(&events)).unwrap();
        Reporter {
            store: Arc::new(store),
            events,
            scrubbers: Arc::default(),
            uuid: [1; 16],
            name: "s".into(),
            topology: Topology { labels: vec!["A".into()], ..Topology::default() },
            address: "s:1".into(),
            number: AtomicU32::new(0),
            marks: Marks::default(),
            rpc_metrics: Arc::default(),
        }
    }

    fn report(message: MasterMessage) -> pb::ChunkReportRequest {
        match message {
            MasterMessage::Report(report) => report,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn every_tenth_heartbeat_carries_rpc_metrics() {
        let reporter = reporter();
        let mut state = HeartbeatState::default();
        assert!(matches!(state.next(&reporter), MasterMessage::Register(_)));
        state.on_register_reply(&reporter, Ok(pb::RegisterServerReply { server: 4 })).unwrap();
        let mut sent = Vec::new();
        for beat in 0..21 {
            match state.next(&reporter) {
                MasterMessage::Beat(request) => {
                    sent.extend(request.door.map(|metrics| (beat, metrics.strangers)))
                }
                other => panic!("{other:?}"),
            }
            state.on_heartbeat_reply(&reporter, &pb::HeartbeatReply::default());
            reporter.rpc_metrics.rejections().unauthenticated(&"peer", &"why");
            state.start_round();
        }
        assert_eq!(sent, [(0, 0), (10, 10), (20, 20)]);
    }

    #[test]
    fn server_registers_again_on_request() {
        let (reporter, mut state) = (reporter(), HeartbeatState::default());
        let registers = |state: &mut HeartbeatState| match state.next(&reporter) {
            MasterMessage::Register(request) => request.labels == ["A"],
            _ => false,
        };
        assert!(registers(&mut state));
        state.on_register_reply(&reporter, Ok(pb::RegisterServerReply { server: 1 })).unwrap();
        state.on_heartbeat_reply(&reporter, &pb::HeartbeatReply::default());
        state.start_round();
        assert!(!registers(&mut state));
        state.on_heartbeat_reply(
            &reporter,
            &pb::HeartbeatReply { register_again: true, ..Default::default() },
        );
        state.start_round();
        assert!(registers(&mut state));
    }

    #[test]
    fn reports_go_only_to_leader_and_are_resent_on_failure() {
        let reporter = reporter();
        let mut state = HeartbeatState::default();
        assert!(matches!(state.next(&reporter), MasterMessage::Register(_)));
        state.on_register_reply(&reporter, Err(CallError::NotLeader { leader: None })).unwrap();
        assert!(matches!(state.next(&reporter), MasterMessage::Wait), "it has no number yet");
        state.start_round();
        assert!(matches!(state.next(&reporter), MasterMessage::Register(_)));
        state.on_register_reply(&reporter, Ok(pb::RegisterServerReply { server: 4 })).unwrap();
        assert!(matches!(state.next(&reporter), MasterMessage::Beat(beat) if beat.server == 4));

        let present =
            CopyEvent::Present { version: ChunkVersion::from_raw(3), in_doubt: true, verified: true };
        let whole = ReplicaId::full_copy(ChunkId::from_raw(9));
        let shards = [1, 2].map(|index| ReplicaId::new(whole.chunk(), index).unwrap());
        state.on_heartbeat_reply(&reporter, &pb::HeartbeatReply::default());
        assert!(matches!(state.next(&reporter), MasterMessage::Wait));
        state.start_round();
        assert!(matches!(state.next(&reporter), MasterMessage::Beat(_)));
        let leader_reply = || pb::HeartbeatReply { leader: true, ..Default::default() };
        state.on_heartbeat_reply(&reporter, &leader_reply());
        let full = report(state.next(&reporter));
        assert!(full.full && full.last && full.chunks.is_empty(), "a new leader gets a full report first");
        state.on_report_result(true);

        reporter.events.record(whole, present);
        reporter.events.record(shards[0], present);
        reporter.events.record(shards[1], CopyEvent::Lost);
        let failed = FailedFetch { source: "s:2".into(), reason: FetchReason::Damaged };
        reporter.events.fetch_failed(shards[0], &failed);
        for arrived in [false, true] {
            let report = report(state.next(&reporter));
            let status = |index| pb::CopyStatus {
                chunk: 9,
                version: 3,
                in_doubt: true,
                part: index,
                verified: true,
                leaving: false,
                sketch: None,
            };
            assert_eq!(report.chunks, [status(0), status(1)]);
            let failed = pb::FetchFailure { chunk: 9, index: 1, source: "s:2".into(), reason: 2 };
            assert_eq!(report.failed, [failed]);
            assert_eq!((report.lost, report.lost_parts), (vec![], vec![pb::PartRef { chunk: 9, index: 2 }]));
            state.on_report_result(arrived);
        }
        assert!(matches!(state.next(&reporter), MasterMessage::Wait));

        state.on_heartbeat_reply(
            &reporter,
            &pb::HeartbeatReply { leader: true, want_full_report: true, ..Default::default() },
        );
        for _ in 0..2 {
            let full = report(state.next(&reporter));
            assert!(full.full && full.last);
            state.on_report_result(false);
        }
    }
}
