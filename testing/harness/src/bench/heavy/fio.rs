//! Random reads and writes of 4 KiB, by `fio`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::bench::{Measurement, tree};
use crate::shell;

/// How long a job runs.
pub(super) const TIME_MS: u64 = 2000;

/// A figure and its options.
pub(super) struct Job {
    pub(super) figure: &'static str,
    options: &'static str,
}

pub(super) const READS: [Job; 2] = [
    Job { figure: "rand_read_8_jobs", options: "--time_based --rw=randread --direct=1 --numjobs=8" },
    Job {
        figure: "rand_read_depth_32",
        options: "--time_based --rw=randread --direct=1 --ioengine=libaio --iodepth=32",
    },
];

pub(super) const WRITES: [Job; 3] = [
    Job {
        figure: "rand_write_depth_32",
        options: "--time_based --rw=randwrite --direct=1 --ioengine=libaio --iodepth=32 --end_fsync=1",
    },
    Job { figure: "rand_write_sync", options: "--time_based --rw=randwrite --fdatasync=1" },
    Job {
        figure: "rand_write_sync_8_jobs",
        options: "--time_based --rw=randwrite --fdatasync=1 --numjobs=8",
    },
];

/// So few operations that hardly any finds its block in a server's cache.
pub(super) const COLD_READ: Job =
    Job { figure: "rand_read_cold", options: "--number_ios=400 --randrepeat=0 --rw=randread --direct=1" };
pub(super) const COLD_WRITE: Job = Job {
    figure: "rand_write_cold",
    options: "--number_ios=400 --randrepeat=0 --rw=randwrite --direct=1 --end_fsync=1",
};

impl Job {
    /// Runs on an existing file, for at most `time`.
    pub(super) fn run(&self, path: &Path, time: Duration) -> Result<Measurement> {
        let mut fio = tree::program("fio");
        fio.args(["--name=job", "--bs=4k", "--group_reporting", "--output-format=json"]);
        fio.arg(format!("--runtime={}ms", time.as_millis())).arg("--filename").arg(path);
        let output = shell::stdout(fio.args(self.options.split(' ')))?;
        parse(&output).with_context(|| format!("unexpected output of fio: {}", shell::tail(&output)))
    }
}

fn parse(output: &str) -> Result<Measurement> {
    // Notes may come before the report.
    let start = output.find('{').context("no report")?;
    let report: Value = serde_json::from_str(&output[start..])?;
    let mut done = Measurement { operations: 0, bytes: 0, time: Duration::ZERO, latencies_us: Vec::new() };
    for direction in ["read", "write"] {
        let number = |key: &str| report["jobs"][0][direction][key].as_u64().context("a number is missing");
        done.operations += number("total_ios")?;
        done.bytes += number("io_bytes")?;
        done.time += Duration::from_millis(number("runtime")?);
    }
    ensure!(done.operations > 0, "no operation has completed");
    Ok(done)
}
