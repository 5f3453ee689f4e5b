//! The loads of `mooseng bench`. Each runs on one thread, and its time includes the sync that makes it durable.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mooseng_env::{Entropy as _, SystemEntropy};
use rustix::fs::{Advice, fadvise};
use serde::Serialize;

use crate::output::Progress;

const BLOCK_BYTES: usize = 1 << 20;
const FILE_BYTES: usize = 20 << 10;
const RECORD_BYTES: usize = 4 << 10;
const FILES_MAX: u64 = 5000;

/// The result of one load.
#[derive(Debug, Serialize)]
pub(super) struct Figure {
    pub(super) name: &'static str,
    pub(super) operations: u64,
    pub(super) operations_per_s: f64,
    pub(super) bytes_per_s: u64,
    pub(super) median_us: u128,
    pub(super) p99_us: u128,
}

/// Where the loads run, and the limits of each.
pub(super) struct Load<'a> {
    pub(super) directory: &'a Path,
    pub(super) time: Duration,
    pub(super) bytes: u64,
    pub(super) is_interrupted: Arc<AtomicBool>,
}

impl Load<'_> {
    pub(super) fn run(&self) -> Result<Vec<Figure>> {
        let mut data = vec![0; BLOCK_BYTES];
        SystemEntropy.fill(&mut data);
        let loads = [
            self.bulk(&data)?,
            self.small_files(&data[..FILE_BYTES])?,
            self.names()?,
            self.syncs(&data[..RECORD_BYTES])?,
        ];
        Ok(loads.into_iter().flatten().collect())
    }

    fn bulk(&self, block: &[u8]) -> Result<Vec<Figure>> {
        let path = self.directory.join("large");
        let file = File::create_new(&path)?;
        let write = self.measure("bulk_write", u64::MAX, block.len(), &file, |_| (&file).write_all(block))?;
        let reader = uncached(&path)?;
        let mut buffer = vec![0; block.len()];
        let read = self.measure("bulk_read", write.operations, block.len(), &reader, |number| {
            reader
                .read_exact_at(&mut buffer, number * block.len() as u64)
                .and_then(|()| verify(&buffer, block))
        })?;
        // The file is emptied, because the trash would keep its data after the removal.
        file.set_len(0)?;
        Ok(vec![write, read])
    }

    fn small_files(&self, content: &[u8]) -> Result<Vec<Figure>> {
        let top = File::open(self.directory)?;
        let path = |number| self.directory.join(format!("file-{number}"));
        let write = self.measure("small_write", FILES_MAX, content.len(), &top, |number| {
            fs::write(path(number), content)
        })?;
        // The reads must not be served from this machine's cache.
        for entry in fs::read_dir(self.directory)? {
            uncached(&entry?.path())?;
        }
        let read = self.measure("small_read", write.operations, content.len(), &top, |number| {
            verify(&fs::read(path(number))?, content)
        })?;
        let delete =
            self.measure("small_delete", write.operations, 0, &top, |number| fs::remove_file(path(number)))?;
        Ok(vec![write, read, delete])
    }

    fn names(&self) -> Result<Vec<Figure>> {
        let top = File::open(self.directory)?;
        let path = |stem, number| self.directory.join(format!("{stem}-{number}"));
        let create = self.measure("create", FILES_MAX, 0, &top, |number| {
            File::create_new(path("old", number)).map(drop)
        })?;
        let rename = self.measure("rename", create.operations, 0, &top, |number| {
            fs::rename(path("old", number), path("new", number))
        })?;
        Ok(vec![create, rename])
    }

    fn syncs(&self, record: &[u8]) -> Result<Vec<Figure>> {
        let log = File::options().append(true).create_new(true).open(self.directory.join("log"))?;
        let append = |name, sync: fn(&File) -> io::Result<()>| {
            let figure = self.measure(name, 2 * FILES_MAX, record.len(), &log, |_| {
                (&log).write_all(record).and_then(|()| sync(&log))
            })?;
            anyhow::Ok(log.set_len(0).map(|()| figure)?)
        };
        Ok(vec![append("append_fdatasync", File::sync_data)?, append("append_fsync", File::sync_all)?])
    }

    /// Repeats an operation that moves `bytes` bytes, and then syncs `synced`. The operation runs at least once. It
    /// stops after `count_max` runs, or at the load's limit of time or bytes.
    fn measure(
        &self,
        name: &'static str,
        count_max: u64,
        bytes: usize,
        synced: &File,
        mut operation: impl FnMut(u64) -> io::Result<()>,
    ) -> Result<Figure> {
        let _progress = Progress::new(name, "");
        let count_max = count_max.min(self.bytes / bytes.max(RECORD_BYTES) as u64);
        let start = Instant::now();
        let mut latencies = Vec::new();
        while latencies.is_empty() || ((latencies.len() as u64) < count_max && start.elapsed() < self.time) {
            ensure!(!self.is_interrupted.load(Ordering::Relaxed), "interrupted");
            let begun = Instant::now();
            operation(latencies.len() as u64).context(name)?;
            latencies.push(begun.elapsed().as_micros());
        }
        synced.sync_all().context(name)?;
        let operations_per_s = latencies.len() as f64 / start.elapsed().as_secs_f64();
        latencies.sort_unstable();
        let [median_us, p99_us] = [50, 99].map(|percent| latencies[latencies.len() * percent / 100]);
        let bytes_per_s = (operations_per_s * bytes as f64) as u64;
        Ok(Figure {
            name,
            operations: latencies.len() as u64,
            operations_per_s,
            bytes_per_s,
            median_us,
            p99_us,
        })
    }
}

/// Opens a file, and drops its pages from this machine's cache.
fn uncached(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    Ok(file)
}

fn verify(read: &[u8], written: &[u8]) -> io::Result<()> {
    if read == written { Ok(()) } else { Err(io::Error::other("the data differs from what was written")) }
}
