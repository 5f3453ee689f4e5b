//! The master's metrics and readiness.
//!
//! The event loop publishes its readiness on every tick. A scrape asks it for a [`Report`], and reports only the atomic
//! counters if the loop does not answer in time.

mod cells;
mod cluster;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_env::metrics::{Daemon, Source};
use mooseng_protocol::pb;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_types::metrics::{Counter, Histogram, Samples};
use parking_lot::Mutex;
use prost::Message;

use crate::core::{MasterCore, Now};
use crate::service::Report;

/// How long a scrape waits for the event loop. A loop that has not run for this long is not ready.
const STALL_MAX: Duration = Duration::from_secs(2);
/// The least time between two reports, so that frequent scrapes cannot occupy the loop.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// A master that has more committed entries to apply is not ready.
const UNAPPLIED_MAX: u64 = 10_000;

mooseng_types::define_metrics! {
    STALL = Gauge "mooseng_master_loop_stall_seconds" [] "The time since the event loop's last tick, which is due every 10 ms.";
    TURN = Histogram "mooseng_master_loop_turn_duration_seconds" [] "The time that a turn of the event loop took, without its wait for events.";
    LOG_WRITE = Histogram "mooseng_raft_log_write_duration_seconds" [] "The time to append a batch to the log and sync it.";
    FLUSH = Histogram "mooseng_metadata_flush_duration_seconds" [] "The time to write a batch of rows to the store.";
    LEADER_CHANGES = Counter "mooseng_raft_leader_changes_total" [] "The terms in which this master has seen a leader.";
    IS_LEADER = Gauge "mooseng_raft_is_leader" [] "1 if this master leads.";
    HAS_LEADER = Gauge "mooseng_raft_has_leader" [] "1 if this master knows a leader.";
    TERM = Gauge "mooseng_raft_term" [] "The current term.";
    LAST = Gauge "mooseng_raft_last_index" [] "The last entry in this master's log.";
    COMMIT = Gauge "mooseng_raft_commit_index" [] "The last entry known to be committed.";
    APPLIED = Gauge "mooseng_raft_applied_index" [] "The last entry applied.";
    HITS = Counter "mooseng_metadata_cache_hits_total" [table] "Rows found in the [metadata cache](metadata-cache.md).";
    MISSES = Counter "mooseng_metadata_cache_misses_total" [table] "Rows read from the store.";
    LOAD = Counter "mooseng_metadata_cache_load_seconds_total" [table] "The time that those reads took.";
    EVICTIONS = Counter "mooseng_metadata_cache_evictions_total" [table] "Rows evicted.";
    CACHED = Gauge "mooseng_metadata_cache_bytes" [table] "The size of the cached rows.";
    CAPACITY = Gauge "mooseng_metadata_cache_capacity_bytes" [table] "The limit on that size.";
    LEASES = Gauge "mooseng_leases" [kind] "On the leader: `read` leases, and each `delegation`, including expired ones that are not yet removed.";
    RECALLS = Counter "mooseng_lease_recalls_total" [kind] "Invalidations of an `inode`, and recalls of a `chunk` write lease.";
    RECALLS_PENDING = Gauge "mooseng_lease_recalls_pending" [kind] "On the leader: those that are still outstanding.";
    WAITING = Gauge "mooseng_lease_waiting_requests" [] "On the leader: requests that wait for a recall.";
    LOCKS = Gauge "mooseng_locks" [state] "On the leader: file locks that are `held` or `waiting`, except those under delegations.";
    LOCK_DELEGATIONS = Gauge "mooseng_lock_delegations" [] "On the leader: files whose locks a client keeps.";
    LOCK_RECALLS = Counter "mooseng_lock_recalls_total" [] "Recalls of lock delegations.";
    LOCK_REVOCATIONS = Counter "mooseng_lock_revocations_total" [] "Files on which a lapsed session lost its locks, or `mooseng lock break` took them.";
    LOCK_DEADLOCKS = Counter "mooseng_lock_deadlocks_total" [] "Lock requests that the leader refused with `EDEADLK`.";
}

/// The state that the event loop shares with the monitoring endpoint.
pub(super) struct Monitor {
    clock: Arc<dyn Clock>,
    rpc: Arc<RpcMetrics>,
    log_writes: Arc<Histogram>,
    flushes: Arc<Histogram>,
    turns: Histogram,
    leader_changes: Counter,
    /// The last term in which a leader was known.
    led_term: AtomicU64,
    /// Never held while waiting or working.
    state: Mutex<State>,
}

struct State {
    ticked: Duration,
    readiness: Result<(), &'static str>,
    /// The scrape that waits for a report.
    wanted: Option<SyncSender<Report>>,
    next_report: Duration,
}

impl Monitor {
    pub(super) fn new(
        clock: Arc<dyn Clock>,
        rpc: Arc<RpcMetrics>,
        log_writes: Arc<Histogram>,
        flushes: Arc<Histogram>,
    ) -> Self {
        let state = State {
            ticked: clock.monotonic(),
            readiness: Err("starting"),
            wanted: None,
            next_report: Duration::ZERO,
        };
        let leader_changes = Counter::default();
        let led_term = AtomicU64::new(0);
        let turns = Histogram::default();
        Self { clock, rpc, log_writes, flushes, turns, leader_changes, led_term, state: Mutex::new(state) }
    }

    pub(super) fn record_turn(&self, took: Duration) {
        self.turns.record(took);
    }

    /// Publishes the readiness, and answers a waiting scrape.
    pub(super) fn tick(&self, core: &mut MasterCore, now: Now) {
        let node = core.node();
        if node.leader().is_some() {
            let previous_term = self.led_term.swap(node.term(), Relaxed);
            if previous_term != node.term() {
                self.leader_changes.add(1);
            }
        }
        let readiness = readiness(core);
        let mut state = self.state.lock();
        state.ticked = now.mono;
        state.readiness = readiness;
        if now.mono >= state.next_report
            && let Some(scrape) = state.wanted.take()
        {
            state.next_report = now.mono + REPORT_INTERVAL;
            drop(state);
            // The scrape may have given up.
            drop(scrape.try_send(core.service.report(&mut core.groups, now)));
        }
    }

    fn stall(&self) -> Duration {
        let ticked = self.state.lock().ticked;
        self.clock.monotonic().saturating_sub(ticked)
    }
}

fn readiness(core: &MasterCore) -> Result<(), &'static str> {
    let group = core.groups().root();
    let node = core.node();
    if group.is_removed() || !node.is_member() {
        Err("not a member of the master group")
    } else if node.leader().is_none() {
        Err("no leader")
    } else if node.commit_index().saturating_sub(group.state().applied_index()) > UNAPPLIED_MAX {
        Err("applying the log")
    } else {
        Ok(())
    }
}

impl Source for Monitor {
    fn collect(&self, samples: &mut Samples) {
        let (sender, receiver) = sync_channel(1);
        self.state.lock().wanted = Some(sender);
        if let Ok(report) = receiver.recv_timeout(STALL_MAX) {
            export_raft(&report, samples);
            export_leases(&report, samples);
            export_locks(&report, samples);
            let map = decode::<pb::CellMap>(report.cells.as_deref()).unwrap_or_default();
            cells::export(&map, &report.led, samples);
            if let Some(status) = decode::<pb::ClusterStatusReply>(report.status.as_deref()) {
                export_cache(&status.cache, samples);
                cluster::export(&report, status, &map, samples);
            }
        }
        self.rpc.snapshot().export(Daemon::Master.name(), samples);
        samples.set(&STALL, &[], self.stall());
        samples.set(&TURN, &[], self.turns.value());
        samples.set(&LOG_WRITE, &[], self.log_writes.value());
        samples.set(&FLUSH, &[], self.flushes.value());
        samples.set(&LEADER_CHANGES, &[], self.leader_changes.get());
    }

    fn readiness(&self) -> Result<(), &'static str> {
        if self.stall() > STALL_MAX { Err("the event loop is stalled") } else { self.state.lock().readiness }
    }
}

fn decode<M: Message + Default>(reply: Option<&[u8]>) -> Option<M> {
    M::decode(reply?).ok()
}

fn export_raft(report: &Report, samples: &mut Samples) {
    samples.set(&IS_LEADER, &[], report.leads);
    samples.set(&HAS_LEADER, &[], report.has_leader);
    samples.set(&TERM, &[], report.term);
    samples.set(&LAST, &[], report.last_index);
    samples.set(&COMMIT, &[], report.commit_index);
    samples.set(&APPLIED, &[], report.applied_index);
}

fn export_leases(report: &Report, samples: &mut Samples) {
    let leases = report.leases;
    let (write_recalls_pending, write_recalls) = report.write_recalls;
    samples.set(&RECALLS, &["inode"], leases.invalidations);
    samples.set(&RECALLS, &["chunk"], write_recalls);
    if report.leads {
        samples.set(&LEASES, &["read"], leases.read);
        samples.set(&LEASES, &["delegation"], leases.delegations);
        samples.set(&RECALLS_PENDING, &["inode"], leases.unacknowledged);
        samples.set(&RECALLS_PENDING, &["chunk"], write_recalls_pending);
        samples.set(&WAITING, &[], report.waiting);
    }
}

fn export_locks(report: &Report, samples: &mut Samples) {
    let (usage, waiting, counts) = report.locks;
    samples.set(&LOCK_RECALLS, &[], counts.recalls);
    samples.set(&LOCK_REVOCATIONS, &[], counts.revocations);
    samples.set(&LOCK_DEADLOCKS, &[], counts.deadlocks);
    if report.leads {
        samples.set(&LOCKS, &["held"], usage.locks);
        samples.set(&LOCKS, &["waiting"], waiting);
        samples.set(&LOCK_DELEGATIONS, &[], usage.delegations);
    }
}

fn export_cache(tables: &[pb::CacheStatus], samples: &mut Samples) {
    for table in tables {
        let labels = [table.table.as_str()];
        samples.set(&HITS, &labels, table.hits);
        samples.set(&MISSES, &labels, table.misses);
        samples.set(&LOAD, &labels, Duration::from_micros(table.load_us));
        samples.set(&EVICTIONS, &labels, table.evictions);
        samples.set(&CACHED, &labels, table.bytes);
        samples.set(&CAPACITY, &labels, table.capacity_bytes);
    }
}

#[cfg(test)]
mod tests {
    use mooseng_env::SystemClock;

    use super::*;

    #[test]
    fn stalled_loop_leaves_the_atomic_counters() {
        let monitor =
            Monitor::new(Arc::new(SystemClock::default()), Arc::default(), Arc::default(), Arc::default());
        monitor.state.lock().readiness = Ok(());
        let mut samples = Samples::default();
        monitor.collect(&mut samples);
        assert!(samples.get(LOG_WRITE.name, &[]).is_some() && samples.get(TERM.name, &[]).is_none());
        assert_eq!(monitor.readiness(), Err("the event loop is stalled"));
    }
}
