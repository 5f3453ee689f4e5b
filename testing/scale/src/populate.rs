//! Fills a new cluster with files, as fast as the masters allow.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use mooseng_protocol::limits::FAILED_MAX;
use mooseng_types::InodeId;

use crate::bench::{Bench, PROGRESS};
use crate::fleet::Fleet;
use crate::image::{DIRECTORY_FILES, Tree};
use crate::wait;
use crate::writer::Writer;

/// Enough writers to keep the leader busy while some wait for a reservation.
const WRITERS: usize = 4;

/// Creates the files, and leaves the masters stopped.
pub(crate) fn run(bench: &mut Bench<'_>) -> Result<Tree> {
    bench.report.begin("populate");
    bench.start(Instant::now())?.context("the new cluster did not come up within --limit-s")?;
    let (term, files, limit_s) = (bench.term()?, bench.options.chunks, bench.options.populate_limit_s);
    let (fleet, start, next) = (&*bench.fleet, Instant::now(), AtomicU64::new(0));
    let deadline = start + Duration::from_secs(limit_s);
    let mut writer = Writer::new(fleet, "populate", deadline);
    let shared = writer.make_directory(InodeId::ROOT.raw(), "shared")?;
    writer.close()?;

    let mut directories = std::thread::scope(|scope| {
        let next = &next;
        let spawn = |index| scope.spawn(move || fill(fleet, index, next, files, deadline));
        let (writers, mut shown): (Vec<_>, _) = ((0..WRITERS).map(spawn).collect(), start);
        wait::until(start, Duration::MAX, || {
            if shown.elapsed() >= PROGRESS {
                shown = Instant::now();
                bench.report.progress(&format!("{} of {files} files", fleet.counters.created.get()));
            }
            bench.masters.check().inspect_err(|_| wait::interrupt())?;
            Ok(writers.iter().all(|writer| writer.is_finished()))
        })?;
        let made =
            writers.into_iter().map(|writer| writer.join().map_err(|_| anyhow!("a writer panicked"))?);
        made.collect::<Result<Vec<_>>>()
    })?
    .concat();
    directories.sort_unstable();

    let (created, copies) = (fleet.counters.created.get(), fleet.copies());
    bench.report.add("files_per_s", (created as f64 / start.elapsed().as_secs_f64()) as u64);
    anyhow::ensure!(created == files, "{files} files not within {limit_s} s, only {created}");
    bench
        .report
        .add("server_copies_min_max", vec![copies.iter().min().copied(), copies.iter().max().copied()]);
    bench.report_elections(term, 0)?;
    bench.report_masters();
    bench.masters.stop()?;
    bench.report.add("disk_bytes_per_file", bench.masters.disk_bytes(bench.observer.leader)? / files);
    Ok(Tree { files, directories: directories.into_iter().map(|(_, inode)| inode).collect(), shared })
}

/// Fills the directories whose numbers it draws from `next`. Returns these numbers with their inodes.
fn fill(
    fleet: &Fleet,
    index: usize,
    next: &AtomicU64,
    files: u64,
    deadline: Instant,
) -> Result<Vec<(u64, u64)>> {
    let name = format!("writer-{index}");
    let (mut writer, mut made) = (Writer::new(fleet, &name, deadline), Vec::new());
    // The leader places whole reservations at random, which leaves the servers of a small population uneven.
    writer.avoided = FAILED_MAX.min(fleet.servers.len() / 3);
    let parent = writer.make_directory(InodeId::ROOT.raw(), &name)?;
    while Instant::now() < deadline && !wait::is_interrupted() {
        let number = next.fetch_add(1, Relaxed);
        let first = number * DIRECTORY_FILES;
        if first >= files {
            break;
        }
        let directory = writer.make_directory(parent, &number.to_string()).context("make a directory")?;
        writer.write(directory, first..files.min(first + DIRECTORY_FILES)).context("write files")?;
        made.push((number, directory));
    }
    writer.close().context("close a session")?;
    Ok(made)
}
