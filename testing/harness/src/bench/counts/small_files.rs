//! Measures the cost of 20 KiB files and of synced overwrites, including the work that follows the calls.
//!
//! A batch is sent when it is full or when a timer expires, so a slow machine sends more batches for the same files.
//! Each limit therefore has a part per operation, and a part per expiry of the timer during the measurement. The files
//! are counted twice: with the default delays, and with the longest ones, for which the second part is small.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};

use super::{Table, print};
use crate::cluster::Cluster;
use crate::metrics::COPIES;
use crate::random::Random;
use crate::status::Status;
use crate::{shell, wait};

const FILES: u64 = 1000;
const FILE_BYTES: usize = 20 << 10;
const OVERWRITES: u64 = 500;
const PAGE_BYTES: usize = 4096;
const PAGES: u64 = 512;
/// The values of `name_delay_ms` and `close_delay_ms`: the maximum, and then the default, which stays.
const DELAYS_MS: [u64; 2] = [500, 20];
/// The shortest interval between a client's requests for a file's delegation.
const RENEWAL: Duration = Duration::from_millis(300);
/// The work is complete when the masters have logged nothing for this long.
const QUIET: Duration = Duration::from_millis(1500);
const LIMIT: Duration = Duration::from_secs(90);
/// The mount's requests that no operation causes.
const BACKGROUND: [&str; 5] = ["Hello", "Proof", "ResumeSession", "ExchangePaths", "ListCells"];

/// Counts, or their limits.
#[derive(Clone, Copy)]
struct Counts {
    /// The mount's requests to the masters.
    to_masters: f64,
    /// The mount's requests to chunkservers.
    to_chunkservers: f64,
    records: f64,
    /// Of all processes.
    syncs: f64,
}

type Part = fn(Counts) -> f64;

struct Budget {
    per_operation: Counts,
    per_expiry: Counts,
}

/// Each expiry of the two timers costs at most a request to a chain of two chunkservers, and a record on three masters.
const WRITE: Budget = Budget {
    per_operation: Counts { to_masters: 0.12, to_chunkservers: 0.06, records: 0.07, syncs: 0.3 },
    per_expiry: Counts { to_masters: 3.0, to_chunkservers: 2.0, records: 2.0, syncs: 10.0 },
};
/// A batch is followed by records that reap its inodes and forget their chunks.
const DELETE: Budget = Budget {
    per_operation: Counts { to_masters: 0.1, to_chunkservers: 0.0, records: 0.05, syncs: 0.2 },
    per_expiry: Counts { to_masters: 2.0, to_chunkservers: 0.0, records: 4.0, syncs: 14.0 },
};
/// Timers renew the delegation and send the modification time. After a stall, some calls commit until it is renewed.
const OVERWRITE: Budget = Budget {
    per_operation: Counts { to_masters: 0.05, to_chunkservers: 1.05, records: 0.05, syncs: 2.3 },
    per_expiry: Counts { to_masters: 3.0, to_chunkservers: 0.0, records: 2.0, syncs: 8.0 },
};

pub(super) fn count(table: &mut Table<'_>, cluster: &mut Cluster) -> Result<()> {
    cluster.set_mount_key("metrics_listen", &format!("{:?}", cluster.endpoint("mount")?))?;
    for delay_ms in DELAYS_MS {
        cluster.set_mount_key("name_delay_ms", &delay_ms.to_string())?;
        cluster.remount_with("close_delay_ms", &delay_ms.to_string())?;
        settle(cluster)?;
        files(table, cluster, Duration::from_millis(delay_ms))?;
    }
    overwrites(table, cluster)
}

fn files(table: &mut Table<'_>, cluster: &Cluster, delay: Duration) -> Result<()> {
    let name = |what: &str| format!("{what}, {} ms", delay.as_millis());
    let (plain, renamed) = (cluster.mount_point().join("plain"), cluster.mount_point().join("renamed"));
    let content = Random::seeded(1).bytes(FILE_BYTES);
    let copies = || cluster.scrape_chunkservers()?.sum(COPIES);
    let before = copies()?;
    measure(table, cluster, &name("20 KiB file"), &WRITE, delay, || {
        fill(cluster, &plain, |number| Ok(fs::write(plain.join(number.to_string()), &content)?))
    })?;
    measure(table, cluster, &name("as by rsync"), &WRITE, delay, || {
        fill(cluster, &renamed, |number| write_like_rsync(&renamed, number, &content))
    })?;
    // Two copies each, less any that earlier steps have deleted meanwhile.
    let written = copies()?.saturating_sub(before);
    ensure!(written > 3 * FILES, "{} files have only {written} copies", 2 * FILES);
    measure(table, cluster, &name("delete"), &DELETE, delay, || {
        [&plain, &renamed].into_iter().try_for_each(fs::remove_dir_all)?;
        wait::until(LIMIT, "the copies to be deleted", || Ok(copies()? <= before))?;
        Ok(2 * FILES)
    })
}

/// Creates a directory with [`FILES`] files, and waits until they are stored.
fn fill(cluster: &Cluster, directory: &Path, write: impl FnMut(u64) -> Result<()>) -> Result<u64> {
    fs::create_dir(directory)?;
    (0..FILES).try_for_each(write)?;
    shell::stdout(cluster.mooseng(&["sync"]).arg(directory))?;
    Ok(FILES)
}

fn write_like_rsync(directory: &Path, number: u64, content: &[u8]) -> Result<()> {
    let temporary = directory.join(format!(".{number}.tmp"));
    File::options().write(true).create_new(true).mode(0o600).open(&temporary)?.write_all_at(content, 0)?;
    fs::set_permissions(&temporary, Permissions::from_mode(0o644))?;
    let time = Timespec { tv_sec: 1_000_000_000, tv_nsec: 0 };
    let times = Timestamps { last_access: time, last_modification: time };
    rustix::fs::utimensat(CWD, &temporary, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    Ok(fs::rename(&temporary, directory.join(number.to_string()))?)
}

fn overwrites(table: &mut Table<'_>, cluster: &Cluster) -> Result<()> {
    let file = File::create(cluster.mount_point().join("database"))?;
    let mut random = Random::seeded(2);
    (0..PAGES).try_for_each(|page| file.write_all_at(&random.bytes(PAGE_BYTES), page * PAGE_BYTES as u64))?;
    file.sync_all()?;
    measure(table, cluster, "overwrite, fdatasync", &OVERWRITE, RENEWAL, || {
        for _ in 0..OVERWRITES {
            file.write_all_at(&random.bytes(PAGE_BYTES), random.below(PAGES) * PAGE_BYTES as u64)?;
            file.sync_data()?;
        }
        Ok(OVERWRITES)
    })
}

/// Counts during `work`, which returns its number of operations, and until the cluster has settled.
fn measure(
    table: &mut Table<'_>,
    cluster: &Cluster,
    name: &str,
    budget: &Budget,
    timer: Duration,
    work: impl FnOnce() -> Result<u64>,
) -> Result<()> {
    let before = cluster.scrape("mount")?.requests();
    let counted = table.counter.during(cluster, || {
        let started = Instant::now();
        let done = (work()?, started.elapsed());
        settle(cluster).map(|()| done)
    });
    let ((operations, time), costs) = counted.with_context(|| name.to_owned())?;
    let (to_masters, to_chunkservers) = round_trips(&before, &cluster.scrape("mount")?.requests());
    let count = operations as f64;
    // Background syncs count too.
    let syncs = costs.components.iter().map(|cost| cost.syncs).sum::<f64>();
    let found = Counts { to_masters, to_chunkservers, records: costs.records, syncs };
    print(name, &costs.per_operation(operations, &table.idle));
    let expiries = time.div_duration_f64(timer).ceil();
    let parts: [(&str, Part); 4] = [
        ("round trips to masters", |counts| counts.to_masters),
        ("round trips to chunkservers", |counts| counts.to_chunkservers),
        ("log records", |counts| counts.records),
        ("syncs", |counts| counts.syncs),
    ];
    for (what, part) in parts {
        let most = part(budget.per_operation) + part(budget.per_expiry) * expiries / count;
        println!("{:<18} {:>6.3} {what} in all, limit {most:.3}", "", part(found) / count);
        table.limit(name, what, part(found) / count, most);
    }
    Ok(())
}

/// Returns the mount's requests to masters and to chunkservers between two scrapes.
pub(super) fn round_trips(before: &BTreeMap<String, u64>, after: &BTreeMap<String, u64>) -> (f64, f64) {
    let (mut to_masters, mut to_chunkservers) = (0.0, 0.0);
    for (name, count) in after.iter().filter(|(name, _)| !BACKGROUND.contains(&name.as_str())) {
        let is_for_data = ["Write", "SyncChunk", "ReadChunk"].iter().any(|it| name.starts_with(it));
        let sum =
            if is_for_data && !name.contains("Inline") { &mut to_chunkservers } else { &mut to_masters };
        *sum += count.saturating_sub(before.get(name).copied().unwrap_or(0)) as f64;
    }
    (to_masters, to_chunkservers)
}

/// Waits until the masters have logged nothing for [`QUIET`].
fn settle(cluster: &Cluster) -> Result<()> {
    let (mut last, mut since) = (0, Instant::now());
    wait::until(LIMIT, "the masters' log to stop growing", || {
        let applied = Status::query(cluster.mooseng(&[]))?.applied();
        if applied != last {
            (last, since) = (applied, Instant::now());
        }
        Ok(since.elapsed() >= QUIET)
    })
}
