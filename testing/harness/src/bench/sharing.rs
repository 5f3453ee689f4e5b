//! The `sharing` benchmark: work that spans four mounts. Every result is verified.
//!
//! A cold read is one by a mount that has never seen the files. The servers' caches are warm.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{panic, thread};

use anyhow::{Result, ensure};

use super::everyday::Source;
use super::{Measurement, Runner, tree};
use crate::random::Random;
use crate::wait;

const MOUNTS: usize = 4;
static CONTENT: [u8; 20_000] = [b'x'; 20_000];
const PHASE_MS: u64 = 3000;
const STEPS_MAX: u64 = 20_000;
/// Long enough for the writer's leases to end.
const REST_MS: u64 = 6000;
/// MooseFS caches attributes for a second.
const CACHED: Duration = Duration::from_millis(1100);

pub(super) fn run_round(runner: &mut Runner<'_>, source: &Source) -> Result<()> {
    let top = runner.target.directory().to_owned();
    let work = tempfile::Builder::new().prefix("xtask-bench-").tempdir_in(&top)?;
    let name = work.path().strip_prefix(&top)?;
    let mounts = [vec![top], runner.target.more_mounts(MOUNTS - 1)?].concat();
    ensure!(mounts.len() == MOUNTS, "{} has only one mount", runner.target.name());
    let views: Vec<PathBuf> = mounts.iter().map(|mount| mount.join(name)).collect();
    tree::run(tree::program("tar").current_dir(&views[0]).arg("-xf").arg(source.directory.join("tree.tar")))?;
    ["queue", "spool"].iter().try_for_each(|name| fs::create_dir(views[0].join(name)))?;
    ["lock", "counter"].iter().try_for_each(|name| fs::write(views[0].join(name), [0; 8]))?;
    File::open(&views[0])?.sync_all()?;
    wait::sleep(Duration::from_millis(runner.scaled(REST_MS)))?;
    cold_reads(runner, source, &views)?;
    changes(runner, &views)?;
    Ok(work.close()?)
}

fn cold_reads(runner: &mut Runner<'_>, source: &Source, views: &[PathBuf]) -> Result<()> {
    let load = |(file, _): &(PathBuf, u64)| {
        let file = Path::new("tree").join(file);
        Ok((fs::read(source.directory.join(&file))?, file))
    };
    let (mut files, mut random) =
        (source.files.iter().map(load).collect::<Result<Vec<_>>>()?, Random::seeded(1));
    for (figure, view, threads) in [("read_in_order", &views[1], 1), ("read_shuffled_8", &views[2], 8)] {
        let read = |rank| {
            files.iter().skip(rank).step_by(threads).try_fold(0, |count, (content, file)| {
                ensure!(fs::read(view.join(file))? == *content, "{} differs", file.display());
                Ok(count + 1)
            })
        };
        runner.measure(figure, || together(threads, read))?;
        files.sort_by_cached_key(|_| random.below(u64::MAX));
    }
    Ok(())
}

fn changes(runner: &mut Runner<'_>, views: &[PathBuf]) -> Result<()> {
    let time = Duration::from_millis(runner.scaled(PHASE_MS));
    let mut phase = |figure, threads, step: &(dyn Fn(usize, u64) -> Result<()> + Sync)| -> Result<u64> {
        let (end, mut count) = (Instant::now() + time, 0);
        let steps = |rank| {
            let mut numbers = (0..STEPS_MAX).take_while(|number| *number == 0 || Instant::now() < end);
            numbers.try_fold(0, |_, number| step(rank, number).map(|()| number + 1))
        };
        runner.measure(figure, || together(threads, steps).inspect(|done| count = done.operations))?;
        wait::sleep(CACHED).map(|()| count)
    };
    phase("hand_over", 1, &|_, number| {
        let (temporary, name) = (views[0].join(format!("queue/{number}.tmp")), format!("queue/{number}"));
        fs::write(&temporary, CONTENT)?;
        fs::rename(temporary, views[0].join(&name))?;
        ensure!(fs::read(views[1].join(&name))? == CONTENT, "{name} differs");
        Ok(())
    })?;
    let created = phase("create_shared_4", MOUNTS, &|rank, number| {
        Ok(fs::write(views[rank].join(format!("spool/{rank}-{number}")), CONTENT)?)
    })?;
    ensure!(fs::read_dir(views[0].join("spool"))?.count() as u64 == created, "files are missing");

    let locks = views.iter().map(|view| File::open(view.join("lock"))).collect::<Result<Vec<_>, _>>()?;
    let counted =
        phase("count_locked_4", MOUNTS, &|rank, _| increment(&locks[rank], &views[rank].join("counter")))?;
    ensure!(fs::read(views[0].join("counter"))? == counted.to_le_bytes(), "increments are lost");

    let log = File::options().append(true).create(true).open(views[0].join("log"))?;
    let records = phase("append_fdatasync", 1, &|_, _| {
        Ok((&log).write_all(&CONTENT[..4096]).and_then(|()| log.sync_data())?)
    })?;
    ensure!(fs::read(views[1].join("log"))? == CONTENT[..4096].repeat(records as usize), "records are lost");
    Ok(())
}

/// Adds one to the number in a file, under `flock` of another.
pub(super) fn increment(lock: &File, counter: &Path) -> Result<()> {
    lock.lock()?;
    let raised = File::options().read(true).write(true).open(counter).and_then(|counter| {
        let mut value = [0; 8];
        counter.read_exact_at(&mut value, 0)?;
        counter.write_all_at(&(u64::from_le_bytes(value) + 1).to_le_bytes(), 0)
    });
    Ok(raised.and(lock.unlock())?)
}

/// Times threads, each of which returns its number of operations.
pub(super) fn together(threads: usize, work: impl Fn(usize) -> Result<u64> + Sync) -> Result<Measurement> {
    let (start, work) = (Instant::now(), &work);
    thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|rank| scope.spawn(move || work(rank))).collect();
        let counts =
            running.into_iter().map(|it| it.join().unwrap_or_else(|error| panic::resume_unwind(error)));
        Ok(tree::done(counts.sum::<Result<u64>>()?, start))
    })
}
