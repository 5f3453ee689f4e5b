//! Slows the disks of chunkservers with the preloaded library of `testing/hard-disk`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::cargo;
use crate::cluster::Cluster;

/// Builds the library, and returns its path.
pub(super) fn build_library(root: &Path) -> Result<PathBuf> {
    cargo::run(root, &["build", "--quiet", "--package", "mooseng-hard-disk"])?;
    Ok(cargo::target_directory(root).join("debug/libmooseng_hard_disk.so"))
}

/// Returns the directories of a chunkserver that has several disks.
pub(super) fn directories(cluster: &Cluster, server: u32, count: u32) -> Vec<PathBuf> {
    let directory = cluster.data().join(format!("chunkserver-{server}"));
    (0..count).map(|disk| directory.join(format!("disk-{disk}"))).collect()
}

/// Gives a chunkserver several disks in place of its empty one, from its next start on.
pub(super) fn give_disks(cluster: &Cluster, server: u32, count: u32) -> Result<()> {
    let disks = directories(cluster, server, count);
    disks.iter().try_for_each(fs::create_dir)?;
    cluster.set_key(&format!("chunkserver-{server}"), "disks", &format!("{disks:?}"))
}

/// A latency for each large request of some chunkservers, and the log of those requests. It begins at zero.
pub(crate) struct DiskDelay {
    library: PathBuf,
    control: PathBuf,
}

/// A read or a write that was delayed.
pub(super) struct Request {
    start_us: u64,
    end_us: u64,
    offset: u64,
    pub(super) bytes: u64,
    pub(super) path: PathBuf,
}

impl DiskDelay {
    pub(super) fn new(root: &Path, scratch: &Path) -> Result<Self> {
        let delay = Self { library: build_library(root)?, control: scratch.join("disk-delay") };
        delay.set(Duration::ZERO)?;
        delay.clear_log()?;
        Ok(delay)
    }

    /// Restarts all chunkservers with the library.
    pub(super) fn attach(&self, cluster: &mut Cluster) -> Result<()> {
        let library = self.library.to_string_lossy();
        let control = self.control.to_string_lossy();
        for server in 1..=cluster.chunkservers() {
            let name = format!("chunkserver-{server}");
            let endpoint = cluster.endpoint(&name)?;
            let environment = [
                ("LD_PRELOAD", &*library),
                ("MOOSENG_DISK_DELAY", &*control),
                ("MOOSENG_METRICS_LISTEN", &*endpoint),
            ];
            cluster.stop_one(&name)?;
            cluster.restart_with(&name, &environment)?;
        }
        // A scrape waits until each server is ready.
        cluster.scrape_chunkservers().map(drop)
    }

    pub(super) fn set(&self, delay: Duration) -> Result<()> {
        // A request that found the file empty would not be logged.
        let next = self.control.with_extension("next");
        fs::write(&next, delay.as_millis().to_string())?;
        Ok(fs::rename(next, &self.control)?)
    }

    pub(super) fn clear_log(&self) -> Result<()> {
        Ok(fs::write(self.control.with_extension("log"), "")?)
    }

    /// Returns the requests since the log was cleared, in the order of their start.
    pub(super) fn requests(&self) -> Result<Vec<Request>> {
        parse(&fs::read_to_string(self.control.with_extension("log"))?)
    }
}

fn parse(log: &str) -> Result<Vec<Request>> {
    let mut requests = Vec::new();
    // A server may be writing the last line.
    for line in log.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
        requests.push(Request::parse(line).with_context(|| format!("malformed disk request: {line}"))?);
    }
    requests.sort_by_key(|request| request.start_us);
    Ok(requests)
}

impl Request {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.splitn(5, ' ');
        Some(Self {
            start_us: fields.next()?.parse().ok()?,
            end_us: fields.next()?.parse().ok()?,
            offset: fields.next()?.parse().ok()?,
            bytes: fields.next()?.parse().ok()?,
            path: fields.next()?.into(),
        })
    }

    /// A copy is in a subdirectory of its disk.
    fn disk(&self) -> Option<&Path> {
        self.path.parent()?.parent()
    }
}

/// Returns the requests that are in progress at the start of each one, including itself.
pub(super) fn overlaps(requests: &[Request]) -> impl Iterator<Item = Vec<&Request>> {
    let mut running: Vec<&Request> = Vec::new();
    requests.iter().map(move |request| {
        running.retain(|earlier| earlier.end_us > request.start_us);
        running.push(request);
        running.clone()
    })
}

/// Returns the mean bytes that a disk transfers between two seeks.
pub(super) fn bytes_in_a_row(requests: &[Request]) -> f64 {
    let mut positions = BTreeMap::new();
    let mut seeks = 0_u32;
    for request in requests {
        let position = positions.insert(request.disk(), (&request.path, request.offset + request.bytes));
        if position != Some((&request.path, request.offset)) {
            seeks += 1;
        }
    }
    requests.iter().map(|request| request.bytes).sum::<u64>() as f64 / f64::from(seeks.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_overlap_until_their_end() {
        let requests =
            parse("5 20 0 8 /d/0/b\n0 10 0 8 /d/0/a\n10 30 8 8 /d/0/a\n40 50 0 8 /d/0/c\n45 5").unwrap();
        assert_eq!(Vec::from_iter(overlaps(&requests).map(|running| running.len())), [1, 2, 2, 1]);
    }

    #[test]
    fn only_the_same_disk_interrupts_a_row() {
        let in_a_row = |other: &str| {
            bytes_in_a_row(&parse(&format!("0 1 0 8 /d/0/a\n1 2 0 8 {other}\n2 3 8 8 /d/0/a\n")).unwrap())
        };
        assert_eq!([in_a_row("/e/0/b"), in_a_row("/d/1/b")], [12.0, 8.0]);
    }
}
