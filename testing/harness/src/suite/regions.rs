//! Three regions, 100 ms apart, lose regions and links under audited syncs.
//!
//! The default run covers each feature once; `--full` kills every region and cuts every link in every direction. The
//! suite `regions_packets` repeats the faults with delayed packets in place of the proxy, and runs mirrors over slow links.

mod consistency;
mod deployment;
mod namespaces;
mod round;
mod slow_mirrors;
mod stretch;

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};

use self::deployment::{Deployment, Network};
use self::namespaces::Namespaces;
use super::{Context, Outcome};
use crate::regions::{Fault, Proxied, REGIONS, RTT, Stretched, Synced, Writer, others};

const RTT_MAX: Duration = Duration::from_millis(300);
const WRITE_LIMIT: Duration = Duration::from_secs(60);

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("regions: seed {seed}");
    // Both halves mostly wait, so they run at once.
    std::thread::scope(|scope| {
        let second = scope.spawn(|| distant_then_stretched(context, seed));
        let first = faults(context, seed).inspect_err(|_| println!("regions: a fault round failed"));
        match (first, second.join().map_err(|_| anyhow!("a check panicked"))?) {
            (Err(first), Err(second)) => Err(anyhow!("{first:#}\n{second:#}")),
            (first, second) => first.and(second),
        }
    })?;
    Ok(Outcome::Passed)
}

fn faults(context: &Context, seed: u64) -> Result<()> {
    let mut cluster = Proxied::start(&context.options(), RTT)?;
    let [east, west, north] = REGIONS;
    let mut faults = vec![Fault::Kill(east), Fault::CutOneWay(west, east)];
    if context.full {
        faults = REGIONS.map(Fault::Kill).into();
        faults.extend([Fault::Isolate(east), Fault::Isolate(north)]);
        for region in REGIONS {
            faults.push(Fault::Cut(region, others(region)[0]));
            faults.extend(others(region).map(|other| Fault::CutOneWay(region, other)));
        }
    }
    let mut check = || {
        commands(&cluster)?;
        round::run_all(&mut cluster, &faults, seed)?;
        if context.full {
            round::manual_failover(&mut cluster, seed)?;
        }
        consistency::run(&mut cluster)
    };
    check().with_context(|| cluster.log_tails())?;
    cluster.cluster.stop()
}

/// Checks what the commands show and refuse in a healthy cluster.
fn commands(cluster: &Proxied) -> Result<()> {
    let rtt_us = RTT.as_micros() as u64;
    cluster.wait_for("east", "the links to be measured", &|status| {
        !status.links.is_empty() && status.links.iter().all(|link| link.rtt_us.is_some_and(|us| us >= rtt_us))
    })?;
    let listed = cluster.run("east", &["region", "list", "--json"])?;
    cluster.run("east", &["region", "prefer", "WEST", "--dry-run"])?;
    cluster.expect_refusal(&["region", "remove", "north"], "north")?;
    cluster.expect_refusal(&["region", "prefer", "mars"], "east")?;
    cluster.expect_refusal(&["region", "set", "--rtt-max", "0.4s"], "at most 300ms")?;
    cluster.expect_refusal(&["class", "create", "wide", "--keep", "@5+1"], "region")?;
    ensure!(
        cluster.run("east", &["region", "list", "--json"])? == listed,
        "a dry run or a refusal had an effect"
    );
    for command in [["cluster", "status"], ["server", "list"]] {
        let shown = cluster.run("east", &command)?;
        ensure!(REGIONS.iter().all(|region| shown.contains(region)), "{command:?} omits a region:\n{shown}");
    }
    cluster.run("east", &["region", "failover", "north"])?;
    ensure!(cluster.status("east")?.degraded.as_deref() == Some("north"), "`region failover` had no effect");
    cluster.run("east", &["region", "failback", "north"])?;
    cluster.wait_protected()?;
    println!("regions: links are measured; impossible layouts are refused; a failover can be withdrawn");
    Ok(())
}

/// Writes at the longest round trip, and reads the data after a restart with a shorter one. That cluster's proxy then
/// serves the stretching of another.
fn distant_then_stretched(context: &Context, seed: u64) -> Result<()> {
    let options = context.options_for(1);
    let mut cluster = Proxied::start(&options, RTT_MAX)?;
    let mut writers = REGIONS.map(|region| Writer::start(&cluster.mount_point(region), region, seed));
    let written = writers.iter_mut().try_for_each(|writer| writer.wait_for(3, WRITE_LIMIT));
    written
        .and_then(|()| writers.iter_mut().try_for_each(Writer::stop))
        .with_context(|| cluster.log_tails())?;
    cluster.cluster.stop()?;
    drop(cluster);
    let cluster = Proxied::start(&options, RTT)?;
    Synced::audit_all(&writers.each_ref().map(Writer::synced), &cluster.mount_point("west"))?;
    println!("regions: three mounts wrote at 300 ms, and the data survived a restart");
    stretch::run(context, &cluster, seed)
}

/// Repeats the faults with real connect times, windows and retransmissions.
pub(super) fn run_with_packets(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() || !std::path::Path::new("/dev/net/tun").exists() {
        return Ok(Outcome::Skipped("needs root and /dev/net/tun".to_owned()));
    }
    let namespaces = match Namespaces::create() {
        Ok(namespaces) => namespaces,
        Err(error) => return Ok(Outcome::Skipped(format!("no network namespaces here: {error:#}"))),
    };
    let seed = context.seed();
    println!("regions_packets: seed {seed}");
    let is_selected = context.step_filter(&["faults", "mirrors"])?;
    if is_selected("faults") {
        let mut cluster =
            Deployment::new(context.options(), Network::Packets(namespaces.connect(RTT)?), seed)?;
        let [east, west, north] = REGIONS;
        let faults =
            [Fault::Kill(east), Fault::Isolate(west), Fault::Cut(east, north), Fault::CutOneWay(west, east)];
        let checked =
            cluster.start_stretched(&REGIONS).and_then(|()| round::run_all(&mut cluster, &faults, seed));
        checked.with_context(|| cluster.log_tails())?;
    }
    if is_selected("mirrors") {
        let links = Namespaces::create()?.connect(RTT)?.limit(slow_mirrors::RATE)?;
        let mut cluster = Deployment::new(context.options_for(1), Network::Packets(links), seed)?;
        slow_mirrors::run(&mut cluster, seed).with_context(|| cluster.log_tails())?;
    }
    Ok(Outcome::Passed)
}
