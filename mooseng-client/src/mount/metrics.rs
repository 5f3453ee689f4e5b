//! The mount's metrics and readiness. They never call a server, so they answer during an outage.

use std::sync::Arc;
use std::time::Duration;

use mooseng_env::metrics::{Daemon, Source};
use mooseng_types::metrics::Samples;

use crate::fuse::{Calls, Phase};
use crate::{Client, Namespace};

mooseng_types::define_metrics! {
    DURATION = Histogram "mooseng_mount_request_duration_seconds" [kind] "The latency of the kernel's requests: `query`, `read` (also of links), `change` (also writes), `write_back` from the page cache, `flush`, `sync` and `release`.";
    IN_PROGRESS = Gauge "mooseng_mount_requests_in_progress" [] "The kernel's requests that have not ended.";
    READ = Counter "mooseng_mount_read_bytes_total" [] "Chunk data read, including short-circuit reads.";
    WRITTEN = Counter "mooseng_mount_written_bytes_total" [] "Chunk data sent, including parity. Further copies do not count.";
    ZERO_COPY = Counter "mooseng_mount_zero_copy_bytes_total" [path] "Data read from a local chunkserver's files: `short_circuit`.";
    ERASURE = Counter "mooseng_mount_erasure_bytes_total" [shard] "`parity` computed, and `data` rebuilt in degraded reads.";
    BUFFERED = Gauge "mooseng_mount_write_buffer_bytes" [] "The part of `write_buffer_bytes` in use.";
    WINDOW = Gauge "mooseng_mount_window_transfers" [direction] "How many bulk transfers may be in flight in all cells, to `write` back or to `read` ahead.";
    WAIT = Gauge "mooseng_mount_master_wait_seconds" [] "How long the oldest pending request has waited for the masters.";
    CONTACT = Gauge "mooseng_mount_leader_silence_seconds" [] "The time since the leader last answered a keep-alive.";
    LAPSES = Counter "mooseng_mount_session_timeouts_total" [] "Times that the session timed out.";
    LOST = Counter "mooseng_mount_sessions_lost_total" [] "Sessions that could not be reclaimed, and lost their leases.";
    FAILURES = Gauge "mooseng_mount_recent_write_back_failures" [] "Write-back failures that could be reported to no program. It returns to 0 an hour after the last.";
    CELLS = Gauge "mooseng_mount_cells" [state] "Cells in which the mount has a session: `connected`, or `silent` for longer than the session timeout.";
    FEATURES = Gauge "mooseng_mount_kernel_feature" [feature] "1 if the mount uses this feature of the kernel, and otherwise 0.";
}

/// The parts of a mount that the monitoring endpoint reads.
pub(super) struct Monitor {
    pub(super) namespace: Arc<Namespace>,
    pub(super) calls: Arc<Calls>,
    pub(super) kernel_features: Vec<(&'static str, bool)>,
}

fn has_leader(client: &Client) -> bool {
    client.masters.leader_silence() <= client.masters.session().timeout
}

impl Source for Monitor {
    fn collect(&self, samples: &mut Samples) {
        let shared = self.namespace.resources();
        let clients = self.namespace.clients();
        let rpc = shared.metrics.snapshot();
        rpc.export(Daemon::Mount.name(), samples);
        for (kind, latency) in self.calls.latencies() {
            samples.set(&DURATION, &[kind], latency.value());
        }
        let (_, in_progress) = self.calls.counts();
        samples.set(&IN_PROGRESS, &[], in_progress);
        samples.set(&READ, &[], rpc.moved.received);
        samples.set(&WRITTEN, &[], rpc.moved.sent);
        samples.set(&ZERO_COPY, &["short_circuit"], rpc.moved.shortcut);
        samples.set(&ERASURE, &["parity"], mooseng_erasure::computed_parity_bytes());
        samples.set(&ERASURE, &["data"], mooseng_erasure::rebuilt_data_bytes());
        samples.set(&BUFFERED, &[], shared.write_budget.used());
        let writes = clients.iter().map(|client| client.queues.flushers.in_flight_max());
        samples.set(&WINDOW, &["write"], writes.sum::<usize>());
        let reads = clients.iter().map(|client| client.queues.fetchers.in_flight_max());
        samples.set(&WINDOW, &["read"], reads.sum::<usize>());
        let masters = || clients.iter().map(|client| &client.masters);
        // A cell that is still being opened has no client yet, so the wait for it counts in both gauges.
        let opening = self.namespace.longest_opening();
        samples.set(&WAIT, &[], masters().map(|cell| cell.longest_wait()).fold(opening, Duration::max));
        samples.set(&CONTACT, &[], masters().map(|cell| cell.leader_silence()).fold(opening, Duration::max));
        let (lapses, lost) = self.namespace.session_failures();
        samples.set(&LAPSES, &[], lapses);
        samples.set(&LOST, &[], lost);
        let failures = masters().map(|cell| cell.op_queue().incidents.recent(cell.now()));
        samples.set(&FAILURES, &[], failures.sum::<u64>());
        let responsive = clients.iter().filter(|client| has_leader(client)).count();
        samples.set(&CELLS, &["connected"], responsive);
        samples.set(&CELLS, &["silent"], clients.len() - responsive);
        for (feature, is_on) in &self.kernel_features {
            samples.set(&FEATURES, &[feature], u64::from(*is_on));
        }
    }

    fn readiness(&self) -> Result<(), &'static str> {
        if self.calls.phase() != Phase::Serving {
            return Err("stopping");
        }
        // A mount in an isolated region still serves that region's cells.
        if !self.namespace.clients().iter().any(|client| has_leader(client)) {
            return Err("no contact with a leader");
        }
        Ok(())
    }
}
