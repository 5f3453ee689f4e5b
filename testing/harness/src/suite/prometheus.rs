//! The suite `prometheus`: a real Prometheus scrapes a cluster with regions, using the files in `contrib/`.

mod server;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;

use self::server::Prometheus;
use super::erasure_coding::enable_erasure_coding;
use super::{Context, Outcome, PORTS_PER_CLUSTER};
use crate::cluster::Cluster;
pub(super) use crate::metrics::{Targets, get, read_targets};
use crate::regions::Proxied;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(120);
const FILE_BYTES: usize = 2 << 20;

/// What the load must have caused, beyond the mere existence of a series.
const EFFECTS: [&str; 22] = [
    "sum(up) == 12",
    "sum(mooseng_raft_is_leader) == 1",
    "count(mooseng_cluster_capacity_bytes > 0) == 1",
    "mooseng_cluster_sessions == 4",
    "mooseng_raft_log_write_duration_seconds_count > 0",
    "mooseng_raft_leader_changes_total > 0",
    "mooseng_metadata_cache_hits_total + mooseng_metadata_cache_misses_total > 0",
    "max_over_time(mooseng_leases{kind='read'}[5m]) > 0",
    "mooseng_lease_recalls_total{kind='inode'} > 0",
    "mooseng_mount_request_duration_seconds_count{kind='sync'} > 0",
    "mooseng_mount_written_bytes_total >= 2 * 2^20",
    "mooseng_mount_read_bytes_total >= 2 * 2^20",
    "sum(mooseng_chunkserver_received_bytes_total) >= 4 * 2^20",
    "mooseng_chunkserver_zero_copy_bytes_total{path='sendfile'} > 0",
    "mooseng_chunkserver_zero_copy_bytes_total{path='mmap'} > 0",
    "mooseng_mount_zero_copy_bytes_total{path='short_circuit'} > 0",
    "mooseng_chunkserver_erasure_bytes_total{shard='parity'} > 0",
    "mooseng_repair_fetched_bytes_total > 0 and on (instance) mooseng_repair_fetches_total{outcome='done'} > 0",
    "mooseng_scrub_verified_bytes_total > 0",
    "count(mooseng_region_link_up == 1) == 6",
    "mooseng_region_link_rtt_seconds > 0.005",
    "mooseng_quota_used_ratio{resource='bytes'} == 1",
];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !shell::has_program("prometheus") || !shell::has_program("promtool") {
        return Ok(Outcome::Skipped("prometheus and promtool are not installed".into()));
    }
    let shipped = context.root.join("contrib/prometheus");
    for words in [["check", "rules", "alerts.yml"], ["test", "rules", "alerts-test.yml"]] {
        shell::stdout(Command::new("promtool").args(words).current_dir(&shipped))?;
    }
    let mut regions = Proxied::start(&context.options(), Duration::from_millis(10))?;
    let targets_file = regions.cluster.data().join("prometheus-targets.json");
    let (cluster_id, targets) = read_targets(&targets_file)?;
    let port = context.port_base + PORTS_PER_CLUSTER;
    let prometheus = Prometheus::start(&shipped, &targets_file, &context.scratch.join("prometheus"), port)?;
    targets.values().try_for_each(|address| await_status(address, 200))?;

    // An encrypted connection cannot use `sendfile`. Only the writer's region is sure to have a copy.
    shell::stdout(&mut regions.cluster.mooseng(&["tls", "plaintext", "add", "east"]))?;
    // This mount reads through sockets. It must start although its metrics address is taken.
    let settings = format!("local_reads = false\nmetrics_listen = {:?}", targets["mount-west"]);
    let remote = regions.mount("east", "remote", &settings)?;
    let cluster = &mut regions.cluster;
    let mut expressions = dashboard_expressions(&context.root, &cluster_id)?;
    expressions.extend(alert_expressions(&shipped)?);
    expressions.extend(EFFECTS.map(String::from));
    println!("prometheus: {} expressions on {} targets", expressions.len(), targets.len());
    load_until_data(cluster, remote.point(), &prometheus, expressions)?;
    remote.stop()?;
    check_endpoints(context, &targets)?;
    every_condition_has_an_alert(&prometheus, &shipped)?;
    dead_server_raises_its_alert(cluster, &prometheus)?;
    drop(prometheus);
    endpoints_answer_without_a_leader(cluster, &targets)?;
    cluster.stop()?;
    Ok(Outcome::Passed)
}

fn await_status(address: &str, wanted: u16) -> Result<()> {
    wait::until(LIMIT, &format!("{address}/readyz to return {wanted}"), || {
        Ok(get(address, "/readyz")?.0 == wanted)
    })
}

/// Returns the dashboard's expressions, with Grafana's variables filled in.
fn dashboard_expressions(root: &Path, cluster_id: &str) -> Result<Vec<String>> {
    let dashboard: Value = serde_json::from_slice(&fs::read(root.join("contrib/grafana/mooseng.json"))?)?;
    let panels = dashboard["panels"].as_array().context("the dashboard has no panels")?;
    let mut expressions = Vec::new();
    for panel in panels.iter().filter(|panel| panel["type"] != "row") {
        for target in panel["targets"].as_array().context("a panel has no queries")? {
            let expression = target["expr"].as_str().context("a query has no expression")?;
            expressions.push(expression.replace("$cluster", cluster_id).replace("$__rate_interval", "5m"));
        }
    }
    Ok(expressions)
}

/// Returns each alert's expression without its threshold.
fn alert_expressions(shipped: &Path) -> Result<Vec<String>> {
    let rules = fs::read_to_string(shipped.join("alerts.yml"))?;
    let expressions = rules.lines().filter_map(|line| line.trim().strip_prefix("expr: "));
    let without_threshold = |expression: &str| match expression.rsplitn(3, ' ').collect::<Vec<_>>()[..] {
        [number, "<" | ">" | "==", rest] if number.parse::<f64>().is_ok() => Ok(rest.to_owned()),
        _ => anyhow::bail!("{expression} does not end in a threshold"),
    };
    let expressions: Vec<_> = expressions.map(without_threshold).collect::<Result<_>>()?;
    let (alerts, runbooks) = (rules.matches("- alert: ").count(), rules.matches("runbook_url: ").count());
    ensure!(
        [runbooks, rules.matches("{severity: ").count(), expressions.len()] == [alerts; 3],
        "an alert is incomplete"
    );
    Ok(expressions)
}

/// Writes in one region and reads in another, until every expression has returned data. Rates need changes between
/// scrapes.
fn load_until_data(
    cluster: &Cluster,
    remote: &Path,
    prometheus: &Prometheus,
    mut pending: Vec<String>,
) -> Result<()> {
    let (east, west) = (cluster.mount_point().join("east"), cluster.mount_point().join("west"));
    let content: Vec<u8> = (0..FILE_BYTES).map(|at| (at % 251) as u8).collect();
    let write = |name: &str, length: usize| -> Result<()> {
        let mut file = File::create(east.join(name))?;
        file.write_all(&content[..length])?;
        Ok(file.sync_all()?)
    };
    fs::create_dir(east.join("full"))?;
    write("full/file", 1024)?;
    shell::stdout(&mut cluster.mooseng(&["quota", "set", "/full", "--bytes", "1KiB"]))?;
    let examples = fs::read_dir(&west)?.count();
    write("plain", FILE_BYTES)?;
    // This file is encoded by the chunkservers.
    write("coded", FILE_BYTES)?;
    enable_erasure_coding(cluster, &east.join("coded"))?;
    let mut round = 0;
    let waited = wait::until(LIMIT, "every expression to return data", || {
        round += 1;
        write(&format!("small-{round}"), 10_000)?;
        ensure!(fs::read_dir(&west)?.count() == examples + round + 2, "the mounts list different files");
        wait::sleep(Duration::from_secs(1))?;
        if round == 2 {
            for mount in [&west, &cluster.mount_point().join("north"), remote] {
                ensure!(fs::read(mount.join("plain"))? == content, "the mounts read different data");
            }
            shell::stdout(&mut cluster.mooseng(&["scrub", "start"]))?;
        }
        if round > 2 {
            // The reader gets the copy in its own region only after the write lease has ended.
            let mut read = Command::new("dd");
            read.args(["if=plain", "of=/dev/null", "bs=1M", "iflag=direct", "status=none"]);
            shell::stdout(read.current_dir(remote))?;
        }
        if prometheus.has_data("count_over_time(up[5m]) > 2")? {
            for expression in std::mem::take(&mut pending) {
                if !prometheus.has_data(&expression)? {
                    pending.push(expression);
                }
            }
        }
        Ok(pending.is_empty())
    });
    waited.with_context(|| format!("no data for:\n{}", pending.join("\n")))
}

/// Checks every endpoint with `promtool`, and that together they export exactly the metrics of the manual.
fn check_endpoints(context: &Context, targets: &Targets) -> Result<()> {
    let mut exported = BTreeSet::new();
    for (name, address) in targets {
        let (status, text) = get(address, "/metrics")?;
        ensure!(status == 200, "{name}: status {status}");
        let path = context.scratch.join(format!("{name}.prom"));
        fs::write(&path, &text)?;
        shell::stdout(Command::new("sh").args(["-c", "promtool check metrics < \"$0\""]).arg(&path))?;
        exported.extend(text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(str::to_owned));
    }
    let manual = fs::read_to_string(context.root.join("docs/metrics.md"))?;
    let row = |line: &str| match line.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect::<Vec<_>>()
        [..]
    {
        ["", name, kind @ ("counter" | "gauge" | "histogram"), ..] => Some(format!("{name} {kind}")),
        _ => None,
    };
    let documented: BTreeSet<String> = manual.lines().filter_map(row).collect();
    let differences: Vec<_> = exported.symmetric_difference(&documented).collect();
    ensure!(differences.is_empty(), "only exported or only documented: {differences:?}");
    Ok(())
}

fn every_condition_has_an_alert(prometheus: &Prometheus, shipped: &Path) -> Result<()> {
    let rules = fs::read_to_string(shipped.join("alerts.yml"))?;
    let ids = prometheus.api("label/id/values")?;
    for id in ids.as_array().context("no health conditions")?.iter().filter_map(Value::as_str) {
        ensure!(rules.contains(&format!("health_id: {id}}}")), "no alert for {id}");
    }
    Ok(())
}

fn dead_server_raises_its_alert(cluster: &Cluster, prometheus: &Prometheus) -> Result<()> {
    cluster.kill("chunkserver-6")?;
    for alert in
        ["ALERTS{health_id='SERVER_DOWN'}", "ALERTS{alertname='MooseNGDaemonDown', instance='chunkserver-6'}"]
    {
        wait::until(LIMIT, alert, || prometheus.has_data(alert))?;
    }
    Ok(())
}

/// With two of three masters frozen, the other daemons are live and export metrics, but are not ready.
fn endpoints_answer_without_a_leader(cluster: &Cluster, targets: &Targets) -> Result<()> {
    // The third master would still lead this cell.
    shell::stdout(&mut cluster.mooseng(&["cell", "remove", "/shared", "--region", "north"]))?;
    let frozen = [cluster.pid("master-1")?, cluster.pid("master-2")?];
    let others = ["master-3", "chunkserver-1", "mount-east"].map(|name| &targets[name]);
    frozen.iter().for_each(|pid| shell::signal(*pid, Signal::STOP));
    let checked = others.iter().try_for_each(|address| {
        await_status(address, 503)?;
        ensure!(get(address, "/livez")?.0 == 200, "{address} is not live");
        let (_, text) = get(address, "/metrics")?;
        let is_unready = text.lines().any(|line| line.starts_with("mooseng_ready{") && line.ends_with(" 0"));
        ensure!(is_unready && text.contains("mooseng_rpc_duration_seconds_count"), "{address}: {text}");
        ensure!(!text.contains("mooseng_health_conditions"), "{address} reports health without a majority");
        Ok(())
    });
    frozen.iter().for_each(|pid| shell::signal(*pid, Signal::CONT));
    checked?;
    others.iter().try_for_each(|address| await_status(address, 200))
}
