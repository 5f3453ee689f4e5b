//! The chunkserver's metrics and readiness. They come from memory, so a hung disk does not delay them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mooseng_env::metrics::{Daemon, Source};
use mooseng_protocol::{health, pb};
use mooseng_types::metrics::Samples;

use crate::mmap::MAPPED_BYTES;
use crate::runtime::connection::Service;
use crate::runtime::fetcher::Fetcher;
use crate::service::disk_admin::disk_status;
use crate::store::{ChunkDisk, Operation, Shortage};

/// How long after a due heartbeat a server without a reply from the leader is still ready. It outlasts a failover.
const LEADER_GRACE: Duration = Duration::from_secs(5);

mooseng_types::define_metrics! {
    RECEIVED = Counter "mooseng_chunkserver_received_bytes_total" [] "Chunk data received in requests.";
    SENT = Counter "mooseng_chunkserver_sent_bytes_total" [] "Chunk data sent in replies.";
    COPIED = Counter "mooseng_chunkserver_copied_bytes_total" [] "Data that this server has copied for `copy_file_range`.";
    ZERO_COPY = Counter "mooseng_chunkserver_zero_copy_bytes_total" [path] "Data sent with `sendfile`, or verified and encoded in place with `mmap`.";
    ERASURE = Counter "mooseng_chunkserver_erasure_bytes_total" [shard] "`parity` computed, and `data` rebuilt from other shards.";
    FETCHED = Counter "mooseng_repair_fetched_bytes_total" [] "Data fetched for repair, rebalancing, draining and encoding.";
    FETCHES = Counter "mooseng_repair_fetches_total" [outcome] "Fetches of a copy or shard that are `done` or have `failed`.";
    FETCHES_PENDING = Gauge "mooseng_repair_fetches_pending" [state] "Fetches that are `queued` or `running`.";
    CAPACITY = Gauge "mooseng_disk_capacity_bytes" [disk] "The size of the disk's file system.";
    FREE = Gauge "mooseng_disk_free_bytes" [disk] "The space that new copies may take, excluding the reserve.";
    COPIES = Gauge "mooseng_disk_copies" [disk] "The copies and shards on it.";
    QUARANTINE = Gauge "mooseng_disk_quarantine_bytes" [disk] "The size of its quarantine.";
    PACKED = Gauge "mooseng_disk_packed_copies" [disk] "The copies on it that are in containers.";
    CONTAINER_BYTES = Gauge "mooseng_disk_container_bytes" [disk] "The size of its containers.";
    CONTAINER_WASTE = Gauge "mooseng_disk_container_waste_bytes" [disk] "The part of that size that compaction can free.";
    COMPACTED = Counter "mooseng_disk_compacted_bytes_total" [disk] "Data that compaction has moved between containers.";
    UNPACKED = Counter "mooseng_disk_unpacked_copies_total" [disk] "Copies moved from a container to files of their own.";
    FAILED = Gauge "mooseng_disk_failed" [disk] "1 if it has failed.";
    SLOW = Gauge "mooseng_disk_slow" [disk] "1 if the leader has found it slow, or it hangs.";
    FULL = Gauge "mooseng_disk_full" [disk, cause] "1 if it takes no new copies: for lack of `bytes` or `inodes`, or because its file system has `refused` data.";
    MODE = Gauge "mooseng_disk_mode" [disk, mode] "1 for the mode that an administrator has set: `read-write`, `read-only` or `draining`.";
    FREE_INODES = Gauge "mooseng_disk_free_inodes" [disk] "The free inodes of its file system, if that counts them.";
    READ = Counter "mooseng_disk_read_bytes_total" [disk] "Data read from its files, also from the page cache. Short-circuit and `mmap` reads are not counted.";
    WRITTEN = Counter "mooseng_disk_written_bytes_total" [disk] "Data written to its files.";
    CALLS = Counter "mooseng_disk_operations_total" [disk, operation] "Calls to its file system: `read`, `write`, `sync` and `metadata`.";
    CALL_TIME = Counter "mooseng_disk_operation_seconds_total" [disk, operation] "The sum of their durations.";
    ERRORS = Counter "mooseng_disk_errors_total" [disk, cause] "Calls that have failed: for lack of `space`, or with an `io` error.";
    DAMAGED = Counter "mooseng_disk_damaged_copies_total" [disk] "Copies moved aside as damaged, whether a read or a scrub found them.";
    VERIFIED = Counter "mooseng_scrub_verified_bytes_total" [disk] "Data verified by scrubbing or on the leader's request.";
    PROGRESS = Gauge "mooseng_scrub_progress_ratio" [disk] "The progress of the current pass, from 0 to 1.";
    COMPLETED = Gauge "mooseng_scrub_completed_timestamp_seconds" [disk] "The end of the last pass, in Unix time; 0 if none has ended.";
    PERIOD = Gauge "mooseng_scrub_period_seconds" [disk] "The planned duration of a pass; 0 if scrubbing is disabled.";
}

/// The parts of a running server that the monitoring endpoint reads.
pub(crate) struct Monitor {
    pub(crate) service: Arc<Service>,
    pub(crate) fetcher: Arc<Fetcher>,
    pub(crate) heartbeat: Duration,
}

impl Source for Monitor {
    fn collect(&self, samples: &mut Samples) {
        let rpc = self.service.rpc_metrics.snapshot();
        let counters = &self.service.counters;
        rpc.export(Daemon::Chunkserver.name(), samples);
        samples.set(&RECEIVED, &[], rpc.moved.received);
        samples.set(&SENT, &[], rpc.moved.sent);
        samples.set(&COPIED, &[], counters.copied_bytes.get());
        samples.set(&ZERO_COPY, &["sendfile"], rpc.moved.shortcut);
        samples.set(&ZERO_COPY, &["mmap"], MAPPED_BYTES.get());
        samples.set(&ERASURE, &["parity"], mooseng_erasure::computed_parity_bytes());
        samples.set(&ERASURE, &["data"], mooseng_erasure::rebuilt_data_bytes());
        samples.set(&FETCHED, &[], counters.fetched_bytes.get());
        samples.set(&FETCHES, &["done"], counters.fetches_done.get());
        samples.set(&FETCHES, &["failed"], counters.fetches_failed.get());
        let (queued, running) = self.fetcher.pending();
        samples.set(&FETCHES_PENDING, &["queued"], queued);
        samples.set(&FETCHES_PENDING, &["running"], running);
        self.collect_disks(samples);
    }

    fn readiness(&self) -> Result<(), &'static str> {
        let Service { store, events, counters, clock, .. } = &*self.service;
        let replied = Duration::from_micros(counters.leader_replied_us.load(Ordering::Relaxed));
        if events.stopping() {
            Err("stopping")
        } else if store.disks().iter().all(|disk| disk.failed()) {
            Err("no usable disk")
        } else if replied.is_zero() || clock.monotonic() > replied + self.heartbeat + LEADER_GRACE {
            Err("no contact with a leader")
        } else {
            Ok(())
        }
    }
}

impl Monitor {
    fn collect_disks(&self, samples: &mut Samples) {
        let Service { store, scrubbers, .. } = &*self.service;
        for (status, disk) in disk_status(store, scrubbers)
            .iter()
            .zip(store.disks().iter())
            .filter(|(_, disk)| !disk.is_retired())
        {
            if status.state() == pb::DiskState::Removed {
                continue;
            }
            let labels = [status.path.as_str()];
            samples.set(&CAPACITY, &labels, status.total_bytes);
            samples.set(&FREE, &labels, status.free_bytes);
            samples.set(&COPIES, &labels, status.chunks);
            samples.set(&QUARANTINE, &labels, status.quarantine_bytes);
            let packs = disk.pack_totals();
            samples.set(&PACKED, &labels, packs.copies);
            samples.set(&CONTAINER_BYTES, &labels, packs.bytes);
            samples.set(&CONTAINER_WASTE, &labels, packs.waste_bytes);
            samples.set(&COMPACTED, &labels, packs.compacted_bytes);
            samples.set(&UNPACKED, &labels, disk.unpacked_copies());
            samples.set(&FAILED, &labels, status.failed);
            samples.set(&DAMAGED, &labels, disk.damaged_copies.get());
            samples.set(&VERIFIED, &labels, disk.verified_bytes.get());
            samples.set(&PROGRESS, &labels, f64::from(status.scrub_done_permille) / 1000.0);
            samples.set(&COMPLETED, &labels, status.last_complete_unix_s);
            samples.set(&PERIOD, &labels, status.scrub_period_s);
            collect_state(samples, status, disk);
            collect_io(samples, &status.path, disk);
        }
    }
}

fn collect_state(samples: &mut Samples, status: &pb::DiskStatus, disk: &ChunkDisk) {
    let path = status.path.as_str();
    samples.set(&SLOW, &[path], disk.is_slow() || status.stalled);
    let shortage = disk.space().shortage();
    let is_full = !status.failed && health::is_disk_full(status.total_bytes, status.free_bytes);
    samples.set(&FULL, &[path, "bytes"], is_full && shortage.is_none());
    samples.set(&FULL, &[path, "inodes"], shortage == Some(Shortage::Inodes));
    samples.set(&FULL, &[path, "refused"], shortage == Some(Shortage::Refused));
    samples.set(&MODE, &[path, "read-write"], status.state() == pb::DiskState::ReadWrite);
    samples.set(&MODE, &[path, "read-only"], status.state() == pb::DiskState::ReadOnly);
    samples.set(&MODE, &[path, "draining"], status.state() == pb::DiskState::Draining);
    if let Some((_, free)) = disk.space().inodes() {
        samples.set(&FREE_INODES, &[path], free);
    }
}

fn collect_io(samples: &mut Samples, path: &str, disk: &ChunkDisk) {
    let meter = disk.meter();
    samples.set(&READ, &[path], meter.read_bytes.get());
    samples.set(&WRITTEN, &[path], meter.written_bytes.get());
    for operation in Operation::ALL {
        let (calls, time) = meter.calls(operation);
        samples.set(&CALLS, &[path, operation.name()], calls);
        samples.set(&CALL_TIME, &[path, operation.name()], time.as_secs_f64());
    }
    samples.set(&ERRORS, &[path, "space"], meter.refusals.get());
    samples.set(&ERRORS, &[path, "io"], meter.errors.get());
}
