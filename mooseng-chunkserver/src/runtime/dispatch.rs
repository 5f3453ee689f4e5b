//! Dispatches the leader's commands to the disk threads. Commands are dropped when a queue is full; the leader resends
//! each until a report confirms it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use mooseng_types::{CellId, ReplicaId};

use mooseng_protocol::pb;

use crate::control::command::{self, Command, QuarantineTarget, ReconcileTarget};
use crate::copy_events::{CopyEvent, CopyEvents};
use crate::runtime::connection::Service;
use crate::runtime::fetcher::Fetcher;
use crate::runtime::housekeeping::start_scrubber;
use crate::scheduler::RepairMode;
use crate::store::Store;

/// Copies that one disk job quarantines singly: enough to be fast, few enough to let other jobs interleave.
const QUARANTINE_BATCH: usize = 64;
/// Copies per disk job if they share their syncs or need none.
const SHARED_BATCH: usize = 1024;

/// The command dispatcher.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    service: Arc<Service>,
    fetcher: Arc<Fetcher>,
}

impl Dispatcher {
    /// Creates the dispatcher.
    pub(crate) fn new(service: Arc<Service>, fetcher: Arc<Fetcher>) -> Self {
        Self { service, fetcher }
    }

    /// Records that the leader of some cell has replied to a heartbeat, and does the periodic work of the fetcher.
    pub(crate) fn leader_replied(&self) {
        let now_us = self.service.clock.monotonic().as_micros() as u64;
        self.service.counters.leader_replied_us.store(now_us, Ordering::Relaxed);
        self.fetcher.close_idle();
        // A fetch that waits for its disk does not count against the network link, so others may start even if none has
        // ended.
        self.fetcher.start_queued();
    }

    /// Applies the cluster-wide settings from a heartbeat reply.
    pub(crate) fn apply_settings(&self, reply: &pb::HeartbeatReply) {
        self.learn_regions(reply.regions.as_ref());
        self.service.peer_probes.set_peers(&reply.probe_peers);
        for (number, disk) in (0..).zip(self.service.store.disks().iter()) {
            disk.latency().is_slow = reply.slow_disks.contains(&number);
        }
        self.service.balance_percent.store(reply.balance_percent, Ordering::Relaxed);
        self.fetcher.set_rate(reply.fetch_bytes_per_s);
        let mode = if reply.fetch_gives_way { RepairMode::Yielding } else { RepairMode::Unthrottled };
        for pool in self.service.pools.iter() {
            pool.set_repair_mode(mode);
        }
    }

    /// Returns the service on which the commands act.
    pub(crate) fn service(&self) -> &Service {
        &self.service
    }

    /// Returns the chunks whose fetches are progressing.
    pub(crate) fn fetching(&self) -> Vec<u64> {
        self.fetcher.progress.chunks(self.service.clock.monotonic())
    }

    /// Derives the network timers from a master's description of the regions.
    pub(crate) fn learn_regions(&self, regions: Option<&pb::RegionMap>) {
        self.service.round_trip.learn(regions);
    }

    /// Dispatches a push from a master without blocking, for the cells in which that master is obeyed.
    pub(crate) fn dispatch(&self, kind: u16, body: &Bytes, is_obeyed: impl Fn(CellId) -> bool) {
        let Some(command) = Command::decode(kind, body) else { return };
        // A deposed leader may not know that it is, and must not delete or replace copies.
        let Some(command) = command.limited_to(is_obeyed) else { return };
        match command {
            Command::Copy(replica, command) => self.fetcher.enqueue(replica, *command),
            Command::Verify(replicas) => self.verify(replicas),
            Command::Quarantine(copies, keep_s) => self.quarantine(copies, keep_s),
            Command::Delete(replicas) => {
                self.run_per_disk(&replicas, SHARED_BATCH, |replica| *replica, command::delete_all)
            }
            Command::Describe(shards) => {
                self.run_per_disk(&shards, QUARANTINE_BATCH, |shard| *shard, command::describe_all)
            }
            Command::Reconcile(target) => self.reconcile(target),
            Command::Measure(replica, opened) => self.measure(replica, opened),
            Command::Void(voiding) => self.service.store.voided_tokens.set(voiding),
        }
    }

    /// Has the scrubbers of their disks verify copies, and report them.
    fn verify(&self, replicas: Vec<ReplicaId>) {
        let Service { store, events, scrubbers, .. } = &*self.service;
        let mut disks = BTreeSet::new();
        for replica in replicas {
            if let Some(disk) = command::verify(store, events, scrubbers, replica) {
                disks.insert(disk);
            }
        }
        for disk in disks {
            start_scrubber(&self.service, disk);
        }
    }

    fn quarantine(&self, copies: Vec<QuarantineTarget>, keep_s: u64) {
        let until_unix_s = self.service.now().unix_s.saturating_add(keep_s);
        let act = move |store: &Store, events: &CopyEvents, batch: &[QuarantineTarget]| {
            command::quarantine_all(store, events, batch, until_unix_s)
        };
        let (packed, others): (Vec<_>, Vec<_>) =
            copies.into_iter().partition(|copy| self.service.store.may_bundle(copy.replica));
        self.run_per_disk(&packed, SHARED_BATCH, |copy| copy.replica, act);
        self.run_per_disk(&others, QUARANTINE_BATCH, |copy| copy.replica, act);
    }

    fn reconcile(&self, target: ReconcileTarget) {
        let now = self.service.now().mono;
        let act = move |store: &Store, events: &CopyEvents, batch: &[ReconcileTarget]| {
            for target in batch {
                command::reconcile(store, events, target, now);
            }
        };
        self.run_per_disk(&[target], 1, |target| target.replica, act);
    }

    fn measure(&self, replica: ReplicaId, opened: u64) {
        let act = move |store: &Store, events: &CopyEvents, _: &[ReplicaId]| {
            command::measure(store, events, replica, opened)
        };
        self.run_per_disk(&[replica], 1, |replica| *replica, act);
    }

    /// Runs `act` for batches of up to `batch_max` copies on their disk's threads. Missing copies are reported lost.
    fn run_per_disk<T: Clone + Send + 'static>(
        &self,
        targets: &[T],
        batch_max: usize,
        replica_of: impl Fn(&T) -> ReplicaId,
        act: impl Fn(&Store, &CopyEvents, &[T]) + Copy + Send + 'static,
    ) {
        let Service { store, events, pools, .. } = &*self.service;
        let mut by_disk: Vec<Vec<T>> = pools.iter().map(|_| Vec::new()).collect();
        for target in targets {
            let replica = replica_of(target);
            let Some(chunk) = store.find(replica) else {
                // Without a report, the leader would resend the command forever.
                events.record(replica, CopyEvent::Lost);
                continue;
            };
            if let Some(disk_targets) = by_disk.get_mut(store.disk_index(&chunk)) {
                disk_targets.push(target.clone());
            }
        }

        for (pool, disk_targets) in pools.iter().zip(by_disk) {
            for batch in disk_targets.chunks(batch_max) {
                let batch = batch.to_vec();
                let service = Arc::clone(&self.service);
                let queued = pool.submit_background(move || act(&service.store, &service.events, &batch));
                if queued.is_err() {
                    tracing::warn!("a disk's queue is full; dropped a command that the leader will resend");
                    break;
                }
            }
        }
    }
}
