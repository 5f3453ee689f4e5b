//! Counts how much bulk data is in flight at once: from a mount, at a disk, and between two chunkservers.
//!
//! The disks are delayed, so that requests pile up as far as the windows and queues allow, however slow the processors are.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, panic, thread};

use anyhow::Result;

use super::Table;
use crate::bench::slow_disks::{self, DiskDelay};
use crate::bench::{Measurement, drop_caches, stream};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::{shell, wait};

/// A program that moves only 80 MiB/s still fills a window of 32 MiB.
const DISK_DELAY: Duration = Duration::from_millis(400);
/// After this time the delay ends, even if the window has not grown.
const GROWTH_LIMIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const FILE_MIB: u64 = 320;
const PEAKS_MIN: Peaks = Peaks { mib: 32, chunks: 2, requests_of_one_chunk: 2 };
/// Enough chunks that each pair of three servers chains several.
const CHAINED_FILES: u64 = 24;
const CHAINED_BYTES: u64 = 4 << 20;
const CHAINED_DELAY: Duration = Duration::from_millis(20);
const BULK_BYTES_MIN: u64 = 1 << 20;

/// The most that was in flight at once.
#[derive(Default)]
struct Peaks {
    /// In requests that the chunkservers have received and not answered.
    mib: u64,
    /// Chunks with a request at a disk.
    chunks: u64,
    requests_of_one_chunk: u64,
}

impl Peaks {
    fn reach(&self, least: &Self) -> bool {
        self.mib >= least.mib
            && self.chunks >= least.chunks
            && self.requests_of_one_chunk >= least.requests_of_one_chunk
    }

    fn observe(&mut self, cluster: &Cluster, delay: &DiskDelay, request: &str) -> Result<()> {
        let in_flight = cluster.scrape_chunkservers()?.in_flight(request);
        let requests = delay.requests()?;
        // The metric has no sizes, so the median of the disks stands in. A server may merge requests of 1 MiB.
        let mut sizes: Vec<u64> = requests.iter().map(|request| request.bytes.min(1 << 20)).collect();
        sizes.sort_unstable();
        let median_bytes = sizes.get(sizes.len() / 2).copied().unwrap_or(0);
        self.mib = self.mib.max((in_flight * median_bytes) >> 20);
        for running in slow_disks::overlaps(&requests) {
            let mut by_chunk: BTreeMap<&Path, u64> = BTreeMap::new();
            for request in running {
                *by_chunk.entry(&request.path).or_default() += 1;
            }
            self.chunks = self.chunks.max(by_chunk.len() as u64);
            self.requests_of_one_chunk = by_chunk.into_values().fold(self.requests_of_one_chunk, u64::max);
        }
        Ok(())
    }
}

/// Restarts the chunkservers, and leaves them with the preloaded library.
pub(super) fn count(table: &mut Table<'_>, cluster: &mut Cluster, delay: &DiskDelay) -> Result<()> {
    for server in 1..=cluster.chunkservers() {
        // The default depends on the machine's disk. With fewer, the disk of one chunk would stop the window's growth.
        cluster.set_key(&format!("chunkserver-{server}"), "io_threads_per_disk", "32")?;
    }
    delay.attach(cluster)?;
    cluster.remount_with("local_reads", "false")?;
    one_file(table, cluster, delay)?;
    if !shell::has_program("ss") {
        crate::skip::note("counting the connections between chunkservers needs ss");
        return Ok(());
    }
    chains(table, cluster, delay)
}

fn one_file(table: &mut Table<'_>, cluster: &Cluster, delay: &DiskDelay) -> Result<()> {
    // With one copy, every request at a chunkserver comes from the mount.
    let directory = cluster.mount_point().join("window");
    fs::create_dir(&directory)?;
    shell::stdout(&mut cluster.mooseng(&["class", "create", "single", "--keep", "1"]))?;
    shell::stdout(cluster.mooseng(&["file", "class", "--set", "single"]).arg(&directory))?;
    let reader = ExtraMount::start(cluster, "window", "")?;
    let mut count_stream = |name: &str, request: &str, work: &(dyn Fn() -> Result<Measurement> + Sync)| {
        let peaks = peaks_during(cluster, delay, request, work)?;
        table.at_least(name, "MiB in flight", peaks.mib, PEAKS_MIN.mib);
        table.at_least(name, "chunks at the disks at once", peaks.chunks, PEAKS_MIN.chunks);
        let least = PEAKS_MIN.requests_of_one_chunk;
        table.at_least(name, "requests of one chunk at its disk", peaks.requests_of_one_chunk, least);
        Ok(())
    };
    let written = directory.join("file");
    count_stream("write one file", "WriteChunk", &|| stream::write(&written, FILE_MIB << 20))?;
    drop_caches();
    let read = reader.point().join("window/file");
    count_stream("read one file", "ReadChunk", &|| stream::read(&read, FILE_MIB << 20))
}

/// Runs `work`, and delays the disks until it has reached [`PEAKS_MIN`].
fn peaks_during(
    cluster: &Cluster,
    delay: &DiskDelay,
    request: &str,
    work: &(dyn Fn() -> Result<Measurement> + Sync),
) -> Result<Peaks> {
    delay.clear_log()?;
    delay.set(DISK_DELAY)?;
    let deadline = Instant::now() + GROWTH_LIMIT;
    thread::scope(|scope| {
        let working = scope.spawn(work);
        let watch = || {
            let mut peaks = Peaks::default();
            while !peaks.reach(&PEAKS_MIN) && !working.is_finished() && Instant::now() < deadline {
                wait::sleep(POLL_INTERVAL)?;
                peaks.observe(cluster, delay, request)?;
            }
            Ok(peaks)
        };
        // The delay ends after a failure too, or the scope would wait for minutes.
        let peaks = watch();
        delay.set(Duration::ZERO)?;
        working.join().unwrap_or_else(|error| panic::resume_unwind(error))?;
        peaks
    })
}

fn chains(table: &mut Table<'_>, cluster: &Cluster, delay: &DiskDelay) -> Result<()> {
    let path = |number| cluster.mount_point().join(format!("chained-{number}"));
    let paths: Vec<PathBuf> = (0..CHAINED_FILES).map(path).collect();
    delay.set(CHAINED_DELAY)?;
    stream::together(&paths, CHAINED_BYTES, stream::write)?;
    delay.set(Duration::ZERO)?;
    let servers = cluster.pids().into_iter().filter(|(name, _)| name.starts_with("chunkserver"));
    let servers: BTreeSet<u32> = servers.map(|(_, pid)| pid).collect();
    let list = |state: &str| shell::stdout(Command::new("ss").args(["-HOtinp", "state", state]));
    let connections = most_bulk_connections(&list("listening")?, &list("established")?, &servers);
    table.at_least("write many files", "connections from one chunkserver to another", connections, 2);
    Ok(())
}

/// One end of a connection.
struct Socket<'a> {
    local: &'a str,
    remote: &'a str,
    pid: u32,
    /// How much more it has sent than received. Probes are large too, but they are echoed.
    net_bytes: u64,
}

impl<'a> Socket<'a> {
    /// Parses a line of `ss`.
    fn parse(line: &'a str) -> Option<Self> {
        let number = |label: &str| line.split_once(label)?.1.split([',', ' ']).next()?.parse::<u64>().ok();
        let mut addresses = line.split_whitespace().skip(2);
        Some(Self {
            local: addresses.next()?,
            remote: addresses.next()?,
            pid: number(",pid=")?.try_into().ok()?,
            net_bytes: number(" bytes_acked:")
                .unwrap_or(0)
                .saturating_sub(number(" bytes_received:").unwrap_or(0)),
        })
    }
}

/// Returns the most connections that one of the servers has opened to another, and has sent bulk data on. Repair and
/// balancing send their data on connections that the receiver has opened.
fn most_bulk_connections(listening: &str, established: &str, servers: &BTreeSet<u32>) -> u64 {
    let of_servers = |listing| {
        str::lines(listing).filter_map(Socket::parse).filter(|socket| servers.contains(&socket.pid))
    };
    let addresses: BTreeSet<&str> = of_servers(listening).map(|socket| socket.local).collect();
    let mut by_pair: BTreeMap<(u32, &str), u64> = BTreeMap::new();
    for socket in of_servers(established) {
        if socket.net_bytes >= BULK_BYTES_MIN && addresses.contains(socket.remote) {
            *by_pair.entry((socket.pid, socket.remote)).or_default() += 1;
        }
    }
    by_pair.into_values().max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn socket(local: &str, remote: &str, pid: u32, bytes: u64) -> String {
        format!(
            "0 0 {local} {remote} users:((\"mooseng\",pid={pid},fd=9)) cubic bytes_acked:{bytes} segs_out:1\n"
        )
    }

    #[test]
    fn only_bulk_connections_that_one_server_opened_to_another_count() {
        let servers = BTreeSet::from([1, 2]);
        let listening = socket("a:1", "*:*", 1, 0) + &socket("a:2", "*:*", 2, 0);
        let chain = socket("a:10", "a:2", 1, BULK_BYTES_MIN);
        let probe = socket("a:11", "a:2", 1, BULK_BYTES_MIN).replace("segs_out:1", "bytes_received:1000000");
        let reverse = socket("a:12", "a:1", 2, BULK_BYTES_MIN);
        let fetches = socket("a:1", "a:13", 1, BULK_BYTES_MIN).repeat(2);
        let mount = socket("a:14", "a:2", 3, BULK_BYTES_MIN).repeat(2);
        let mut established = [chain, probe, reverse, fetches, mount].concat();
        assert_eq!(most_bulk_connections(&listening, &established, &servers), 1);
        established += &socket("a:15", "a:2", 1, BULK_BYTES_MIN);
        assert_eq!(most_bulk_connections(&listening, &established, &servers), 2);
    }
}
