//! mdtest-style metadata and small-file loads: one directory per thread, one kind of operation at a time.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Barrier;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use super::{Measurement, Runner};
use crate::wait;

/// Thread counts, each with its operations per thread.
const LOADS: [(usize, u64); 2] = [(1, 3000), (8, 1000)];
const SMALL_LOADS: [(usize, u64); 2] = [(1, 3000), (8, 600)];
/// A slow target does fewer operations, not longer phases.
const PHASE_LIMIT: Duration = Duration::from_secs(12);
/// One pass over what the kernel has cached is too short to be measured.
const WARM_MIN: Duration = Duration::from_millis(200);
const SMALL_BYTES: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Mkdir,
    Rmdir,
    Create,
    Stat,
    OpenClose,
    Rename,
    Unlink,
    Chmod,
    WriteSmall,
    ReadSmall,
}

/// mkdir, rmdir, create, stat cold and warm, open and close, rename, unlink.
pub(super) fn namespace(runner: &mut Runner<'_>) -> Result<()> {
    for (threads, count) in LOADS {
        let directory = runner.directory(&format!("names-{threads}"))?;
        let mut load = Load::new(&directory, threads, runner.scaled(count))?;
        let label = |name: &str| format!("{name}_{threads}t");
        let figures = [
            ("mkdir", Operation::Mkdir),
            ("rmdir", Operation::Rmdir),
            ("create", Operation::Create),
            ("stat_cold", Operation::Stat),
            ("stat_warm", Operation::Stat),
            ("open_close", Operation::OpenClose),
            ("rename", Operation::Rename),
            ("unlink", Operation::Unlink),
        ];
        for (name, operation) in figures {
            if name.ends_with("_cold") {
                runner.cold()?;
            }
            let at_least = if name.ends_with("_warm") { WARM_MIN } else { Duration::ZERO };
            runner.measure(&label(name), || load.run_for(operation, at_least))?;
        }
    }
    Ok(())
}

/// Create, write 4 KiB and close; then read all of it, cold and warm.
pub(super) fn small_files(runner: &mut Runner<'_>) -> Result<()> {
    for (threads, count) in SMALL_LOADS {
        let directory = runner.directory(&format!("small-{threads}"))?;
        let mut load = Load::new(&directory, threads, runner.scaled(count))?;
        runner.measure(&format!("small4k_write_{threads}t"), || load.run(Operation::WriteSmall))?;
        runner.cold()?;
        runner.measure(&format!("small4k_read_cold_{threads}t"), || load.run(Operation::ReadSmall))?;
        // The kernel requests the attributes of a file again after reading it.
        load.run(Operation::ReadSmall)?;
        runner.measure(&format!("small4k_read_warm_{threads}t"), || load.run(Operation::ReadSmall))?;
    }
    Ok(())
}

/// Changes the mode of existing files.
pub(super) fn modes(runner: &mut Runner<'_>) -> Result<()> {
    for (threads, count) in LOADS {
        let directory = runner.directory(&format!("modes-{threads}"))?;
        let mut load = Load::new(&directory, threads, runner.scaled(count))?;
        load.run(Operation::Create)?;
        runner.measure(&format!("chmod_{threads}t"), || load.run(Operation::Chmod))?;
    }
    Ok(())
}

/// The threads' directories, and how many items each of them has made.
pub(super) struct Load {
    lanes: Vec<Lane>,
    most: u64,
}

struct Lane {
    directory: PathBuf,
    created: u64,
}

/// One thread's results.
struct ThreadResult {
    begin: Instant,
    end: Instant,
    latencies_us: Vec<f64>,
    error: Option<io::Error>,
}

impl Load {
    pub(super) fn new(directory: &Path, threads: usize, most: u64) -> Result<Load> {
        let lanes = (0..threads).map(|lane| {
            let directory = directory.join(format!("t{lane}"));
            fs::create_dir(&directory)?;
            Ok(Lane { directory, created: 0 })
        });
        Ok(Load { lanes: lanes.collect::<io::Result<_>>()?, most })
    }

    /// Repeats a read-only operation for at least this long.
    fn run_for(&mut self, operation: Operation, at_least: Duration) -> Result<Measurement> {
        let mut all = self.run(operation)?;
        while all.time < at_least {
            let more = self.run(operation)?;
            all.operations += more.operations;
            all.time += more.time;
            all.latencies_us.extend(more.latencies_us);
        }
        Ok(all)
    }

    pub(super) fn run(&mut self, operation: Operation) -> Result<Measurement> {
        let creates = matches!(operation, Operation::Mkdir | Operation::Create | Operation::WriteSmall);
        let most = self.most;
        let barrier = Barrier::new(self.lanes.len());
        let result: Vec<ThreadResult> = std::thread::scope(|scope| {
            let threads: Vec<_> = self
                .lanes
                .iter()
                .map(|lane| {
                    let (barrier, count) = (&barrier, if creates { most } else { lane.created });
                    scope.spawn(move || {
                        barrier.wait();
                        lane.run(operation, count)
                    })
                })
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().map_err(|_| anyhow::anyhow!("a thread panicked")))
                .collect::<Result<_>>()
        })?;
        for (lane, result) in self.lanes.iter_mut().zip(&result).filter(|_| creates) {
            lane.created = result.latencies_us.len() as u64;
        }
        sum(operation, result)
    }
}

/// Sums the results, timed from the first thread's start to the last one's end.
fn sum(operation: Operation, result: Vec<ThreadResult>) -> Result<Measurement> {
    let begin = result.iter().map(|result| result.begin).min().context("no thread")?;
    let end = result.iter().map(|result| result.end).max().context("no thread")?;
    let mut done = Measurement { operations: 0, bytes: 0, time: end - begin, latencies_us: Vec::new() };
    for result in result {
        if let Some(error) = result.error {
            bail!("{operation:?} {}: {error}", result.latencies_us.len());
        }
        done.operations += result.latencies_us.len() as u64;
        done.latencies_us.extend(result.latencies_us);
    }
    if done.operations == 0 {
        bail!("{operation:?}: nothing was done in {} s", PHASE_LIMIT.as_secs());
    }
    Ok(done)
}

impl Lane {
    fn run(&self, operation: Operation, count: u64) -> ThreadResult {
        let begin = Instant::now();
        let mut result = ThreadResult { begin, end: begin, latencies_us: Vec::new(), error: None };
        let content: Vec<u8> = (0..SMALL_BYTES).map(|at| (at * 31 % 251) as u8).collect();
        let mut buffer = Vec::with_capacity(SMALL_BYTES + 1);
        for index in 0..count {
            if result.end - begin > PHASE_LIMIT || wait::interrupted() {
                break;
            }
            let start = Instant::now();
            if let Err(error) = self.one(operation, index, &content, &mut buffer) {
                result.error = Some(error);
                break;
            }
            result.end = Instant::now();
            result.latencies_us.push((result.end - start).as_secs_f64() * 1e6);
        }
        result
    }

    fn one(&self, operation: Operation, index: u64, content: &[u8], buffer: &mut Vec<u8>) -> io::Result<()> {
        let path = |letter: char| self.directory.join(format!("{letter}{index}"));
        let create = || File::options().write(true).create_new(true).open(path('f'));
        match operation {
            Operation::Mkdir => fs::create_dir(path('d')),
            Operation::Rmdir => fs::remove_dir(path('d')),
            Operation::Create => create().map(drop),
            // As in mdtest. `fs::metadata` would also ask for the birth time.
            Operation::Stat => Ok(rustix::fs::stat(path('f')).map(drop)?),
            Operation::OpenClose => File::open(path('f')).map(drop),
            Operation::Rename => fs::rename(path('f'), path('g')),
            Operation::Unlink => fs::remove_file(path('g')),
            // New files are not executable, whatever the umask: this changes something.
            Operation::Chmod => fs::set_permissions(path('f'), Permissions::from_mode(0o700)),
            Operation::WriteSmall => create()?.write_all(content),
            Operation::ReadSmall => {
                buffer.clear();
                let file = File::open(path('f'))?;
                // Like `File::read_to_end`, which would also ask for the birth time.
                buffer.reserve(usize::try_from(rustix::fs::fstat(&file)?.st_size).unwrap_or(0));
                file.take(u64::MAX).read_to_end(buffer)?;
                if buffer == content {
                    Ok(())
                } else {
                    Err(io::Error::other("data differs from what was written"))
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_run_in_sequence() {
        let scratch = tempfile::tempdir().unwrap();
        let mut load = Load::new(scratch.path(), 2, 20).unwrap();
        let all = [
            Operation::Mkdir,
            Operation::Rmdir,
            Operation::Create,
            Operation::Stat,
            Operation::OpenClose,
            Operation::Rename,
            Operation::Unlink,
            Operation::WriteSmall,
            Operation::Chmod,
            Operation::ReadSmall,
        ];
        for operation in all {
            assert_eq!(load.run(operation).unwrap().operations, 40, "{operation:?}");
        }
        fs::write(scratch.path().join("t1/f3"), "harmed").unwrap();
        assert!(load.run(Operation::ReadSmall).is_err());
    }
}
