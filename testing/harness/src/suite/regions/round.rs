//! One fault under a writer in each region. Synced bytes are audited through a new mount, during the fault and after it.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::regions::{Fault, REGIONS, Stretched, Synced, Writer, others};
use crate::{shell, wait};

const WRITE_LIMIT: Duration = Duration::from_secs(60);
/// Twice the target of `bench --suite regions`.
const STALL_MAX: Duration = Duration::from_secs(20);
/// The ends of a cut link take turns if both append to chunks that have their copies at those ends.
const END_STALL_MAX: Duration = Duration::from_secs(100);
/// Longer than a region's loss takes to be declared.
const DECLARE_TIME: Duration = Duration::from_secs(8);

/// Runs the faults in turn, each with the leader in `east` at first.
pub(super) fn run_all(cluster: &mut dyn Stretched, faults: &[Fault], seed: u64) -> Result<()> {
    for (number, fault) in (0..).zip(faults) {
        cluster.lead_from(REGIONS[0])?;
        run(cluster, *fault, number, seed).with_context(|| format!("{fault:?}, seed {seed}"))?;
    }
    cluster.run(REGIONS[0], &["fsck"]).map(drop)
}

fn run(cluster: &mut dyn Stretched, fault: Fault, round: u64, seed: u64) -> Result<()> {
    let start = |region| {
        let seed = seed.wrapping_add(3 * round + crate::regions::number(region) as u64);
        (region, Writer::start(&cluster.mount_point(region), &format!("{round}-{region}"), seed))
    };
    let mut writers = REGIONS.map(start);
    writers.iter_mut().try_for_each(|(_, writer)| writer.wait_for(3, WRITE_LIMIT))?;
    cluster.begin(fault)?;
    let survivors = survivors(cluster, fault)?;
    let mut stalls = Vec::new();
    for (region, writer) in writers.iter_mut().filter(|(region, _)| survivors.contains(region)) {
        let limit = crate::stall::limit(if ends(fault).contains(region) { END_STALL_MAX } else { STALL_MAX });
        // The fault outlasts this wait, so a writer that depends on the lost region or link fails it.
        writer.wait_for_progress(limit + WRITE_LIMIT).with_context(|| format!("the writer in {region}"))?;
        let stall = writer.synced().stall;
        ensure!(stall < limit, "the writer in {region} stalled for {} ms", stall.as_millis());
        stalls.push(format!("{region} {} ms", stall.as_millis()));
    }
    check_health(cluster, fault, survivors[0])?;
    audit(cluster, survivors[0], &writers).context("during the fault")?;
    let killed = if let Fault::Kill(region) = fault { Some(region) } else { None };
    for (_, writer) in writers.iter_mut().filter(|(region, _)| killed == Some(region)) {
        ensure!(writer.stop().is_err(), "the writer of a killed mount met no error");
    }
    cluster.end(fault)?;
    let ended = Instant::now();
    for (_, writer) in writers.iter_mut().filter(|(region, _)| killed != Some(region)) {
        writer.wait_for_progress(WRITE_LIMIT)?;
        writer.stop()?;
    }
    cluster.wait_protected()?;
    let healed = ended.elapsed();
    let returned = REGIONS.into_iter().find(|region| !survivors.contains(region)).unwrap_or(REGIONS[0]);
    audit(cluster, returned, &writers).context("after the fault")?;
    let files: u64 = writers.iter().map(|(_, writer)| writer.synced().files).sum();
    println!(
        "regions: {fault:?}: {files} synced files intact; stalls: {}; protected {} s after its end",
        stalls.join(", "),
        healed.as_secs()
    );
    Ok(())
}

/// Returns the regions whose programs must make progress during the fault.
fn survivors(cluster: &dyn Stretched, fault: Fault) -> Result<Vec<&'static str>> {
    match fault {
        Fault::Kill(lost) | Fault::Isolate(lost) => {
            let is_declared =
                |status: &crate::regions::RegionStatus| status.degraded.as_deref() == Some(lost);
            cluster.wait_for(others(lost)[0], "the loss to be declared", &is_declared)?;
            Ok(others(lost).into())
        }
        // Leadership moves to the third region, which both ends reach.
        Fault::Cut(one, other) | Fault::CutOneWay(one, other) => {
            let third =
                REGIONS.into_iter().find(|region| ![one, other].contains(region)).context("a loop")?;
            cluster.wait_for(third, "the third region to lead", &|status| {
                status.leader_region.as_deref() == Some(third)
            })?;
            Ok(vec![third, one, other])
        }
    }
}

/// The ends of a cut link, or twice the lost region.
fn ends(fault: Fault) -> [&'static str; 2] {
    match fault {
        Fault::Kill(lost) | Fault::Isolate(lost) => [lost, lost],
        Fault::Cut(one, other) | Fault::CutOneWay(one, other) => [one, other],
    }
}

/// `health` must name a lost region, and both ends of a cut link.
fn check_health(cluster: &dyn Stretched, fault: Fault, from: &str) -> Result<()> {
    let named = ends(fault);
    let health = shell::finish(cluster.mooseng(from).arg("health"), WRITE_LIMIT)?;
    let names_it = |line: &str| line.contains(" REGION_") && named.iter().all(|region| line.contains(region));
    ensure!(
        matches!(health.status.code(), Some(4 | 5)) && health.stdout.lines().any(names_it),
        "`health` does not name {named:?}: {}{}",
        health.stdout,
        health.stderr
    );
    Ok(())
}

fn audit(cluster: &mut dyn Stretched, region: &str, writers: &[(&str, Writer)]) -> Result<()> {
    let synced: Vec<Synced> = writers.iter().map(|(_, writer)| writer.synced()).collect();
    cluster.with_fresh_mount(region, &|mount| Synced::audit_all(&synced, mount))
}

/// With `on_region_loss = wait`, a loss is declared only by command.
pub(super) fn manual_failover(cluster: &mut dyn Stretched, seed: u64) -> Result<()> {
    let [east, west, _] = REGIONS;
    cluster.run(east, &["region", "set", "--on-region-loss", "wait"])?;
    let mut writer = Writer::start(&cluster.mount_point(east), "manual", seed);
    writer.wait_for(3, WRITE_LIMIT)?;
    cluster.begin(Fault::Kill(west))?;
    wait::sleep(DECLARE_TIME)?;
    cluster.run(east, &["region", "failover", west, "--dry-run"])?;
    let status = cluster.wait_for(east, "a leader", &|_| true)?;
    ensure!(status.degraded.is_none(), "a loss was declared without a command: {status:?}");
    cluster.run(east, &["region", "failover", west])?;
    ensure!(cluster.status(east)?.degraded.as_deref() == Some(west), "`region failover` had no effect");
    writer.wait_for_progress(WRITE_LIMIT)?;
    writer.stop()?;
    audit(cluster, east, &[(east, writer)])?;
    cluster.end(Fault::Kill(west))?;
    cluster.wait_protected()?;
    cluster.run(east, &["region", "set", "--on-region-loss", "auto"])?;
    println!("regions: with the policy `wait`, only a command declares a loss");
    Ok(())
}
