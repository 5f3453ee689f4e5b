//! Runs fsx: random reads, writes, truncations and mapped accesses of one file, each read checked against an in-memory
//! copy. It also runs on an erasure-coded file, with pauses for encoding, and on a mount whose kernel batches writes.
//!
//! The program also punches holes, allocates and copies ranges. [`sparse`] adds the operations that it lacks.

mod sparse;

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use rustix::process::Signal;

use super::{Context, Outcome, erasure_coding, tools};
use crate::cluster::{Cluster, Options};
use crate::extra_mount::{EXCLUSIVE, ExtraMount};
use crate::{shell, wait};

/// The weights of the operations that fsx omits by default. Reads, writes, their mapped forms and truncations have 10.
const CONFIGURATION: &str = "[weights]\npunch_hole = 4\nposix_fallocate = 2\ncopy_file_range = 4\n";
const SEEDS: [u32; 3] = [1, 2, 3];
const SEED_EXCLUSIVE: u32 = 5;
/// Four operations in nine wait for disks (those of three masters for a truncation, of two copies for an `msync`): about 1 ms
/// for each operation on a quiet machine, and several where disks are slow.
const OPERATIONS: u32 = 10_000;
/// The directory whose files are erasure-coded.
const CODED: &str = "coded";
const SEED_ENCODED: u32 = 4;
/// A chunk with little data before a hole stays in full copies, which wastes the pause.
const PAUSES_MAX: u32 = 6;
const PAUSE_MAX: Duration = Duration::from_secs(50);
/// How long it works between two pauses.
const AT_WORK: Duration = Duration::from_secs(2);
/// Catches a hung program while leaving time for a slow one.
const SEED_LIMIT: Duration = Duration::from_secs(480);

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let program = tools::FSX.install(&context.root)?;
    let operations = context.scale(OPERATIONS / 5, OPERATIONS);
    let cluster = Cluster::start(&Options { chunkservers: 6, ..context.options() })?;
    let exclusive = ExtraMount::start(&cluster, "mount-exclusive", EXCLUSIVE)?;
    let configuration = context.scratch.join("fsx.toml");
    fs::write(&configuration, CONFIGURATION)?;
    let fsx = |seed: u32, operations: u32, file: &Path| {
        let mut fsx = Command::new(&program);
        fsx.args(["-S", &seed.to_string(), "-N", &operations.to_string(), "-P"]);
        fsx.arg(&context.scratch).arg("-f").arg(&configuration).arg(file);
        fsx
    };
    thread::scope(|scope| {
        // This run is paused until its file has been encoded, and must have operations left then. A chunk that a write
        // decoded is re-encoded only half a minute later.
        let (encodings, count) = context.scale((1, OPERATIONS / 2), (2, OPERATIONS));
        let (cluster, fsx) = (&cluster, &fsx);
        let paused =
            scope.spawn(move || run_encoded(cluster, encodings, |file| fsx(SEED_ENCODED, count, file)));
        let usual = SEEDS.map(|seed| (seed, cluster.mount_point()));
        for (seed, point) in
            usual.into_iter().take(context.scale(1, SEEDS.len())).chain([(SEED_EXCLUSIVE, exclusive.point())])
        {
            let file = point.join(format!("fsx-{seed}"));
            let done = shell::finish(&mut fsx(seed, operations, &file), SEED_LIMIT)
                .with_context(|| cluster.log_tails())?;
            if !done.status.success() {
                bail!(
                    "fsx with seed {seed}: {}\n{}{}",
                    done.status,
                    shell::tail(&done.stdout),
                    shell::tail(&done.stderr)
                );
            }
            println!("fsx: seed {seed}, {operations} operations, clean");
            fs::remove_file(&file)?;
        }
        paused.join().map_err(|_| anyhow!("the thread of the erasure-coded fsx run panicked"))?
    })?;
    run_sparse(context, &cluster, exclusive.point())?;
    Ok(Outcome::Passed)
}

/// Runs the operations on sparse files. Each coded file starts as shards, so there are several short runs.
fn run_sparse(context: &Context, cluster: &Cluster, exclusive: &Path) -> Result<()> {
    let (first_seed, coded) = (context.seed() % u64::from(u32::MAX), cluster.mount_point().join(CODED));
    let (runs, operations) = context.scale((2, 200), (12, 500));
    let places = [("replicated", cluster.mount_point()), ("exclusive", exclusive), (CODED, coded.as_path())];
    for (name, directory) in places {
        for seed in (0..runs).map(|run| first_seed.wrapping_add(run)) {
            let file = directory.join(format!("sparse-{name}-{seed}"));
            let is_ready = || Ok(name != CODED || erasure_coding::info(cluster, &file)?.is_encoded());
            sparse::run(&file, seed, operations, || wait::until(PAUSE_MAX, "a file to be encoded", is_ready))
                .with_context(|| format!("sparse operations, {name}"))?;
        }
        println!("fsx: {runs} times {operations} sparse operations, {name}, clean");
    }
    Ok(())
}

/// Pauses fsx a few times until its file is erasure-coded. Its next operations then read the shards or have the chunk
/// decoded.
fn run_encoded(cluster: &Cluster, encodings: u32, fsx: impl Fn(&Path) -> Command) -> Result<()> {
    let dir = cluster.mount_point().join(CODED);
    fs::create_dir(&dir)?;
    erasure_coding::enable_erasure_coding(cluster, &dir)?;
    let (file, output) = (dir.join("fsx"), cluster.data().with_extension("fsx.log"));
    let log = File::create(&output)?;
    let mut command = fsx(&file);
    let mut child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
    let paused = pause(cluster, &file, &mut child, encodings);
    if paused.is_err() {
        // It would keep the mount in use.
        child.kill().and_then(|()| child.wait()).ok();
    }
    let (ended, encoded) = paused?;
    ensure!(ended.success(), "fsx on an erasure-coded file: {ended}\n{}", fs::read_to_string(&output)?);
    ensure!(encoded > 0, "the file was never erasure-coded");
    println!("fsx: its file was erasure-coded {encoded} times during the run, clean");
    Ok(())
}

/// Waits for fsx to exit. Returns its status and how often its file was erasure-coded.
fn pause(cluster: &Cluster, file: &Path, child: &mut Child, encodings: u32) -> Result<(ExitStatus, u32)> {
    let mut encoded = 0;
    for _ in 0..PAUSES_MAX {
        if encoded == encodings {
            break;
        }
        wait::sleep(AT_WORK)?;
        shell::signal(child.id(), Signal::STOP);
        let is_encoded = || erasure_coding::info(cluster, file).is_ok_and(|file| file.is_encoded());
        encoded += u32::from(wait::quietly(PAUSE_MAX, is_encoded));
        shell::signal(child.id(), Signal::CONT);
    }
    let mut status = None;
    wait::until(SEED_LIMIT, "fsx to end", || {
        status = child.try_wait()?;
        Ok(status.is_some())
    })?;
    Ok((status.context("fsx has not ended")?, encoded))
}
