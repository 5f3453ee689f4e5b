//! The `heavy` benchmark: large files, random I/O, a large directory, and a program that runs from the file system.
//!
//! One mount writes, and another reads. Before a cold phase, the machine's caches are dropped.

mod fio;
mod python;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};

use super::disk::Requests;
use super::metadata::{Load, Operation};
use super::{Runner, stream, tree, usage};
use crate::{shell, wait};

/// The default size of the large file, and of all streams together.
pub(super) const MIB: u64 = 512;
const STREAMS: u64 = 8;
const NAMES: u64 = 10_000;
/// Time for a target to free deleted data, for which the next phase must not pay.
const REST_MS: u64 = 3000;

/// The working directory, through both mounts.
struct Views {
    writer: PathBuf,
    reader: PathBuf,
}

impl Views {
    /// Empties the caches of the machine, and of a mount that both writes and reads.
    fn make_cold(&self, runner: &mut Runner<'_>) -> Result<()> {
        if self.reader == self.writer {
            return runner.cold();
        }
        runner.drop_caches();
        Ok(())
    }
}

pub(super) fn check_programs() -> Result<()> {
    let is_complete = shell::has_program("fio") && shell::has_program("rsync") && python::is_installed();
    ensure!(is_complete, "missing programs; run: apt-get install fio rsync python3");
    Ok(())
}

pub(super) fn run_round(runner: &mut Runner<'_>, mib: u64) -> Result<()> {
    let top = runner.target.directory().to_owned();
    let second_mount = runner.target.more_mounts(1)?.pop();
    let work = tempfile::Builder::new().prefix("xtask-bench-").tempdir_in(&top)?;
    let name = work.path().strip_prefix(&top)?;
    let views = Views { writer: top.join(name), reader: second_mount.unwrap_or(top).join(name) };
    let rest = Duration::from_millis(runner.scaled(REST_MS));
    let mib = runner.scaled(mib);
    large_file(runner, &views, mib << 20)?;
    wait::sleep(rest)?;
    streams(runner, &views, mib.div_ceil(STREAMS) << 20)?;
    wait::sleep(rest)?;
    small_files(runner, &views)?;
    work.close()?;
    wait::sleep(rest)
}

fn large_file(runner: &mut Runner<'_>, views: &Views, bytes: u64) -> Result<()> {
    let written = views.writer.join("large");
    let read = views.reader.join("large");
    runner.touch();
    runner.measure("seq_write_fsync", || stream::write(&written, bytes))?;
    views.make_cold(runner)?;
    runner.touch();
    runner.measure("seq_read_cold", || stream::read(&read, bytes))?;
    for job in &fio::READS {
        random(runner, &read, job)?;
    }
    for job in &fio::WRITES {
        random(runner, &written, job)?;
    }
    for (path, job) in [(&read, &fio::COLD_READ), (&written, &fio::COLD_WRITE)] {
        views.make_cold(runner)?;
        random(runner, path, job)?;
    }
    Ok(fs::remove_file(written)?)
}

/// Measures random I/O, and how much the servers read from their disks for it.
fn random(runner: &mut Runner<'_>, path: &Path, job: &fio::Job) -> Result<()> {
    let servers = runner.target.pids().servers;
    let time = Duration::from_millis(runner.scaled(fio::TIME_MS));
    let read_before = usage::disk_read_bytes(&servers);
    let operations = runner.measure_totals(job.figure, || job.run(path, time))?.operations;
    if !servers.is_empty() {
        let kib = usage::disk_read_bytes(&servers).saturating_sub(read_before) as f64 / 1024.0;
        runner.cost(job.figure, "KiB read from disk per operation", kib / operations as f64);
    }
    Ok(())
}

/// Measures several streams at once, and the size of the requests that reach the disk.
fn streams(runner: &mut Runner<'_>, views: &Views, bytes: u64) -> Result<()> {
    let paths = |top: &Path| Vec::from_iter((0..STREAMS).map(|number| top.join(format!("stream-{number}"))));
    let scratch = runner.scratch;
    let before = Requests::below(scratch);
    runner
        .measure("seq_write_8_streams", || stream::together(&paths(&views.writer), bytes, stream::write))?;
    // A target that does not sync has yet to write its data.
    views.make_cold(runner)?;
    let between = Requests::below(scratch);
    runner.measure("seq_read_8_streams", || stream::together(&paths(&views.reader), bytes, stream::read))?;
    if let (Some(before), Some(between), Some(after)) = (before, between, Requests::below(scratch)) {
        runner.cost(
            "seq_write_8_streams",
            "KiB per disk request",
            between.writes.mean_kib_since(before.writes),
        );
        runner.cost("seq_read_8_streams", "KiB per disk request", after.reads.mean_kib_since(between.reads));
    } else {
        println!("  the size of disk requests is left out: {} is not on a block device", scratch.display());
    }
    Ok(paths(&views.writer).iter().try_for_each(fs::remove_file)?)
}

fn small_files(runner: &mut Runner<'_>, views: &Views) -> Result<()> {
    python::install(&views.writer.join("python"))?;
    let mut load = Load::new(&views.writer, 1, runner.scaled(NAMES))?;
    let names = runner.measure_totals("create_1t", || load.run(Operation::Create))?.operations;
    File::open(views.writer.join("t0"))?.sync_all()?;
    views.make_cold(runner)?;
    python::warm_interpreter()?;
    let home = views.reader.join("python");
    runner.measure("python_start_first", || python::start(&home, 1))?;
    runner.measure("python_start_again", || python::start(&home, 5))?;
    runner.measure("readdir_first", || tree::read_names(&views.reader.join("t0"), names, 1))
}
