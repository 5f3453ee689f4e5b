//! Checks that repair ends beside writers that never stop, and that `health` tells the truth meanwhile.
//!
//! The servers are unequal, one is full, and a file has a class that no cluster of this size can meet. A log that both
//! mounts append to then loses a server. One placement is left for it, and it must get there.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use super::driver::{Record, STEP_LIMIT};
use super::stage::chunk_files;
use crate::cluster::Cluster;
use crate::random::Random;
use crate::suite::applications::{Site, repeating};
use crate::suite::testbed::write_synced;
use crate::wait;

/// The files start with this many zeros, so that each has a chunk file of its own.
const HEAD_BYTES: usize = 2 << 20;
const APPEND_PAUSE: Duration = Duration::from_millis(50);
/// The files with their goals.
const LOG: (&str, &str) = ("busy", "2");
const IMPOSSIBLE: (&str, &str) = ("impossible", "9");

/// How the log loses a server.
#[derive(Clone, Copy, Debug)]
enum Departure {
    Killed,
    Drained,
}

/// The first chunk in the output of `file info --json`.
#[derive(Debug, Deserialize)]
struct Chunk {
    chunk: u64,
    conditions: Vec<String>,
    copies: Vec<Place>,
}

#[derive(Debug, Deserialize)]
struct Place {
    name: String,
    counted: bool,
}

impl Chunk {
    fn of(cluster: &Cluster, file: &Path) -> Result<Self> {
        let mut info: serde_json::Value = cluster.admin_json(&["file", "info", &file.to_string_lossy()])?;
        Ok(serde_json::from_value(info["chunks"][0].take())?)
    }

    fn counted(&self) -> BTreeSet<String> {
        self.copies.iter().filter(|it| it.counted).map(|it| it.name.clone()).collect()
    }

    /// Fails if a server lacks a copy that the leader counts.
    fn check_disks(&self, cluster: &Cluster) -> Result<()> {
        let name = format!("{:016x}.data", self.chunk);
        for server in self.counted() {
            let files = chunk_files(&cluster.data().join(&server));
            ensure!(files.iter().any(|it| it.ends_with(&name)), "false health: {server} lacks {self:?}");
        }
        Ok(())
    }
}

/// One mount's appends to the log. Each record has the writer's number and its own.
struct Writer {
    number: usize,
    log: File,
    synced: AtomicU64,
}

impl Writer {
    fn open(number: usize, log: &Path) -> Result<Self> {
        Ok(Self { number, log: File::options().append(true).open(log)?, synced: AtomicU64::new(0) })
    }

    fn append(&self) -> Result<()> {
        let record = format!("{} {}\n", self.number, self.synced.load(Ordering::Relaxed));
        (&self.log).write_all(record.as_bytes()).and_then(|()| self.log.sync_data()).context("append")?;
        self.synced.fetch_add(1, Ordering::Relaxed);
        wait::sleep(APPEND_PAUSE)
    }

    fn check(&self, records: &str) -> Result<()> {
        let (prefix, synced) = (format!("{} ", self.number), self.synced.load(Ordering::Relaxed));
        let own = records.lines().filter_map(|line| line.strip_prefix(&prefix)?.parse::<u64>().ok());
        ensure!(own.eq(0..synced), "wrong bytes: the log lacks or repeats some of {synced} records");
        Ok(())
    }
}

pub(super) fn check(
    site: &mut Site,
    mounts: [&Path; 2],
    random: &mut Random,
    record: &mut Record,
) -> Result<()> {
    let create = |(name, goal): (&str, &str)| -> Result<PathBuf> {
        let path = mounts[0].join(name);
        site.cluster.admin(&[
            "class",
            "create",
            name,
            "--keep",
            goal,
            "--trash-retention",
            "0",
            "--force",
        ])?;
        write_synced(&path, &[])?;
        site.cluster.admin(&["file", "class", "--set", name, &path.to_string_lossy()])?;
        write_synced(&path, &vec![0; HEAD_BYTES]).map(|()| path)
    };
    let (log, impossible) = (create(LOG)?, create(IMPOSSIBLE)?);
    let departure = [Departure::Killed, Departure::Drained][random.index(2)];
    record.note_step(&format!("fault: a busy log's server is {departure:?}, and another is full"));
    let writers = [Writer::open(0, &log)?, Writer::open(1, &mounts[1].join(LOG.0))?];
    let heal = || {
        wait_for_obstacle(site, &impossible)?;
        move_log(site, &log, departure)
    };
    repeating(|| writers[0].append(), || repeating(|| writers[1].append(), heal))?;
    let content = fs::read(site.cluster.mount_point().join(LOG.0))?;
    let records = String::from_utf8_lossy(content.get(HEAD_BYTES..).context("loss: the log is short")?);
    writers.into_iter().try_for_each(|writer| writer.check(&records))?;
    [log, impossible].iter().try_for_each(fs::remove_file)?;
    site.wait_healthy().context("false health: a finding stays")
}

/// The impossible class gets what is possible, and `health` says why it gets no more.
fn wait_for_obstacle(site: &Site, file: &Path) -> Result<()> {
    let servers = site.cluster.chunkservers() as usize;
    wait::until(STEP_LIMIT, "a copy on every server", || {
        Ok(Chunk::of(&site.cluster, file)?.counted().len() == servers)
    })?;
    site.wait_named("no further running server", "REPAIR_STUCK").context("false health")?;
    Chunk::of(&site.cluster, file)?.check_disks(&site.cluster)
}

fn move_log(site: &mut Site, log: &Path, departure: Departure) -> Result<()> {
    let mut holders = BTreeSet::new();
    wait::until(STEP_LIMIT, "two copies of the log", || {
        holders = Chunk::of(&site.cluster, log)?.counted();
        Ok(holders.len() == 2)
    })?;
    let servers = (1..=site.cluster.chunkservers()).map(|number| format!("chunkserver-{number}"));
    let mut others: Vec<String> = servers.filter(|it| !holders.contains(it)).collect();
    let (leaving, full) = (holders.pop_first().context("no holder")?, others.pop().context("no server")?);
    let wanted: BTreeSet<String> = holders.into_iter().chain(others).collect();
    site.fill(&full)?;
    site.wait_named(&full, "DISK_FULL")?;
    match departure {
        Departure::Killed => site.cluster.kill(&leaving)?,
        Departure::Drained => drop(site.cluster.admin(&["server", "drain", &leaving, "--force"])?),
    }
    let mut last = None;
    let moved = wait::until(STEP_LIMIT, "the busy log to heal", || {
        let chunk = last.insert(Chunk::of(&site.cluster, log)?);
        let findings = site.health()?.to_string();
        ensure!(!findings.contains("CHUNKS_MISSING"), "false health: {findings}");
        Ok(chunk.conditions.is_empty() && chunk.counted() == wanted)
    });
    moved.with_context(|| format!("no repair: {last:?} is not on {wanted:?}"))?;
    last.context("no attempt")?.check_disks(&site.cluster)?;
    site.free(&full)?;
    match departure {
        Departure::Killed => site.cluster.restart(&leaving),
        Departure::Drained => site.cluster.admin(&["server", "drain", &leaving, "--undo"]).map(drop),
    }
}
