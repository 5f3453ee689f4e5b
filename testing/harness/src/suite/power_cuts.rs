//! Cuts power to some or all chunkservers under load, with replicated and erasure-coded files. Fsynced data must
//! survive or its writer must get an error; no reader may see data that was never written; and data read once must be
//! readable again.
//!
//! Each chunkserver has a disk of its own that loses what was not synced ([`disks`]). Masters and mounts go on.
//! Every round also writes packed files ([`small_files`]). Further rounds cut all servers when one is seen compacting.

mod disks;
mod load;
mod model;
mod small_files;
mod streams;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use self::disks::Disks;
use self::load::Load;
use self::small_files::{Activity, SmallFiles};
use self::streams::Streams;
use super::loop_disk::FileSystem;
use super::{Context, Outcome, erasure_coding};
use crate::cluster::{Cluster, Options};
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::{shell, wait};

const CHUNKSERVERS: u32 = 6;
const BEFORE_MS: (u64, u64) = (300, 3000);
const DOWN_MS: (u64, u64) = (0, 3000);
const AFTER_MS: (u64, u64) = (500, 3000);
/// From the restart of the last server until fsck finds everything in order.
const FSCK_LIMIT: Duration = Duration::from_secs(60);
const SHOWN_MAX: usize = 12;
/// Files are kept for this many rounds, so that later cuts hit idle leases; more would fill the disks.
const ROUNDS_KEPT: u32 = 5;
/// A retry limit short enough for a round to end.
const SETTINGS: &str = "retry_ms = 20000";

/// Returns the number of all rounds. One that cuts during compaction is added for every three random ones.
pub(super) fn rounds(context: &Context) -> u32 {
    random_rounds(context) + random_rounds(context).div_ceil(3)
}

fn random_rounds(context: &Context) -> u32 {
    context.rounds.unwrap_or(context.scale(2, 3))
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Outcome::Skipped("mounting small disks needs root".to_owned()));
    }
    if !Path::new("/dev/loop-control").exists() || !shell::has_program("mkfs.ext4") {
        return Ok(Outcome::Skipped("there are no loop devices, or no mkfs.ext4".to_owned()));
    }
    run_on(context, FileSystem::Ext4)?;
    Ok(Outcome::Passed)
}

/// Runs all rounds on disks with this file system.
pub(super) fn run_on(context: &Context, file_system: FileSystem) -> Result<()> {
    let seed = context.seed();
    println!("power_cuts: seed {seed}");
    let options = Options { chunkservers: CHUNKSERVERS, ..context.options() };
    let disks = Disks::make(&options, file_system)?;
    disks.prove(1)?;
    let mut cluster = Cluster::start(&options)?;
    let a = ExtraMount::start(&cluster, "mount-a", SETTINGS)?;
    let b = ExtraMount::start(&cluster, "mount-b", SETTINGS)?;
    let mut random = Random::seeded(seed);
    let mut failed = Vec::new();
    for number in 1..=rounds(context) {
        let mut round = Round {
            number,
            awaits_compaction: number > random_rounds(context),
            points: [a.point(), b.point()],
            random: Random::seeded(random.next()),
        };
        if !round.run(context, &mut cluster, &disks)? {
            failed.push(number);
        }
        if let Some(old) = number.checked_sub(ROUNDS_KEPT).filter(|old| *old > 0) {
            fs::remove_dir_all(a.point().join(round_directory(old)))
                .with_context(|| format!("remove the files of round {old}"))?;
        }
    }
    ensure!(
        failed.is_empty(),
        "seed {seed}: violations in {} of {} rounds: {failed:?}\n{}",
        failed.len(),
        rounds(context),
        cluster.log_tails()
    );
    a.stop()?;
    b.stop()?;
    for number in rounds(context).saturating_sub(ROUNDS_KEPT) + 1..=rounds(context) {
        fs::remove_dir_all(cluster.mount_point().join(round_directory(number)))?;
    }
    small_files::await_no_containers(&cluster)
        .with_context(|| format!("seed {seed}\n{}", cluster.log_tails()))
}

/// Where a round's files are, below a mount point.
fn round_directory(round: u32) -> String {
    format!("round-{round}")
}

/// One round, with its own files: a load, a power cut during it, and an audit.
struct Round<'a> {
    number: u32,
    /// Whether all servers are cut as soon as one compacts, instead of random ones at a random time.
    awaits_compaction: bool,
    points: [&'a Path; 2],
    random: Random,
}

impl Round<'_> {
    /// Returns whether all checks passed. An error means that the suite itself failed or the cluster did not recover.
    fn run(&mut self, context: &Context, cluster: &mut Cluster, disks: &Disks) -> Result<bool> {
        let started = Instant::now();
        let directory = round_directory(self.number);
        let mut load = Load::start(self.points, &directory, &mut self.random)?;
        let coded = Path::new(&directory).join("coded");
        fs::create_dir(cluster.mount_point().join(&coded))?;
        erasure_coding::enable_erasure_coding(cluster, &cluster.mount_point().join(&coded))?;
        let streams = Streams::start(self.points[0], coded, Random::seeded(self.random.next()));
        let small = Path::new(&directory).join("small");
        fs::create_dir(self.points[1].join(&small))?;
        let random = Random::seeded(self.random.next());
        let small = SmallFiles::start(self.points[1], small, Arc::clone(&load.shared), random);
        let victims = self.await_cut(cluster)?;
        let (early, _) = load.findings();
        let how = self.cut(cluster, disks, &load, &victims)?;
        wait::sleep(self.between(AFTER_MS))?;
        let streams = streams.stop().map_err(|error| error.context(cluster.log_tails()))?;
        let mut small = small.stop().map_err(|error| error.context(cluster.log_tails()))?;
        load.stop().map_err(|error| error.context(cluster.log_tails()))?;
        let (mut errors, mut violations) = load.findings();
        errors.extend_from_slice(&streams.errors);
        errors.extend_from_slice(&small.errors);
        violations.extend(early.iter().map(|text| format!("error before any power cut: {text}")));
        if victims.len() == 1 {
            violations
                .extend(errors.iter().map(|text| format!("error although one copy was always up: {text}")));
        }
        violations.extend(self.audit(cluster, &load, &streams, &mut small)?);
        println!(
            "power_cuts: round {}: {how}; {} calls acknowledged, {} MiB synced erasure-coded, {} small files, {} errors reported, {} violations; {} s",
            self.number,
            load.acknowledged(),
            streams.synced(),
            small.created,
            errors.len(),
            violations.len(),
            started.elapsed().as_secs()
        );
        if !violations.is_empty() {
            let shown = violations.get(..SHOWN_MAX.min(violations.len())).unwrap_or_default();
            println!("  {}\n{}", shown.join("\n  "), load.histories(shown));
            load.write_histories(&context.scratch.join(format!("round-{}.log", self.number)))?;
        }
        Ok(violations.is_empty())
    }

    /// Waits for the time of the cut, and returns its victims.
    fn await_cut(&mut self, cluster: &Cluster) -> Result<Vec<u32>> {
        if self.awaits_compaction {
            let activity = Activity::await_compaction(cluster).with_context(|| cluster.log_tails())?;
            println!("power_cuts: round {}: before the cut: {activity:?}", self.number);
            return Ok((1..=CHUNKSERVERS).collect());
        }
        wait::sleep(self.between(BEFORE_MS))?;
        Ok(self.victims())
    }

    fn between(&mut self, (least, most): (u64, u64)) -> Duration {
        Duration::from_millis(least + self.random.below(most - least))
    }

    /// Chooses one, some or all servers.
    fn victims(&mut self) -> Vec<u32> {
        let mut servers: Vec<u32> = (1..=CHUNKSERVERS).collect();
        for index in (1..servers.len()).rev() {
            servers.swap(index, self.random.index(index + 1));
        }
        let count = match self.random.below(3) {
            0 => 1,
            1 => 2 + self.random.index(servers.len() - 2),
            _ => servers.len(),
        };
        servers.truncate(count);
        servers
    }

    /// Kills the servers, discards their unsynced data, and restarts them after a while.
    fn cut(&mut self, cluster: &mut Cluster, disks: &Disks, load: &Load, victims: &[u32]) -> Result<String> {
        let name = |number: &u32| format!("chunkserver-{number}");
        load.shared.has_cut.store(true, Ordering::SeqCst);
        let at = load.age().as_millis();
        for number in victims {
            cluster.kill(&name(number))?;
        }
        let mut how = Vec::new();
        for number in victims {
            how.push(format!("{number} ({})", disks.cut(*number, &mut self.random)?));
        }
        if victims.len() > 1 {
            load.shared.heavy_cuts.fetch_add(1, Ordering::SeqCst);
        }
        let down = self.between(DOWN_MS);
        wait::sleep(down)?;
        for number in victims {
            cluster.restart_with_metrics(&name(number))?;
        }
        Ok(format!("power of {} cut at {at} ms for {} ms", how.join(", "), down.as_millis()))
    }

    /// Reads everything through a fresh mount, then again through another.
    fn audit(
        &self,
        cluster: &Cluster,
        load: &Load,
        streams: &streams::Written,
        small: &mut small_files::Written,
    ) -> Result<Vec<String>> {
        let mut violations = Vec::new();
        let mut last = Err(anyhow::anyhow!("fsck did not run"));
        let clean = wait::quietly(FSCK_LIMIT, || {
            last = shell::stdout(&mut cluster.mooseng(&["fsck"]));
            last.is_ok() || wait::interrupted()
        });
        if !clean && let Err(error) = last {
            violations.push(format!("fsck: {error:#}"));
        }
        let mut reads = Vec::new();
        for _ in 0..2 {
            wait::check_interrupt()?;
            let mount = ExtraMount::start(cluster, "mount-audit", SETTINGS)?;
            let (bytes, mut found) = load.audit(mount.point());
            found.extend(streams.audit(mount.point()));
            found.extend(small.audit(mount.point(), load.shared.heavy_cuts.load(Ordering::SeqCst)));
            mount.stop()?;
            let additional: Vec<String> =
                found.into_iter().filter(|text| !violations.contains(text)).collect();
            violations.extend(additional);
            reads.push(bytes);
        }
        let [first, second] = reads.as_slice() else { bail!("expected two reads") };
        for (number, (first, second)) in first.iter().zip(second).enumerate() {
            if first != second {
                violations.push(format!("file {number} of the round changed between two reads"));
            }
        }
        Ok(violations)
    }
}
