//! Restarts a cluster of `up` onto a newly installed binary while programs write, checks when that is refused, and
//! collects a debug bundle while the leader is frozen.

mod bundle;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::load::Load;
use super::{Context, Outcome};
use crate::cluster::{Cluster, Options};
use crate::random::Random;
use crate::status::Status;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(240);
const RESTART: [&str; 3] = ["cluster", "restart", "--rolling"];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let binary = context.scratch.join("mooseng");
    install(&context.binary, &binary)?;
    let mut cluster = Cluster::start(&Options { binary: binary.clone(), ..context.options() })?;
    let checked = restart_under_load(context, &cluster, &binary)
        .and_then(|()| check_broken_configuration(&cluster))
        .and_then(|()| bundle::check(context, &cluster))
        .and_then(|()| check_server_down(&cluster));
    checked.with_context(|| cluster.log_tails())?;
    cluster.stop()?;
    Ok(Outcome::Passed)
}

/// Puts a program at a path as a package manager does: a running process keeps the deleted file.
fn install(from: &Path, to: &Path) -> Result<()> {
    fs::remove_file(to).ok();
    Ok(fs::hard_link(from, to).or_else(|_| fs::copy(from, to).map(drop))?)
}

fn restart(cluster: &Cluster, options: &[&str]) -> Result<Value> {
    let output = shell::stdout_within(cluster.mooseng(&RESTART).arg("--json").args(options), LIMIT)?;
    Ok(serde_json::from_str(&output)?)
}

fn refuse(cluster: &Cluster, why: &str) -> Result<()> {
    let done = shell::finish(&mut cluster.mooseng(&RESTART), LIMIT)?;
    let is_refused = done.status.code() == Some(1) && done.stderr.contains(why) && done.stdout.is_empty();
    ensure!(is_refused, "expected {why:?}, got {}: {}{}", done.status, done.stdout, done.stderr);
    Ok(())
}

fn wait_until_safe(cluster: &Cluster) -> Result<()> {
    let waited = wait::until(LIMIT, "a dry run to pass", || Ok(restart(cluster, &["--dry-run"]).is_ok()));
    waited.or_else(|_| restart(cluster, &["--dry-run"]).map(drop))
}

/// Counts the masters and chunkservers that run a deleted program.
fn outdated(cluster: &Cluster) -> usize {
    let is_deleted = |pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|path| !path.exists());
    cluster.pids().into_iter().filter(|(name, pid)| name != "mount" && is_deleted(*pid)).count()
}

fn restart_under_load(context: &Context, cluster: &Cluster, binary: &Path) -> Result<()> {
    let seed = context.seed();
    println!("restart: seed {seed}");
    install(&context.binary, binary)?;
    wait_until_safe(cluster)?;
    ensure!(outdated(cluster) == 6, "a dry run restarted a daemon");
    let (pids, mut random) = (cluster.pids(), Random::seeded(seed));
    let mut load = Load::start(context, vec![cluster.mount_point().join("load")], &mut random)?;
    wait::until(LIMIT, "the load to begin", || load.check().map(|()| load.acknowledged() >= 20))?;
    let before = load.acknowledged();
    let report = restart(cluster, &[])?;
    load.check()?;
    let during = load.acknowledged() - before;
    println!("restart: {during} operations meanwhile, the longest {} ms", load.stall().as_millis());
    ensure!(during > 0, "the load made no progress");
    load.finish()?;
    let roles: Vec<&str> =
        report["nodes"].as_array().into_iter().flatten().filter_map(|node| node["role"].as_str()).collect();
    ensure!(roles == [["chunkserver"; 3], ["master"; 3]].concat(), "wrong order: {report}");
    ensure!(outdated(cluster) == 0 && cluster.pids() == pids, "not all daemons executed the new binary");
    let log =
        cluster.data().join("log").join(format!("{}.log", report["nodes"][5]["name"].as_str().unwrap_or("")));
    ensure!(fs::read_to_string(log)?.contains("transferring leadership"), "the last master did not lead");
    shell::stdout(&mut cluster.mooseng(&["fsck"])).map(drop)
}

/// A daemon whose configuration would not load keeps running, and nothing after it is restarted.
fn check_broken_configuration(cluster: &Cluster) -> Result<()> {
    wait_until_safe(cluster)?;
    let plan = restart(cluster, &["--dry-run", "--transport", "grpc"])?;
    let first = plan["nodes"][0]["name"].as_str().context("no plan")?;
    let (config, pids) = (cluster.config(first), cluster.pids());
    let text = fs::read_to_string(&config)?;
    fs::write(&config, format!("nonsense = 1\n{text}"))?;
    refuse(cluster, "nonsense")?;
    ensure!(cluster.pids() == pids, "a daemon has stopped");
    Ok(fs::write(&config, text)?)
}

fn check_server_down(cluster: &Cluster) -> Result<()> {
    wait_until_safe(cluster)?;
    cluster.kill("chunkserver-2")?;
    wait::until(LIMIT, "the masters to miss the chunkserver", || {
        let status = Status::query(cluster.mooseng(&[]))?;
        Ok(status.masters.iter().all(|master| master.servers_up == Some(2)))
    })?;
    refuse(cluster, "chunkserver-2 is down")?;
    let plan = restart(cluster, &["--dry-run", "--force"])?;
    ensure!(plan["nodes"].as_array().map(Vec::len) == Some(5), "--force does not skip it: {plan}");
    Ok(())
}
