//! Kills, freezes and partitions masters, and fills their disks, under load. Clients may stall but must see no error,
//! and every acknowledged operation must take effect exactly once.
//!
//! The three masters run in separate network namespaces, so that one can be partitioned like a real machine, without a
//! connection reset.

mod fault;
mod load;
mod net;
mod spread;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use self::fault::{Fault, KINDS, Victim};
use self::load::{Load, Promises};
use self::net::Net;
pub(crate) use self::net::sweep_leftovers;
use self::spread::Spread;
use super::shared::Shared;
use super::{Context, Outcome};
use crate::extra_mount::EXACT;
use crate::{shell, status, wait};

const WORKERS: usize = 8;
const MOUNTS: usize = 4;
/// Uncached mounts that use the same files concurrently; each must see what the other has seen.
const EXACT_MOUNTS: usize = 2;
const MASTERS: u8 = 3;
/// Load before the fault, and after its end.
const BEFORE: Duration = Duration::from_millis(700);
const AFTER: Duration = Duration::from_millis(1500);
/// A longer stall is a failure for any fault, as is a stall that lasts until the fault ends.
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
        return Ok(Outcome::Skipped("network namespaces are made, which only root may".to_owned()));
    }
    let options = context.options();
    let net = match Net::make(MASTERS, &options.data, &options.mount) {
        Ok(net) => net,
        Err(error) => return Ok(Outcome::Skipped(format!("no network namespaces here: {error:#}"))),
    };
    let seed = context.seed();
    let mut spread = Spread::start(options, net, seed)?;
    let mounts = (0..MOUNTS).map(|number| spread.mount(&format!("mount-{number}"), ""));
    let mounts: Vec<PathBuf> = mounts.collect::<Result<_>>()?;
    let exact = (0..EXACT_MOUNTS).map(|number| spread.mount(&format!("mount-exact-{number}"), EXACT));
    let exact: Vec<PathBuf> = exact.collect::<Result<_>>()?;
    let places = Places { mounts, exact, seed };
    let mut shared = 0;
    let rounds = context.rounds.unwrap_or(1);
    let can_transfer = status::can_transfer(spread.mooseng());
    if !can_transfer {
        println!("failover: this build has no `mooseng cluster transfer-leader`: no round of it");
    }
    let kinds: Vec<(Fault, Victim)> =
        KINDS.into_iter().filter(|(fault, _)| can_transfer || *fault != Fault::Transfer).collect();
    let mut stalls: Vec<Vec<Duration>> = vec![Vec::new(); kinds.len()];
    for number in 1..=rounds {
        for ((fault, victim), stalls) in kinds.iter().copied().zip(&mut stalls) {
            let round = Round { number, fault, victim };
            let (stall, operations) = round
                .run(&mut spread, &places)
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
    println!("failover: {shared} operations of two mounts on the same files fit one order");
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
    fn run(&self, spread: &mut Spread, on: &Places) -> Result<(Duration, u64)> {
        let status = spread.wait_in_sync(SYNC_LIMIT)?;
        let victim = self.victim.choose(&status, self.number as usize)?;
        let places = self.places(&on.mounts);
        let load = Load::start(&places)?;
        let mut shared = Shared::new(on.seed);
        on.exact.iter().try_for_each(|mount| shared.join(mount, &self.place(WORKERS)))?;
        let begun = Instant::now();
        wait::let_run(BEFORE)?;
        ensure!(load.done() > 0, "nothing was done before the fault\n{}", spread.last_words());
        self.fault.begin(spread, &victim)?;
        wait::let_run(self.fault.lasts())?;
        let said = self.fault.end(spread, &victim)?;
        wait::let_run(AFTER)?;
        // The master may have hit the full disk just before space was freed.
        self.fault.start_again(spread, &victim)?;
        let promises = load.stop().map_err(|error| error.context(spread.last_words()))?;
        let shared = shared.stop().map_err(|error| error.context(spread.last_words()))?;
        let loaded = begun.elapsed();
        spread.wait_in_sync(SYNC_LIMIT).map_err(|error| error.context(spread.last_words()))?;
        spread.check_alive()?;
        self.audit(spread, &promises)?;
        let (stall, what) = promises.iter().map(|promises| promises.stall.clone()).max().unwrap_or_default();
        let operations: u64 = promises.iter().map(|promises| promises.operations).sum();
        println!(
            "failover: round {}: {:?} of the {:?} {victim}{said}: {operations} operations in {} ms, none lost; longest stall {} ms ({what}); {} s",
            self.number,
            self.fault,
            self.victim,
            loaded.as_millis(),
            stall.as_millis(),
            begun.elapsed().as_secs(),
        );
        ensure!(
            stall < self.fault.lasts().min(STALL_MAX),
            "a client stood still for {} ms\n{}",
            stall.as_millis(),
            spread.last_words()
        );
        Ok((stall, shared))
    }

    /// A directory for each worker, on the mounts in turn.
    fn places(&self, mounts: &[PathBuf]) -> Vec<PathBuf> {
        let place = |worker: usize| Some(mounts.get(worker % mounts.len())?.join(self.place(worker)));
        (0..WORKERS).filter_map(place).collect()
    }

    fn place(&self, worker: usize) -> String {
        format!("round-{}-{:?}-{:?}/worker-{worker}", self.number, self.fault, self.victim)
    }

    /// Verifies everything through a fresh mount.
    fn audit(&self, spread: &mut Spread, promises: &[Promises]) -> Result<()> {
        let point = spread.mount(AUDIT, "")?;
        let mut wrong = Vec::new();
        for (worker, promises) in promises.iter().enumerate() {
            wrong.extend(promises.audit(&point.join(self.place(worker)))?);
        }
        spread.unmount(AUDIT)?;
        if !wrong.is_empty() {
            let shown = wrong.get(..SHOWN_MAX.min(wrong.len())).unwrap_or_default().join("\n");
            bail!("{} wrong:\n{shown}\n{}", wrong.len(), spread.last_words());
        }
        let mut fsck = spread.mooseng();
        fsck.arg("fsck");
        shell::stdout_within(&mut fsck, FSCK_LIMIT).map(drop)
    }
}
