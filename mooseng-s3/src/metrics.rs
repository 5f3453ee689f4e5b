//! The gateway's metrics.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::StatusCode;
use mooseng_types::metrics::{Counter, Histogram, Samples};
use parking_lot::Mutex;

mooseng_types::define_metrics! {
    RESPONSES = Counter "mooseng_s3_responses_total" [status] "Responses, by HTTP status.";
    DURATION = Histogram "mooseng_s3_operation_duration_seconds" [operation] "The time until a response begins.";
    BYTES = Counter "mooseng_s3_bytes_total" [direction] "The content that clients have `read` and `written`.";
    RUNNING = Gauge "mooseng_s3_operations" [] "Operations in progress.";
    CONNECTIONS = Gauge "mooseng_s3_connections" [] "Open connections of clients.";
    UNLOGGED = Counter "mooseng_s3_unlogged_requests_total" [] "Requests that the access log could not keep up with.";
}

#[derive(Default)]
pub(crate) struct Metrics {
    responses: Mutex<BTreeMap<StatusCode, u64>>,
    durations: Mutex<BTreeMap<&'static str, Histogram>>,
    pub(crate) read: Counter,
    pub(crate) written: Counter,
    pub(crate) unlogged: Counter,
}

impl Metrics {
    pub(crate) fn responded(&self, status: StatusCode) {
        *self.responses.lock().entry(status).or_default() += 1;
    }

    pub(crate) fn record_duration(&self, operation: &'static str, took: Duration) {
        self.durations.lock().entry(operation).or_default().record(took);
    }

    pub(crate) fn collect(&self, running: usize, connections: usize, samples: &mut Samples) {
        for (status, count) in self.responses.lock().iter() {
            samples.set(&RESPONSES, &[status.as_str()], *count);
        }
        for (name, histogram) in self.durations.lock().iter() {
            samples.set(&DURATION, &[name], histogram.value());
        }
        samples.set(&BYTES, &["read"], self.read.get());
        samples.set(&BYTES, &["written"], self.written.get());
        samples.set(&RUNNING, &[], running);
        samples.set(&CONNECTIONS, &[], connections);
        samples.set(&UNLOGGED, &[], self.unlogged.get());
    }
}
