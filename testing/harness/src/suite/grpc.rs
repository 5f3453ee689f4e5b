//! Administers a cluster over gRPC, with `mooseng` and with `grpcurl`. Every command must give the result that it gives
//! over frames, and no call may pass without a valid token or certificate.

mod commands;
mod compare;
mod grpcurl;

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;

use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::{shell, status, wait};

const LIMIT: Duration = Duration::from_secs(90);

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut cluster = context.cluster()?;
    let checked = check(context, &mut cluster).with_context(|| cluster.log_tails());
    let outcome = checked?;
    cluster.stop()?;
    Ok(outcome)
}

fn check(context: &Context, cluster: &mut Cluster) -> Result<Outcome> {
    status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?;
    ensure!(serving_grpc(cluster)?.is_empty(), "a daemon has a gRPC thread before the first call");
    wait_for_certificates(cluster)?;
    follower_leads_to_the_others(cluster)?;
    commands::agree(context, cluster)?;
    frozen_master_is_passed_over(cluster)?;
    daemons_are_controlled(cluster)?;
    let outcome = match grpcurl::find(context) {
        Some(program) => grpcurl::check(context, &program, cluster).map(|()| Outcome::Passed)?,
        None => Outcome::Skipped("grpcurl is not installed; the checks of the command line passed".into()),
    };
    wait::until(LIMIT, "the unused gRPC threads to end", || Ok(serving_grpc(cluster)?.is_empty()))?;
    Ok(outcome)
}

/// A chunkserver of a new cluster registers before it has the certificate that a gRPC caller requires.
fn wait_for_certificates(cluster: &Cluster) -> Result<()> {
    for number in 1..=cluster.chunkservers() {
        let server = format!("chunkserver-{number}");
        wait::until(LIMIT, &format!("the certificate of {server}"), || {
            Ok(shell::stdout(&mut cluster.mooseng(&["--transport", "grpc", "scrub", "status", &server]))
                .is_ok())
        })?;
    }
    Ok(())
}

/// Returns the daemons that have the gateway's thread.
fn serving_grpc(cluster: &Cluster) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for (name, pid) in cluster.serving_pids() {
        let mut threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
        if threads.any(|it| fs::read_to_string(it.path().join("comm")).is_ok_and(|name| name == "grpc\n")) {
            names.push(name);
        }
    }
    Ok(names)
}

fn cluster_status(cluster: &Cluster) -> Result<Value> {
    Ok(serde_json::from_str(&shell::stdout(&mut cluster.mooseng(&["cluster", "status", "--json"]))?)?)
}

/// Returns the name and the address of a master with this role.
fn master(cluster: &Cluster, role: &str) -> Result<(String, String)> {
    status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?;
    let status = cluster_status(cluster)?;
    let found = status["masters"].as_array().into_iter().flatten().find(|master| master["role"] == role);
    let text = |key: &str| Some(found?[key].as_str()?.to_owned());
    text("name").zip(text("address")).with_context(|| format!("no {role} in {status}"))
}

/// Runs `mooseng` over gRPC with these masters' addresses.
fn over_grpc(cluster: &Cluster, masters: &str, words: &[&str]) -> Result<String> {
    let mut command = cluster.mooseng(&["--transport", "grpc", "--master", masters, "--key-file"]);
    shell::stdout_within(command.arg(cluster.data().join("admin.key")).args(words), LIMIT)
}

fn follower_leads_to_the_others(cluster: &Cluster) -> Result<()> {
    let (_, follower) = master(cluster, "follower")?;
    over_grpc(cluster, &follower, &["fsck"])?;
    let disks = over_grpc(cluster, &follower, &["disk", "show", "chunkserver-2", &disk(cluster, 2)])?;
    ensure!(disks.contains("chunkserver-2"), "{disks}");
    ensure!(
        serving_grpc(cluster)?.contains(&"chunkserver-2".to_owned()),
        "the chunkserver was not called over gRPC"
    );
    Ok(())
}

/// The kernel accepts connections for a frozen process, so only the caller's limit moves it on to the next master.
fn frozen_master_is_passed_over(cluster: &Cluster) -> Result<()> {
    let ((name, frozen), (_, leader)) = (master(cluster, "follower")?, master(cluster, "leader")?);
    let pid = cluster.pid(&name)?;
    shell::signal(pid, Signal::STOP);
    let listed = over_grpc(cluster, &format!("{frozen},{leader}"), &["config", "list"]);
    shell::signal(pid, Signal::CONT);
    listed.map(drop)
}

/// Runs the changes whose reply races with the end of the leadership, or of the process.
fn daemons_are_controlled(cluster: &Cluster) -> Result<()> {
    let (name, address) = master(cluster, "follower")?;
    over_grpc(cluster, &address, &["cluster", "transfer-leader", &name])?;
    over_grpc(cluster, &address, &["cluster", "restart", "--rolling"]).map(drop)
}

fn disk(cluster: &Cluster, server: u32) -> String {
    format!("{}/chunkserver-{server}/disk", cluster.data().display())
}
