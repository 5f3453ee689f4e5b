//! Reads the metrics of a cluster's daemons from their HTTP endpoints.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::wait;

const LIMIT: Duration = Duration::from_secs(60);

pub(crate) const COPIES: &str = "mooseng_disk_copies";
pub(crate) const PACKED_COPIES: &str = "mooseng_disk_packed_copies";
pub(crate) const UNPACKED_COPIES: &str = "mooseng_disk_unpacked_copies_total";
pub(crate) const CONTAINER_BYTES: &str = "mooseng_disk_container_bytes";
pub(crate) const COMPACTED_BYTES: &str = "mooseng_disk_compacted_bytes_total";

/// The endpoints by daemon name.
pub(crate) type Targets = BTreeMap<String, String>;

/// Returns the status code and the body of a reply.
pub(crate) fn get(address: &str, path: &str) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect(address).with_context(|| format!("connect to {address}"))?;
    stream.set_read_timeout(Some(LIMIT))?;
    // A reply to HTTP/1.0 is not chunked.
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).with_context(|| format!("GET {address}{path}"))?;
    let (head, body) =
        reply.split_once("\r\n\r\n").with_context(|| format!("no reply from {address}{path}"))?;
    Ok((head.split(' ').nth(1).unwrap_or_default().parse()?, body.to_owned()))
}

/// Returns the cluster's label and its endpoints.
pub(crate) fn read_targets(path: &Path) -> Result<(String, Targets)> {
    let groups: Vec<Value> = serde_json::from_slice(&fs::read(path)?)?;
    let text = |value: &Value| value.as_str().map(str::to_owned).context("a malformed targets file");
    let targets =
        groups.iter().map(|group| Ok((text(&group["labels"]["instance"])?, text(&group["targets"][0])?)));
    Ok((text(&groups.first().context("no targets")?["labels"]["cluster"])?, targets.collect::<Result<_>>()?))
}

/// The metrics of one or several daemons at one time, in the Prometheus text format.
pub(crate) struct Scrape(String);

impl Scrape {
    /// Returns the labels and the value of each series of a metric.
    fn series<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
        self.0.lines().filter_map(move |line| {
            let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
            (labels.is_empty() || labels.starts_with('{')).then_some((labels, value.parse().ok()?))
        })
    }

    /// Returns the sum of a metric's series. A missing metric is an error, so that no check passes because of a typo.
    pub(crate) fn sum(&self, name: &str) -> Result<u64> {
        let values = self.series(name).map(|(_, value)| value);
        values.reduce(|sum, value| sum + value).with_context(|| format!("there is no metric {name}"))
    }

    /// Returns the requests of one type that have no reply yet.
    pub(crate) fn in_flight(&self, request: &str) -> u64 {
        let label = format!("request=\"{request}\"");
        let series = self.series("mooseng_rpc_in_flight").filter(|(labels, _)| labels.contains(&label));
        series.map(|(_, count)| count).sum()
    }

    /// Returns the completed requests by type.
    pub(crate) fn requests(&self) -> BTreeMap<String, u64> {
        let mut requests = BTreeMap::new();
        for (labels, count) in self.series("mooseng_rpc_duration_seconds_count") {
            if let Some(name) = labels.split_once("request=\"").and_then(|(_, rest)| rest.split('"').next()) {
                *requests.entry(name.to_owned()).or_default() += count;
            }
        }
        requests
    }
}

impl Cluster {
    /// Returns the endpoint that `mooseng up` has assigned to a daemon.
    pub(crate) fn endpoint(&self, name: &str) -> Result<String> {
        let (_, mut targets) = read_targets(&self.data().join("prometheus-targets.json"))?;
        targets.remove(name).with_context(|| format!("{name} has no endpoint"))
    }

    /// Like `restart`, but the server keeps its endpoint.
    pub(crate) fn restart_with_metrics(&mut self, name: &str) -> Result<()> {
        self.restart_with(name, &[("MOOSENG_METRICS_LISTEN", &self.endpoint(name)?)])
    }

    /// Returns a daemon's metrics, once it is ready.
    pub(crate) fn scrape(&self, name: &str) -> Result<Scrape> {
        let address = self.endpoint(name)?;
        let is_ready = || Ok(get(&address, "/readyz").is_ok_and(|(status, _)| status == 200));
        wait::until(LIMIT, &format!("{name} to be ready"), is_ready)?;
        let (status, text) = get(&address, "/metrics")?;
        ensure!(status == 200, "{name} answers a scrape with status {status}");
        Ok(Scrape(text))
    }

    /// Returns the metrics of all running chunkservers.
    pub(crate) fn scrape_chunkservers(&self) -> Result<Scrape> {
        let servers = self.pids().into_keys().filter(|name| name.starts_with("chunkserver"));
        Ok(Scrape(servers.map(|name| Ok(self.scrape(&name)?.0)).collect::<Result<_>>()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_adds_the_series_of_exactly_one_metric() {
        let scrape = Scrape("# HELP a 1\na{disk=\"x y\"} 2\na{disk=\"z\"} 3\na_total 7\n".into());
        assert_eq!((scrape.sum("a").unwrap(), scrape.sum("a_total").unwrap()), (5, 7));
        assert!(scrape.sum("b").is_err());
    }

    #[test]
    fn requests_are_counted_by_type() {
        let line = "mooseng_rpc_duration_seconds_count{daemon=\"mount\",request=\"Batch\"} 4\n";
        assert_eq!(Scrape(line.repeat(2)).requests(), [("Batch".to_owned(), 8)].into());
    }
}
