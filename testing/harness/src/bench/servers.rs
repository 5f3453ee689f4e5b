//! `bench --suite servers`: measures the impact on a mount when one of six chunkservers freezes or dies.
//!
//! Two threads read 4 KiB at random offsets, bypassing all caches; then one thread writes and syncs files in turn. Each
//! load runs without a fault, with a frozen server, and across a `kill -9`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::Signal;

use super::BenchArgs;
use super::load::{self, Load, percentile};
use crate::cluster::{Cluster, Options};
use crate::status::Status;
use crate::{shell, wait};

const SERVERS: u32 = 6;
/// From the start of the load until the fault.
const BEFORE: Duration = Duration::from_millis(500);
/// From the fault until the figures are taken.
const DURING: Duration = Duration::from_secs(4);
/// Longer than a client waits for an unresponsive server.
const PROGRESS_LIMIT: Duration = Duration::from_secs(90);
/// From the return of a server until the masters use it again.
const RETURN_LIMIT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Nothing,
    Freeze,
    Kill,
}

const FAULTS: [(Fault, &str); 3] = [
    (Fault::Nothing, "no fault"),
    (Fault::Freeze, "SIGSTOP of a chunkserver, 4 s"),
    (Fault::Kill, "kill -9 of a chunkserver"),
];

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let binary = match &args.against {
        Some(binary) => binary.clone(),
        None => args.binary(root)?,
    };
    let (data, mount) = (scratch.join("data"), scratch.join("mnt"));
    let options =
        Options { binary, data, mount, port_base: args.port_base, masters: 3, chunkservers: SERVERS };
    let mut cluster = Cluster::start(&options)?;
    println!(
        "3 masters, {SERVERS} chunkservers, 2 copies and the mount on this machine; {} rounds",
        args.rounds
    );
    let mut victim = 0;
    for kind in load::KINDS {
        for (fault, name) in FAULTS {
            let mut times = Vec::new();
            for round in 1..=args.rounds {
                victim = victim % SERVERS + 1;
                let server = format!("chunkserver-{victim}");
                let met = round_of(kind, fault, &mut cluster, &server)
                    .with_context(|| format!("{name}, round {round}\n{}", cluster.log_tails()))?;
                times.extend(met);
            }
            println!("{}", summary(name, kind, &mut times));
        }
    }
    Ok(())
}

/// Injects one fault under load and returns the latencies of the operations that completed.
fn round_of(kind: load::Kind, fault: Fault, cluster: &mut Cluster, server: &str) -> Result<Vec<Duration>> {
    let load = Load::start(kind, &cluster.mount_point().join("load"), Duration::ZERO)?;
    wait::until(PROGRESS_LIMIT, "the load to begin", || load.has_progressed())?;
    load.take();
    wait::sleep(BEFORE)?;
    let pid = cluster.pid(server)?;
    match fault {
        Fault::Nothing => {}
        Fault::Freeze => shell::signal(pid, Signal::STOP),
        Fault::Kill => cluster.kill(server)?,
    }
    let waited = wait::sleep(DURING);
    if fault == Fault::Freeze {
        shell::signal(pid, Signal::CONT);
    }
    waited?;
    // An operation started during the fault counts, however long it takes.
    wait::until(PROGRESS_LIMIT, "the load to make progress", || load.has_progressed())?;
    let times = load.stop()?;
    if fault == Fault::Kill {
        cluster.restart(server)?;
    }
    wait::until(RETURN_LIMIT, "all chunkservers to be up", || {
        let status = Status::query(cluster.mooseng(&[]))?;
        let up = |name: &str| status.masters.iter().find(|it| it.name == name)?.servers_up;
        Ok(status.leader.as_deref().and_then(up) == Some(u64::from(SERVERS)))
    })?;
    Ok(times)
}

fn summary(fault: &str, kind: load::Kind, times: &mut [Duration]) -> String {
    times.sort_unstable();
    let count = times.len();
    format!(
        "{:<16} {fault:<30} p50 {:>7.2} ms  p99 {:>7.2} ms  longest {:>7.1} ms  ({count} operations)",
        kind.name(),
        percentile(times, 50),
        percentile(times, 99),
        percentile(times, 100)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_shows_median_p99_and_max() {
        let mut times: Vec<Duration> = (1..=200).rev().map(Duration::from_millis).collect();
        let text = summary("x", load::KINDS[0], &mut times);
        assert!(
            text.contains("p50  100.00 ms  p99  198.00 ms  longest   200.0 ms  (200 operations)"),
            "{text}"
        );
    }
}
