//! Kills, freezes and partitions masters, and fills their disks, under load. Clients may stall but must see no error,
//! and every acknowledged operation must take effect exactly once.
//!
//! The three masters run in separate network namespaces, so that one can be partitioned like a real machine, without a
//! connection reset. The default run injects each fault into the leader and kills a follower; `--full` and `--rounds`
//! add the other faults of a follower.

mod deployment;
mod fault;
mod load;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use self::deployment::Deployment;
use self::fault::{Fault, KINDS, Victim};
use self::load::{Acknowledged, Load};
use super::shared::{KernelLeases, Shared};
use super::{Context, Outcome};
use crate::extra_mount::NO_KERNEL_LEASES;
use crate::network::{Family, Network};
use crate::stall::Timeout;
use crate::{shell, status, wait};

const WORKERS: usize = 8;
const MOUNTS: usize = 4;
/// Uncached mounts that use the same files concurrently; each must see what the other has seen.
const UNCACHED_MOUNTS: usize = 2;
/// Load before the fault, and after its end.
const BEFORE: Duration = Duration::from_millis(700);
const AFTER: Duration = Duration::from_millis(1500);
/// A longer stall fails a timed run for any fault, as does one of the fault's own length.
const STALL_MAX: Duration = Duration::from_secs(5);
const SYNC_LIMIT: Duration = Duration::from_secs(60);
const FSCK_LIMIT: Duration = Duration::from_secs(60);
const SHOWN_MAX: usize = 20;
/// The mount used for audits, recreated for each.
const AUDIT: &str = "mount-audit";

/// How long the suite may take: a start, and for each round ten faults.
pub(super) fn limit(context: &Context) -> Duration {
    Duration::from_secs(180 + 180 * u64::from(context.rounds.unwrap_or(1)))
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Outcome::Skipped("creating network namespaces needs root".to_owned()));
    }
    let options = context.options();
    let network = match Network::create(Family::Ipv4) {
        Ok(network) => network,
        Err(error) => return Ok(Outcome::Skipped(format!("no network namespaces here: {error:#}"))),
    };
    let seed = context.seed();
    let mut deployment = Deployment::start(options, network, seed)?;
    let mounts = (0..MOUNTS).map(|number| deployment.mount(&format!("mount-{number}"), ""));
    let mounts: Vec<PathBuf> = mounts.collect::<Result<_>>()?;
    let exact = (0..UNCACHED_MOUNTS)
        .map(|number| deployment.mount(&format!("mount-exact-{number}"), NO_KERNEL_LEASES));
    let exact: Vec<PathBuf> = exact.collect::<Result<_>>()?;
    let directories = Places { mounts, exact, seed };
    let mut shared = 0;
    let rounds = context.rounds.unwrap_or(1);
    let can_transfer = status::can_transfer(deployment.mooseng());
    if !can_transfer {
        crate::skip::note("this build has no `mooseng cluster transfer-leader`");
    }
    let mut kinds = KINDS.to_vec();
    kinds.retain(|(fault, _)| can_transfer || *fault != Fault::Transfer);
    if !context.full && context.rounds.is_none() {
        kinds.retain(|(fault, victim)| *victim == Victim::Leader || *fault == Fault::Kill);
    }
    let mut stalls: Vec<Vec<Duration>> = vec![Vec::new(); kinds.len()];
    for number in 1..=rounds {
        for ((fault, victim), stalls) in kinds.iter().copied().zip(&mut stalls) {
            let round = Round { number, fault, victim };
            let (stall, operations) = round
                .run(&mut deployment, &directories)
                .with_context(|| format!("round {number}, {fault:?} of a {victim:?}, seed {seed}"))?;
            stalls.push(stall);
            shared += operations;
        }
    }
    for ((fault, victim), stalls) in kinds.iter().copied().zip(&mut stalls) {
        stalls.sort_unstable();
        let at = |part: usize| {
            stalls.get((stalls.len() * part / 100).min(stalls.len() - 1)).map_or(0, Duration::as_millis)
        };
        println!(
            "failover: {fault:?} of a {victim:?}: longest stall of a round: median {} ms, longest {} ms, {} rounds",
            at(50),
            at(100),
            stalls.len()
        );
    }
    println!("failover: {shared} operations of three mounts on shared files are linearizable");
    Ok(Outcome::Passed)
}

/// The mounts that the load runs on.
struct Places {
    mounts: Vec<PathBuf>,
    exact: Vec<PathBuf>,
    seed: u64,
}

/// One fault, and the audit after it.
struct Round {
    number: u32,
    fault: Fault,
    victim: Victim,
}

impl Round {
    /// Returns the longest stall and the number of operations on shared objects.
    fn run(&self, deployment: &mut Deployment, on: &Places) -> Result<(Duration, u64)> {
        let status = deployment.wait_in_sync(SYNC_LIMIT)?;
        let victim = self.victim.choose(&status, self.number as usize)?;
        let directories = self.directories(&on.mounts);
        let load = Load::start(&directories)?;
        let mut shared = Shared::new(on.seed);
        on.exact
            .iter()
            .try_for_each(|mount| shared.join(mount, &self.directory(WORKERS), KernelLeases::Off))?;
        shared.join(&on.mounts[0], &self.directory(WORKERS), KernelLeases::On)?;
        let started = Instant::now();
        wait::sleep(BEFORE)?;
        load.wait_for_progress().with_context(|| deployment.log_tails())?;
        let fault_start = shared.now();
        self.fault.begin(deployment, &victim)?;
        wait::sleep(self.fault.lasts())?;
        // The fault lasts until every worker has got past it.
        load.wait_for_progress().with_context(|| deployment.log_tails())?;
        let output = self.fault.end(deployment, &victim)?;
        if self.victim == Victim::Leader {
            shared.record_leader_change(fault_start);
        }
        wait::sleep(AFTER)?;
        // The master may have hit the full disk just before space was freed.
        self.fault.start_again(deployment, &victim)?;
        let acknowledged = load.stop().map_err(|error| error.context(deployment.log_tails()))?;
        let shared = shared.stop().map_err(|error| error.context(deployment.log_tails()))?;
        let loaded = started.elapsed();
        deployment.wait_in_sync(SYNC_LIMIT).map_err(|error| error.context(deployment.log_tails()))?;
        deployment.check_alive()?;
        self.audit(deployment, &acknowledged)?;
        let (stall, what) =
            acknowledged.iter().map(|acknowledged| acknowledged.stall.clone()).max().unwrap_or_default();
        let operations: u64 = acknowledged.iter().map(|acknowledged| acknowledged.operations).sum();
        println!(
            "failover: round {}: {:?} of the {:?} {victim}{output}: {operations} operations in {} ms, none lost; longest stall {} ms ({what}); {} s",
            self.number,
            self.fault,
            self.victim,
            loaded.as_millis(),
            stall.as_millis(),
            started.elapsed().as_secs(),
        );
        Timeout::Request.expect_none(deployment.data())?;
        ensure!(
            stall < crate::stall::limit(self.fault.lasts().min(STALL_MAX)),
            "a client stalled for {} ms\n{}",
            stall.as_millis(),
            deployment.log_tails()
        );
        Ok((stall, shared))
    }

    /// A directory for each worker, on the mounts in turn.
    fn directories(&self, mounts: &[PathBuf]) -> Vec<PathBuf> {
        let directory = |worker: usize| Some(mounts.get(worker % mounts.len())?.join(self.directory(worker)));
        (0..WORKERS).filter_map(directory).collect()
    }

    fn directory(&self, worker: usize) -> String {
        format!("round-{}-{:?}-{:?}/worker-{worker}", self.number, self.fault, self.victim)
    }

    /// Verifies everything through a fresh mount.
    fn audit(&self, deployment: &mut Deployment, acknowledged: &[Acknowledged]) -> Result<()> {
        let point = deployment.mount(AUDIT, "")?;
        let mut violations = Vec::new();
        for (worker, acknowledged) in acknowledged.iter().enumerate() {
            violations.extend(acknowledged.audit(&point.join(self.directory(worker)))?);
        }
        deployment.unmount(AUDIT)?;
        if !violations.is_empty() {
            let shown = violations.get(..SHOWN_MAX.min(violations.len())).unwrap_or_default().join("\n");
            bail!("{} wrong:\n{shown}\n{}", violations.len(), deployment.log_tails());
        }
        let mut fsck = deployment.mooseng();
        fsck.arg("fsck");
        shell::stdout_within(&mut fsck, FSCK_LIMIT).map(drop)
    }
}
