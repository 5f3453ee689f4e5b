//! Drives a real cluster through mounts, the library and S3 against one model (docs/design/model-test.md).
//!
//! Each seed enables a random subset of the calls, features and faults, and runs on a cluster of its own.

mod access;
mod adoption;
mod burst;
mod calls;
mod congestion;
mod driver;
mod endings;
mod features;
mod firewall;
mod full_trash;
mod hosts;
mod listings;
mod liveness;
mod logs;
mod outage;
mod paths;
mod run;
mod separation;
mod stage;
mod state;
mod streams;
mod swarm;
mod traffic;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use parking_lot::Mutex;

use self::driver::Record;
use self::hosts::Hosts;
use self::swarm::{Coverage, Element, Forced, Swarm};
use super::loop_disk::LoopDisk;
use super::syscall::spawn_scoped_with_own_descriptors;
use super::{Context, Outcome, script};
use crate::cluster::{self, Options};
use crate::network::NameServer;
use crate::{mounts, skip, wait};

/// The seeds of the default run: one for each ending, and a short one with hosts. Together they enable most elements.
const FIXED_SEEDS: [u64; 4] = [20_736, 655_203, 388_442, 2_871_147];

pub(super) fn rounds(context: &Context) -> u32 {
    context.rounds.unwrap_or(context.scale(FIXED_SEEDS.len() as u32, 20))
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !LoopDisk::is_supported() {
        return Ok(Outcome::Skipped("needs root, loop devices and mkfs.ext4".into()));
    }
    let mut forced = Forced::parse(&context.steps)?;
    if let Some(reason) = Hosts::obstacle() {
        skip::note(format!("the seeds have no hosts: {reason}"));
        forced.forbid(Element::Hosts);
    } else if let Some(reason) = NameServer::obstacle() {
        skip::note(format!("the hosts have no names: {reason}"));
        forced.forbid(Element::Names);
    }
    fs::set_permissions(&context.scratch, Permissions::from_mode(0o755))?;
    let (first, library) = (context.seed(), script::program(context)?);
    let fixed = FIXED_SEEDS.into_iter().filter(|_| context.seed.is_none() && !context.full);
    let seeds =
        Mutex::new(fixed.chain((0..).map(|round| first.wrapping_add(round))).take(rounds(context) as usize));
    let (coverage, failed) = (Mutex::new(Coverage::default()), Mutex::new(Vec::new()));
    let lane = |number: u16| {
        let options = Options { chunkservers: run::SERVERS, ..context.options_for(number) };
        while let Some(seed) = { seeds.lock().next() } {
            wait::check_interrupt()?;
            let (swarm, started, mut record) =
                (Swarm::draw(seed, &forced), Instant::now(), Record::default());
            if let Err(error) = stage::run(&options, &library, &swarm, &mut record) {
                record.note_finding(&format!("{error:#}"));
            }
            wait::check_interrupt()?;
            if let Some(line) = damaged_copy(&options) {
                record.note_finding(&format!("damaged copy: {line}"));
            }
            println!("model: seed {seed}: {swarm}: {record} in {} s", started.elapsed().as_secs());
            coverage.lock().add(&record.exercised);
            if !record.findings.is_empty() {
                println!("{}", record.findings.join("\n"));
                failed.lock().push(seed);
            }
            clear(&options, seed, &record)?;
        }
        Ok(())
    };
    run_lanes(context.scale(1, 2), lane)?;
    println!("model: {}", coverage.lock());
    let steps = if context.steps.is_empty() { "" } else { " and the same --steps" };
    ensure!(failed.lock().is_empty(), "repeat with --rounds 1 --seed N{steps}, for N in {:?}", failed.lock());
    Ok(Outcome::Passed)
}

/// Runs several clusters at once. Each lane has its own descriptors: its model starts with a copy of them, which would
/// otherwise keep the files of another lane open, and their space in use.
fn run_lanes(count: u16, lane: impl Fn(u16) -> Result<()> + Sync) -> Result<()> {
    let lane = &lane;
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for number in 0..count {
            threads.push(spawn_scoped_with_own_descriptors(scope, move || lane(number)));
        }
        for thread in threads {
            let Ok(outcome) = thread.join() else { bail!("a lane has panicked") };
            outcome??;
        }
        Ok(())
    })
}

/// Returns a server's report of a damaged copy. No fault of the test damages one, and repair would hide it.
fn damaged_copy(options: &Options) -> Option<String> {
    fs::read_dir(options.data.join("log")).ok()?.find_map(|entry| {
        let log = fs::read_to_string(entry.ok()?.path()).ok()?;
        log.lines().find(|line| line.contains("copy is damaged")).map(str::to_owned)
    })
}

/// Frees a cluster's directory for the next seed. It keeps the logs and the history of one that has failed.
fn clear(options: &Options, seed: u64, record: &Record) -> Result<()> {
    let directory = options.data.parent().context("no directory")?;
    super::loop_disk::thaw_below(directory);
    cluster::sweep(&options.data, &options.mount);
    mounts::unmount_below(directory);
    if !record.findings.is_empty() {
        let kept = directory.with_file_name(format!("seed-{seed}"));
        fs::rename(options.data.join("log"), &kept)?;
        fs::write(kept.join("history.log"), record.history.join("\n"))?;
    }
    Ok(fs::remove_dir_all(directory)?)
}
