//! Runs the servers of a host in one process, and reports their metrics as one.

use std::sync::Arc;

use mooseng_env::FsDisk;
use mooseng_env::metrics::Source;
use mooseng_types::metrics::{Metric, Samples, Value};

use crate::error::StartError;
use crate::identity::siblings;
use crate::local::HostConfig;
use crate::runtime::metrics::Monitor;
use crate::runtime::server::{ChunkServer, Share};

/// The running servers of a host; at least one.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) servers: Vec<ChunkServer>,
}

impl Host {
    /// Starts the servers. Fails only if none starts: the trouble of one SSD must not stop a dozen hard disks.
    pub(crate) fn start(host: &HostConfig) -> Result<Self, StartError> {
        let mut servers: Vec<ChunkServer> = Vec::new();
        let mut failures = Vec::new();
        for server in host.servers() {
            let share = Share { servers: host.servers().len(), node: servers.first().map(ChunkServer::node) };
            let all = host.servers().iter().map(|server| &server.config);
            let config = siblings::with_cluster(&FsDisk, &server.config, host.first());
            let started = siblings::check_distinct(&FsDisk, &config, all)
                .and_then(|()| ChunkServer::start_beside(config, server.addresses.clone(), share));
            match started {
                Ok(started) => servers.push(started),
                Err(error) => failures.push((server, error)),
            }
        }
        if servers.is_empty() {
            let (_, first_error) = failures.swap_remove(0);
            return Err(first_error);
        }
        for (server, error) in failures {
            let labels = server.config.labels.join(",");
            tracing::error!(%error, labels, "starting without one of the servers; correct that, and restart");
        }
        Ok(Self { servers })
    }

    /// Stops all servers at the same time.
    pub(crate) fn stop(&self) {
        std::thread::scope(|scope| {
            for server in &self.servers[1..] {
                scope.spawn(|| server.stop());
            }
            self.servers[0].stop();
        });
    }

    /// Returns the source of the metrics and the readiness of the process.
    pub(crate) fn monitor(&self, configured: usize) -> Arc<HostMonitor> {
        let servers: Vec<_> = self.servers.iter().map(ChunkServer::monitor).collect();
        Arc::new(HostMonitor { is_complete: servers.len() == configured, servers })
    }
}

/// The sum of the servers' metrics. Those of the disks differ in their labels.
pub(crate) struct HostMonitor {
    pub(crate) servers: Vec<Arc<Monitor>>,
    /// Whether all configured servers have started.
    is_complete: bool,
}

impl Source for HostMonitor {
    fn collect(&self, samples: &mut Samples) {
        for server in &self.servers {
            let mut own = Samples::default();
            server.collect(&mut own);
            add(samples, &own);
        }
    }

    fn readiness(&self) -> Result<(), &'static str> {
        if !self.is_complete {
            return Err("one of the servers has failed to start");
        }
        self.servers.iter().try_for_each(|server| server.readiness())
    }
}

/// Adds one server's samples to the total. A counter of the whole process is taken once instead of summed.
fn add(total: &mut Samples, more: &Samples) {
    for (metric, series) in more.iter() {
        for (labels, value) in series {
            let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
            let value = match total.get(metric.name, &labels) {
                Some(earlier) if !is_of_process(metric, &labels) => sum(earlier, value),
                _ => value.clone(),
            };
            total.set(metric, &labels, value);
        }
    }
}

/// Whether every server reports the same counter of the whole process.
fn is_of_process(metric: &Metric, labels: &[&str]) -> bool {
    match metric.name {
        "mooseng_chunkserver_erasure_bytes_total" | "mooseng_tls_bad_records_total" => true,
        "mooseng_chunkserver_zero_copy_bytes_total" => labels == ["mmap"],
        _ => false,
    }
}

fn sum(one: &Value, other: &Value) -> Value {
    match (one, other) {
        (Value::Integer(one), Value::Integer(other)) => Value::Integer(one.saturating_add(*other)),
        (Value::Real(one), Value::Real(other)) => Value::Real(one + other),
        (Value::Histogram { sum, buckets }, Value::Histogram { sum: more, buckets: others }) => {
            let pairs = buckets.iter().zip(others);
            let buckets = pairs.map(|((bound, count), (_, other))| (*bound, count + other)).collect();
            Value::Histogram { sum: sum + more, buckets }
        }
        _ => unreachable!("a metric has one type"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    mooseng_types::define_metrics! {
        METRICS:
        MOVED = Counter "mooseng_chunkserver_zero_copy_bytes_total" [path] "Data.";
    }

    #[test]
    fn counters_of_servers_add_up_and_those_of_the_process_do_not() {
        let mut own = Samples::default();
        own.set(&MOVED, &["sendfile"], 3u64);
        own.set(&MOVED, &["mmap"], 5u64);
        let mut total = Samples::default();
        add(&mut total, &own);
        add(&mut total, &own);
        assert_eq!(total.get(METRICS[0].name, &["sendfile"]), Some(&Value::Integer(6)));
        assert_eq!(total.get(METRICS[0].name, &["mmap"]), Some(&Value::Integer(5)));
    }
}
