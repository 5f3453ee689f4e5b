//! `bench --suite cells`: a local cell, its mirror and a shared directory, in three regions 100 ms apart.
//!
//! The cluster with regions and a single site run at once and take turns, so that each ratio compares the same minute.
//! All regions share one disk and the CPUs, so the links are cut while a cell is compared, and the mirror is
//! added afterwards.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};

use super::BenchArgs;
use super::regions::{median, print_figures};
use crate::cluster::{Cluster, Options};
use crate::random::Random;
use crate::regions::{AWAY, Fault, HOME, Mirrored, Proxied, REGIONS, RTT, SharedDir, Stretched as _};
use crate::wait;

const SMALL_BYTES: usize = 2 << 10;
const SYNCED_BYTES: usize = 20 << 10;
const FILES_PER_DIRECTORY: usize = 1000;
const FILES_PER_SECOND: u32 = 1000;
const LOAD_SECONDS: usize = 30;
const ARRIVAL_LIMIT: Duration = Duration::from_secs(120);
/// The sizes of the cells in which a round ships one changed file.
const UNCHANGED: [usize; 2] = [10_000, 100_000];

/// Work in an empty directory, with the number of operations.
type Workload = (&'static str, usize, fn(&Path, usize) -> Result<()>);
const WORKLOADS: [Workload; 3] = [
    ("small files", 10_000, small_files),
    ("synced 20 KiB files", 500, synced_files),
    ("MiB of a stream", 512, stream),
];

/// The name, unit and target of a figure, and its value in one round.
type Figure = ((String, &'static str, &'static str), f64);

fn figure(name: impl Into<String>, unit: &'static str, target: &'static str, value: f64) -> Figure {
    ((name.into(), unit, target), value)
}

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let binary = args.binary(root)?;
    let options = |name: &str, port_base| {
        let (data, mount) = (scratch.join(name).join("data"), scratch.join(name).join("mnt"));
        // As many as a region has.
        Options { binary: binary.clone(), data, mount, port_base, masters: 1, chunkservers: 2 }
    };
    let mut regions = Proxied::start(&options("regions", args.port_base), RTT)?;
    let site = Cluster::start(&options("site", args.port_base + 100))?;
    let divisor = if args.tiny { 100 } else { 1 };
    let mut measure = || {
        let local = Mirrored::create(&regions, "work")?;
        let shared = SharedDir::create(&regions, "team", &[])?;
        regions.begin(Fault::Isolate(HOME))?;
        let work = repeat(args.runs, |run| {
            let mut figures =
                compare("local cell", &local.directory(HOME), site.mount_point(), run, divisor)?;
            figures.extend(compare(
                "shared directory",
                &shared.directory(HOME),
                site.mount_point(),
                run,
                divisor,
            )?);
            Ok(figures)
        });
        regions.end(Fault::Isolate(HOME))?;
        regions.wait_protected()?;
        let mut parts = vec![work?];
        shared.sync_remote(&regions, HOME)?;
        parts.push(repeat(args.runs, |run| exchange(&regions, &shared, run, divisor))?);
        parts.push(repeat(args.runs, |run| follow(&regions, run, divisor))?);
        for files in UNCHANGED {
            parts.push(small_rounds(&regions, files / divisor, args.runs)?);
        }
        anyhow::Ok(parts)
    };
    let parts = measure().with_context(|| regions.log_tails())?;
    println!("3 regions with a master, 2 chunkservers and a mount each, {} ms apart", RTT.as_millis());
    print_figures(parts.iter().flat_map(|rounds| {
        rounds[0].iter().enumerate().map(|(index, ((name, unit, target), _))| {
            ((name.as_str(), *unit, *target), rounds.iter().map(|figures| figures[index].1).collect())
        })
    }));
    regions.stop()
}

/// Returns the figures of each run.
fn repeat(runs: u32, mut measure: impl FnMut(u32) -> Result<Vec<Figure>>) -> Result<Vec<Vec<Figure>>> {
    let print = |figures: &Vec<Figure>| println!("{:.2?}", Vec::from_iter(figures.iter().map(|it| it.1)));
    (0..runs).map(|run| measure(run).inspect(print)).collect()
}

/// Runs each workload in a directory and at the single site, in alternating order.
fn compare(kind: &str, directory: &Path, site: &Path, run: u32, divisor: usize) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for (name, count, work) in WORKLOADS {
        let (mut rates, count) = ([0.0; 2], count / divisor);
        for side in [run as usize % 2, 1 - run as usize % 2] {
            let top = [directory, site][side].join("load");
            fs::create_dir(&top)?;
            rates[side] = count as f64 / seconds(|| work(&top, count))?;
            fs::remove_dir_all(&top)?;
            rustix::fs::syncfs(File::open([directory, site][side])?)?;
        }
        figures.extend([
            figure(format!("{kind}: {name}"), "1/s", "", rates[0]),
            figure("  single site", "1/s", "", rates[1]),
            figure("  ratio of the times", "", "<= 1.2", rates[1] / rates[0]),
        ]);
    }
    Ok(figures)
}

/// Measures the recovery point under a steady load, and then a planned promotion.
fn follow(regions: &Proxied, run: u32, divisor: usize) -> Result<Vec<Figure>> {
    let cell = Mirrored::create(regions, &format!("follow-{run}"))?;
    cell.add_mirror(regions, &[])?;
    let files = LOAD_SECONDS * FILES_PER_SECOND as usize / divisor;
    let (took, mut ages) = std::thread::scope(|scope| {
        let pace = Duration::from_secs(1) / FILES_PER_SECOND;
        let top = cell.directory(HOME);
        let writer = scope.spawn(move || seconds(|| write_files(&top, files, pace)));
        let mut ages = Vec::new();
        while ages.is_empty() || !writer.is_finished() {
            let age = cell.status(regions, AWAY)?.recovery_point_age_ms.context("no recovery point")?;
            ages.push(age as f64 / 1e3);
            wait::sleep(Duration::from_millis(250))?;
        }
        anyhow::Ok((writer.join().map_err(|_| anyhow!("the writer panicked"))??, ages))
    })?;
    let switch = seconds(|| {
        cell.command(regions, "promote", AWAY, &["--yes"])?;
        synced_files(&cell.directory(AWAY), 1)
    })?;
    // Later runs must not compete with this cell.
    wait::until(ARRIVAL_LIMIT, "the removal of the former primary", || {
        Ok(cell.command(regions, "remove", HOME, &[]).is_ok())
    })?;
    let (middle, oldest) = (median(&mut ages), ages[ages.len() - 1]);
    Ok(vec![
        figure("mirrored small files", "1/s", "1000", files as f64 / took),
        figure("  median age of the recovery point", "s", "", middle),
        figure("  greatest age", "s", "< 15", oldest),
        figure("  then a planned promotion and a write", "s", "< 10", switch),
    ])
}

/// Measures how far a member is behind while all regions write, and how soon a single change arrives.
fn exchange(regions: &Proxied, shared: &SharedDir, run: u32, divisor: usize) -> Result<Vec<Figure>> {
    let count = REGIONS.len() as u32;
    let files = LOAD_SECONDS * (FILES_PER_SECOND / count) as usize / divisor;
    let (took, mut ages) = std::thread::scope(|scope| {
        let writers = REGIONS.map(|region| {
            let top = shared.directory(region).join(format!("{region}-{run}"));
            scope.spawn(move || {
                fs::create_dir(&top)?;
                seconds(|| write_files(&top, files, Duration::from_secs(count.into()) / FILES_PER_SECOND))
            })
        });
        let mut ages = Vec::new();
        while ages.is_empty() || !writers.iter().all(|it| it.is_finished()) {
            let sources = shared.status(regions, AWAY)?.sources;
            let age = sources.iter().filter_map(|it| it.recovery_point_age_ms).max();
            ages.push(age.context("no recovery point")? as f64 / 1e3);
            wait::sleep(Duration::from_millis(250))?;
        }
        let mut took = 0.0_f64;
        for writer in writers {
            took = took.max(writer.join().map_err(|_| anyhow!("a writer panicked"))??);
        }
        anyhow::Ok((took, ages))
    })?;
    let drain = seconds(|| REGIONS.iter().try_for_each(|region| shared.sync_remote(regions, region)))?;
    let name = format!("single-{run}");
    fs::write(shared.directory(HOME).join(&name), [1; SMALL_BYTES])?;
    let arrival = seconds(|| {
        wait::until(ARRIVAL_LIMIT, "a file to arrive", || Ok(shared.directory(AWAY).join(&name).exists()))
    })?;
    let (middle, oldest) = (median(&mut ages), ages[ages.len() - 1]);
    Ok(vec![
        figure("shared small files, from all regions", "1/s", "", (files * REGIONS.len()) as f64 / took),
        figure("  median age of a member's merged state", "s", "", middle),
        figure("  greatest age", "s", "", oldest),
        figure("  then sync --remote in each region", "s", "", drain),
        figure("  then one file, until another region sees it", "s", "", arrival),
    ])
}

/// Measures rounds that ship one new file, in a cell with many others.
fn small_rounds(regions: &Proxied, files: usize, runs: u32) -> Result<Vec<Vec<Figure>>> {
    let cell = Mirrored::create(regions, &format!("unchanged-{files}"))?;
    small_files(&cell.directory(HOME), files)?;
    let first = seconds(|| cell.add_mirror(regions, &[]))?;
    repeat(runs, |run| {
        cell.sync_remote(regions, HOME)?;
        let rounds = cell.status(regions, AWAY)?.rounds;
        fs::write(cell.directory(HOME).join(format!("new-{run}")), [1; SMALL_BYTES])?;
        let sync = seconds(|| cell.sync_remote(regions, HOME))?;
        let status = cell.wait_for(regions, AWAY, "the round's counters", |it| it.rounds > rounds)?;
        Ok(vec![
            figure(format!("first round of {files} files, measured once"), "s", "", first),
            figure("  sync --remote of one more file", "s", "", sync),
            figure("  its round", "ms", "", status.last_round_ms as f64),
            figure("  objects in its round", "", "", status.last_round_objects as f64),
        ])
    })
}

fn seconds(act: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    act().map(|()| start.elapsed().as_secs_f64())
}

/// Writes small files, one per `pace` at most, and makes them durable.
fn write_files(top: &Path, count: usize, pace: Duration) -> Result<()> {
    let (start, bytes) = (Instant::now(), Random::seeded(1).bytes(SMALL_BYTES));
    for number in 0..count {
        let directory = top.join(format!("d{}", number / FILES_PER_DIRECTORY));
        if number % FILES_PER_DIRECTORY == 0 {
            wait::check_interrupt()?;
            fs::create_dir(&directory)?;
        }
        fs::write(directory.join(number.to_string()), &bytes)?;
        wait::sleep((pace * u32::try_from(number)?).saturating_sub(start.elapsed()))?;
    }
    Ok(File::open(top)?.sync_all()?)
}

fn small_files(top: &Path, count: usize) -> Result<()> {
    write_files(top, count, Duration::ZERO)
}

fn synced_files(top: &Path, count: usize) -> Result<()> {
    let bytes = Random::seeded(2).bytes(SYNCED_BYTES);
    (0..count).try_for_each(|number| {
        let mut file = File::create_new(top.join(number.to_string()))?;
        Ok(file.write_all(&bytes).and_then(|()| file.sync_all())?)
    })
}

fn stream(top: &Path, mib: usize) -> Result<()> {
    let (block, mut file) = (Random::seeded(3).bytes(1 << 20), File::create_new(top.join("stream"))?);
    (0..mib).try_for_each(|_| file.write_all(&block))?;
    Ok(file.sync_all()?)
}
