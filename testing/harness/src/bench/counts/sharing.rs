//! Limits the round trips and the fetched bytes of a mount that reads what another has written, and of an appender. Also
//! limits the log records of two mounts that take turns under a lock, and the batches of `rm -r`.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{Advice, fadvise};

use super::Table;
use super::small_files::round_trips;
use crate::bench::sharing::increment;
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::shell;
use crate::status::Status;

const FILES: u64 = 509;
const FILE_BYTES: usize = 9000;
const RECORDS: u64 = 300;
const HAND_OVERS: u64 = 60;
const INCREMENTS: u64 = 200;
const MIB: usize = 1 << 20;
const LARGE: usize = 24 * MIB;
const PAGE: usize = 4096;
const DIRECTORIES: u64 = 200;
const SLICE: usize = 110 << 10;
const SLICE_OFFSETS: [usize; 5] = [170 * SLICE, 51 * SLICE, 203 * SLICE, 12 * SLICE, 99 * SLICE];
/// Reads slices of a mapped file. The arguments are its path, their length and their offsets.
const READ_SLICES: &str = "import mmap, sys
with open(sys.argv[1]) as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as view:
    for at in sys.argv[3:]:
        view[int(at):int(at) + int(sys.argv[2])]";

/// What the cluster's mount has done.
struct Used {
    to_masters: f64,
    to_chunkservers: f64,
    bytes: f64,
    seconds: f64,
}

struct Meter<'a, 'b> {
    table: &'a mut Table<'b>,
    cluster: &'a Cluster,
}

pub(super) fn count(table: &mut Table<'_>, cluster: &mut Cluster) -> Result<()> {
    cluster.remount_with("local_reads", "false")?;
    let other = ExtraMount::start(cluster, "writer", "")?;
    let (mut meter, here) = (Meter { table, cluster }, cluster.mount_point());
    small_reads(&mut meter, here, other.point())?;
    hand_overs(&mut meter, &here.join("queue"), &other.point().join("queue"))?;
    listed_elsewhere(&mut meter, &here.join("listed"), &other.point().join("listed"))?;
    locked_counts(&mut meter, [here, other.point()])?;
    removal(&mut meter, &here.join("removed"))?;
    large_reads(&mut meter, &here.join("shared"), &other.point().join("shared"))?;
    reopens(&mut meter, here, other.point())?;
    appends(&mut meter, &here.join("appended"), &other.point().join("appended"))
}

fn small_reads(meter: &mut Meter<'_, '_>, here: &Path, there: &Path) -> Result<()> {
    let content = |number: u64| Random::seeded(number).bytes(FILE_BYTES);
    for (name, step, most) in [("read in order", 1, 0.25), ("read shuffled", 191, 1.2)] {
        let path = |top: &Path, number| top.join(format!("{name}/{number:03}"));
        fs::create_dir(there.join(name))?;
        (0..FILES).try_for_each(|number| fs::write(path(there, number), content(number)))?;
        File::open(there.join(name))?.sync_all()?;
        let used = meter.during(name, || {
            (0..FILES).map(|at| at * step % FILES).try_for_each(|number| {
                ensure!(fs::read(path(here, number))? == content(number), "file {number} differs");
                Ok(())
            })
        })?;
        // Timers report closed files and access times, and end the wait for a late group.
        let most = most + 8.0 * used.seconds / FILES as f64;
        meter.limit(name, "round trips", (used.to_masters + used.to_chunkservers) / FILES as f64, most);
    }
    Ok(())
}

/// A file costs its creator a create, a commit and a rename, but no recall.
fn hand_overs(meter: &mut Meter<'_, '_>, here: &Path, there: &Path) -> Result<()> {
    fs::create_dir(here)?;
    let content = Random::seeded(5).bytes(FILE_BYTES);
    let hand_over = |number: u64| {
        let (temporary, name) = (here.join("temporary"), number.to_string());
        fs::write(&temporary, &content).and_then(|()| fs::rename(&temporary, here.join(&name)))?;
        expect(&File::open(there.join(name))?, 0, &content)
    };
    let recalls = || meter.requests("AcknowledgeForget");
    let (before, start) = (recalls()?, Instant::now());
    (0..HAND_OVERS).try_for_each(hand_over)?;
    let recalled = recalls()? - before;
    ensure!(recalled > 0, "the first file was not recalled");
    // The reader's access times arrive in batches, each of which recalls read leases.
    let most = 0.2 + 2.0 * start.elapsed().as_secs_f64() / HAND_OVERS as f64;
    meter.limit("hand-over", "recalls", recalled as f64 / HAND_OVERS as f64, most);
    Ok(())
}

/// An increment costs a lock, a write and an unlock. A waiter costs no refusal.
fn locked_counts(meter: &mut Meter<'_, '_>, mounts: [&Path; 2]) -> Result<()> {
    ["lock", "counter"].iter().try_for_each(|name| fs::write(mounts[0].join(name), [0; 8]))?;
    let count = |top: &Path| {
        let lock = File::open(top.join("lock"))?;
        (0..INCREMENTS / 2).try_for_each(|_| increment(&lock, &top.join("counter")))
    };
    let records = || Status::query(meter.cluster.mooseng(&[])).map(|status| status.applied());
    let (start, before) = (Instant::now(), records()?);
    thread::scope(|scope| {
        let other = scope.spawn(|| count(mounts[1]));
        count(mounts[0]).and(other.join().unwrap_or_else(|error| std::panic::resume_unwind(error)))
    })?;
    let found = (records()? - before) as f64 / INCREMENTS as f64;
    ensure!(fs::read(mounts[0].join("counter"))? == INCREMENTS.to_le_bytes(), "increments are lost");
    // A request that has waited for 50 ms is refused after all, and timers send access times.
    let most = 3.1 + 25.0 * start.elapsed().as_secs_f64() / INCREMENTS as f64;
    meter.limit("count under flock", "log records", found, most);
    Ok(())
}

/// The mount that has filled a large directory still knows its names after another mount has listed it.
fn listed_elsewhere(meter: &mut Meter<'_, '_>, here: &Path, there: &Path) -> Result<()> {
    fs::create_dir(here)?;
    for number in 0..FILES {
        File::create(here.join(number.to_string()))?;
    }
    File::open(here)?.sync_all()?;
    ensure!(fs::read_dir(there)?.count() as u64 == FILES, "the listing is incomplete");
    let before = meter.requests("Lookup")? + meter.requests("Readdir")?;
    for number in FILES..2 * FILES {
        ensure!(!here.join(number.to_string()).exists(), "file {number} was never created");
    }
    let after = meter.requests("Lookup")? + meter.requests("Readdir")?;
    meter.limit("listed elsewhere", "lookups and listings", (after - before) as f64, 1.0);
    Ok(())
}

/// The listings of `rm -r` do not wait for its removals in other directories.
fn removal(meter: &mut Meter<'_, '_>, top: &Path) -> Result<()> {
    for directory in (0..DIRECTORIES).map(|number| top.join(number.to_string())) {
        fs::create_dir_all(&directory).and_then(|()| fs::write(directory.join("file"), "text"))?;
    }
    shell::stdout(meter.cluster.mooseng(&["sync"]).arg(top))?;
    let (before, start) = (meter.requests("Batch")?, Instant::now());
    shell::stdout(Command::new("rm").arg("-r").arg(top))?;
    let batches = meter.requests("Batch")? - before;
    ensure!(batches > 0, "the removals were not batched");
    // A batch is due every 20 ms.
    let most = 0.05 + 50.0 * start.elapsed().as_secs_f64() / DIRECTORIES as f64;
    meter.limit("rm -r", "batches per directory", batches as f64 / DIRECTORIES as f64, most);
    Ok(())
}

fn large_reads(meter: &mut Meter<'_, '_>, here: &Path, there: &Path) -> Result<()> {
    let mut content = Random::seeded(3).bytes(LARGE);
    let writer = File::create(there)?;
    writer.write_all_at(&content, 0).and_then(|()| writer.sync_all())?;
    let reader = File::open(here)?;
    let stride = || (MIB..LARGE).step_by(MIB).try_for_each(|at| expect(&reader, at, &content[at..][..PAGE]));
    meter.fetches("4 KiB of each MiB", LARGE / MIB * PAGE, 2.0, stride)?;
    fadvise(&reader, 0, None, Advice::DontNeed)?;
    // The kernel reads about three windows for each slice, and earlier kernels get a larger one.
    let most = if shell::kernel_is_at_least([7, 3]) { 4.0 } else { 6.0 };
    let slices = || {
        let mut python = Command::new("python3");
        python.args(["-c", READ_SLICES]).arg(here).arg(SLICE.to_string());
        shell::stdout(python.args(SLICE_OFFSETS.map(|at| at.to_string()))).map(drop)
    };
    meter.fetches("mapped slices", SLICE_OFFSETS.len() * SLICE, most, slices)?;
    fadvise(&reader, 0, None, Advice::DontNeed)?;
    meter.fetches("stream", LARGE, 1.1, || expect(&reader, 0, &content))?;
    meter.fetches("after commits", LARGE, 0.1, || {
        for at in [5 * MIB + 7, LARGE, 9 * MIB - 1] {
            writer.write_all_at(b"new", at as u64).and_then(|()| writer.sync_all())?;
            content.splice(at..content.len().min(at + 3), *b"new");
            expect(&reader, 0, &content).and_then(|()| expect(&File::open(here)?, 0, &content))?;
        }
        Ok(())
    })?;
    Ok(())
}

/// A descriptor that is opened right after a change reads its file once.
fn reopens(meter: &mut Meter<'_, '_>, here: &Path, there: &Path) -> Result<()> {
    let content = Random::seeded(6).bytes(3 * MIB);
    for (name, top, length) in [
        ("opened at a shrink", there, MIB),
        ("opened at a growth", there, 3 * MIB),
        ("beside a writer", here, 2 * MIB),
    ] {
        fs::write(there.join(name), &content[..2 * MIB])?;
        fs::read(here.join(name))?;
        let writer = File::options().write(true).open(top.join(name))?;
        writer.set_len(length as u64)?;
        writer.write_all_at(&content[..length], 0).and_then(|()| writer.sync_all())?;
        meter.fetches(name, length, 2.1, || {
            let reader = File::open(here.join(name))?;
            ensure!(reader.metadata()?.len() == length as u64, "the length is old");
            (0..4).try_for_each(|_| expect(&reader, 0, &content[..length]))
        })?;
    }
    Ok(())
}

fn expect(file: &File, offset: usize, content: &[u8]) -> Result<()> {
    let mut found = vec![0; content.len()];
    file.read_exact_at(&mut found, offset as u64)?;
    ensure!(found == content, "the bytes from {offset} on differ");
    Ok(())
}

fn appends(meter: &mut Meter<'_, '_>, here: &Path, there: &Path) -> Result<()> {
    let (mut log, record) =
        (File::options().append(true).create(true).open(here)?, Random::seeded(4).bytes(PAGE));
    for (name, syncs) in [("append", false), ("append, fdatasync", true)] {
        let mut append =
            |_| log.write_all(&record).and_then(|()| if syncs { log.sync_data() } else { Ok(()) });
        let used = meter.during(name, || Ok((0..RECORDS).try_for_each(&mut append)?))?;
        // Each second, the tail is closed and opened, and the delegation renewed.
        let most = 0.05 + 6.0 * used.seconds / RECORDS as f64;
        meter.limit(name, "round trips to masters", used.to_masters / RECORDS as f64, most);
        meter.limit(name, "round trips to chunkservers", used.to_chunkservers / RECORDS as f64, 1.05);
    }
    ensure!(fs::read(there)? == record.repeat(2 * RECORDS as usize), "another mount lacks synced records");
    Ok(())
}

impl Meter<'_, '_> {
    /// Returns how many requests of a kind the mount has sent.
    fn requests(&self, kind: &str) -> Result<u64> {
        Ok(self.cluster.scrape("mount")?.requests().get(kind).copied().unwrap_or(0))
    }

    fn during(&self, name: &str, work: impl FnOnce() -> Result<()>) -> Result<Used> {
        const FETCHED: &str = "mooseng_mount_read_bytes_total";
        let (before, start) = (self.cluster.scrape("mount")?, Instant::now());
        work().with_context(|| name.to_owned())?;
        let (seconds, after) = (start.elapsed().as_secs_f64(), self.cluster.scrape("mount")?);
        let (to_masters, to_chunkservers) = round_trips(&before.requests(), &after.requests());
        Ok(Used {
            to_masters,
            to_chunkservers,
            bytes: (after.sum(FETCHED)? - before.sum(FETCHED)?) as f64,
            seconds,
        })
    }

    /// Requires that `work` fetches at `most` a multiple of `bytes`.
    fn fetches(
        &mut self,
        name: &str,
        bytes: usize,
        most: f64,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        self.during(name, work)
            .map(|used| self.limit(name, "bytes fetched per byte", used.bytes / bytes as f64, most))
    }

    fn limit(&mut self, name: &str, what: &str, found: f64, most: f64) {
        println!("{name:<18} {found:>6.3} {what}, limit {most:.3}");
        self.table.limit(name, what, found, most);
    }
}
