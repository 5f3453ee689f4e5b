//! Exports a snapshot of the RPC metrics as samples.

use std::time::Duration;

use mooseng_types::metrics::{Samples, Value};

use super::Snapshot;

mooseng_types::define_metrics! {
    DURATION = Histogram "mooseng_rpc_duration_seconds" [daemon, request] "The latency of completed requests: those that a server received, or that a mount sent.";
    IN_FLIGHT = Gauge "mooseng_rpc_in_flight" [daemon, request] "Requests that have no reply yet.";
    ERRORS = Counter "mooseng_rpc_errors_total" [daemon, request, outcome] "Requests that were `refused` permanently, `failed` in a way that a retry may resolve, or were `lost` with their connection.";
    REJECTIONS = Counter "mooseng_rpc_rejections_total" [daemon, reason] "Connections that the security policy denied (`plaintext`, `expired`, `not_yet_valid`, `unknown_ca`, `bad_certificate`, `other_cluster`, `wrong_role`, `revoked`, `revoked_key`, `unknown_export`, `network`), whose caller refused this server's certificate (`rejected_by_peer`), that exceeded `connection_limit` or `pending_limit`, or that ended `unauthenticated`, and requests that were `forbidden` to the sender's role.";
    BAD_RECORDS = Counter "mooseng_tls_bad_records_total" [daemon] "Connections that were closed because a TLS record was altered or malformed.";
}

impl Snapshot {
    /// Adds the requests and rejections of this kind of daemon. The byte counters mean something different in each, so
    /// the daemon adds them.
    pub fn export(&self, daemon: &str, samples: &mut Samples) {
        for row in &self.requests {
            let request = row.name().strip_suffix("Request").unwrap_or(row.name());
            let latency = Value::histogram(&row.below_us, Duration::from_micros(row.total_us));
            samples.set(&DURATION, &[daemon, request], latency);
            samples.set(&IN_FLIGHT, &[daemon, request], row.in_flight());
            for (outcome, count) in [("refused", row.refused), ("failed", row.failed), ("lost", row.lost)] {
                samples.set(&ERRORS, &[daemon, request, outcome], count);
            }
        }
        samples.set(&BAD_RECORDS, &[daemon], crate::transport::bad_tls_records());
        samples.set(&REJECTIONS, &[daemon, "unauthenticated"], self.strangers);
        samples.set(&REJECTIONS, &[daemon, "forbidden"], self.forbidden);
        for reason in super::rejections::reasons() {
            samples.set(&REJECTIONS, &[daemon, reason], self.denied.get(reason).copied().unwrap_or(0));
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::metrics::Histogram;

    use super::*;
    use crate::pb::LookupRequest;
    use crate::rpc::Rpc as _;
    use crate::rpc_metrics::{Outcome, RpcMetrics};

    #[test]
    fn buckets_match_those_of_other_histograms() {
        let metrics = RpcMetrics::default();
        let expected = Histogram::default();
        let mut samples = Samples::default();
        for took in (0..30).map(|shift| Duration::from_micros(1 << shift)) {
            metrics.leave(metrics.enter(LookupRequest::KIND, Duration::ZERO), Outcome::Lost, took);
            expected.record(took);
        }
        metrics.snapshot().export("master", &mut samples);
        assert_eq!(samples.get(DURATION.name, &["master", "Lookup"]), Some(&expected.value()));
        assert_eq!(samples.get(ERRORS.name, &["master", "Lookup", "lost"]), Some(&Value::Integer(30)));
    }
}
