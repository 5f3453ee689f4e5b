//! Runs SQLite writers in rollback-journal mode on three mounts, while leaders and mounts are killed and a mount is paused
//! beyond its session timeout. The database must stay intact and keep every committed row.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use rustix::process::Signal;

use super::process::{LIMIT, Process};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::status::{self, Status};
use crate::{shell, wait};

const DATABASE: &str = "rows.db";
const WRITERS: usize = 3;
/// `total` changes with every row, so a transaction that is half applied or based on a stale page shows.
const SCHEMA: &str = "create table t(id integer primary key, v); create index by_v on t(v); \
    create table total(n); insert into total values (0);";
/// A writer pauses after each commit, because SQLite polls for locks and would otherwise starve the others.
const THINK: Duration = Duration::from_millis(40);

/// A longer transaction has met a fault.
const TRANSACTION_MAX: Duration = Duration::from_millis(300);

/// Asks a writer to stop its mount, this far into its next transaction.
#[derive(Clone, Copy)]
struct Stop {
    writer: usize,
    pid: u32,
    percent: u32,
}

/// What the writers share.
#[derive(Default)]
struct Load {
    /// Each writer's mount point.
    points: Mutex<Vec<PathBuf>>,
    committed: Mutex<Vec<u64>>,
    commits: [AtomicU64; WRITERS],
    next: AtomicU64,
    stop: Mutex<Option<Stop>>,
    is_over: AtomicBool,
}

fn sqlite(mount: &Path) -> Command {
    let mut command = Command::new("sqlite3");
    command.args(["-bail", "-init", "/dev/null", "-cmd", ".timeout 60000"]).arg(mount.join(DATABASE));
    command
}

impl Load {
    /// Inserts rows, and starts `sqlite3` again whenever it fails.
    fn write(&self, writer: usize) {
        while !self.is_over.load(Ordering::Relaxed) && wait::sleep(THINK).is_ok() {
            drop(self.write_until_error(writer));
        }
    }

    fn write_until_error(&self, writer: usize) -> Result<()> {
        let point = self.points.lock()[writer].clone();
        // Below a mount that is gone, SQLite would create a new database.
        ensure!(point.join(DATABASE).exists(), "the mount is gone");
        let mut process = Process::spawn(sqlite(&point).stderr(Stdio::null()))?;
        process.send("pragma synchronous=extra;")?;
        let mut took = THINK;
        while !self.is_over.load(Ordering::Relaxed) {
            let id = self.next.fetch_add(1, Ordering::Relaxed);
            process.expect("begin immediate; select 0;", "0")?;
            let begun = Instant::now();
            let rest =
                format!("insert into t values ({id}, randomblob(900)); update total set n = n + 1; commit;");
            process.send(&format!("{rest} select {id};"))?;
            let stop = *self.stop.lock();
            if let Some(Stop { pid, percent, .. }) = stop.filter(|stop| stop.writer == writer) {
                wait::sleep(took * percent / 100)?;
                shell::signal(pid, Signal::STOP);
                *self.stop.lock() = None;
            }
            ensure!(process.reply()? == id.to_string(), "unexpected output");
            took = begun.elapsed().min(TRANSACTION_MAX);
            self.committed.lock().push(id);
            self.commits[writer].fetch_add(1, Ordering::Relaxed);
            wait::sleep(THINK.max(2 * took))?;
        }
        Ok(())
    }

    /// Waits until each of these writers has committed twice more.
    fn await_commits(&self, writers: std::ops::Range<usize>, when: &str) -> Result<()> {
        let counts = || self.commits[writers.clone()].iter().map(|count| count.load(Ordering::Relaxed));
        let before: Vec<u64> = counts().collect();
        wait::until(LIMIT, &format!("commits {when}"), || {
            Ok(counts().zip(&before).all(|(now, before)| now >= before + 2))
        })
    }
}

pub(super) fn run(cluster: &mut Cluster, rounds: u32, seed: u64) -> Result<()> {
    let mut random = Random::seeded(seed);
    let start = |number| ExtraMount::start(cluster, &format!("mount-sqlite-{number}"), "");
    let (paused, killed) = (start(2)?, start(1)?);
    let stable = cluster.mount_point().to_owned();
    shell::stdout(sqlite(&stable).arg(SCHEMA))?;
    let points = vec![stable.clone(), killed.point().to_owned(), paused.point().to_owned()];
    let load = Load { points: Mutex::new(points), ..Load::default() };
    let last = std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let load = &load;
            scope.spawn(move || load.write(writer));
        }
        let outcome =
            (0..rounds).try_fold(killed, |killed, _| faults(cluster, &load, killed, &paused, &mut random));
        *load.stop.lock() = None;
        paused.signal(Signal::CONT);
        load.is_over.store(true, Ordering::Relaxed);
        outcome
    });
    let committed = load.committed.lock().clone();
    // A damaged database also stops the writers, and is the better explanation.
    [&stable, paused.point()].into_iter().try_for_each(|mount| check(mount, &committed))?;
    check(last?.point(), &committed)?;
    println!("locks: SQLite kept {} committed rows through {} faults", committed.len(), 3 * rounds);
    Ok(())
}

/// One round of faults. Returns the mount that replaces the killed one.
fn faults(
    cluster: &mut Cluster,
    load: &Load,
    killed: ExtraMount,
    paused: &ExtraMount,
    random: &mut Random,
) -> Result<ExtraMount> {
    load.await_commits(0..WRITERS, "without faults")?;
    let leader = Status::query(cluster.mooseng(&[]))?.leader.context("no leader")?;
    cluster.kill(&leader)?;
    load.await_commits(0..WRITERS, "under a new leader")?;
    cluster.restart(&leader)?;
    stop_in_transaction(cluster, load, 1, &killed, random)?;
    drop(killed);
    let replacement = ExtraMount::start(cluster, "mount-sqlite-1", "")?;
    load.await_commits(0..WRITERS, "after a mount was killed")?;
    stop_in_transaction(cluster, load, 2, paused, random)?;
    // These commits need the locks of the paused mount, so its session has timed out.
    load.await_commits(0..WRITERS - 1, "while a mount is paused")?;
    paused.signal(Signal::CONT);
    load.await_commits(0..WRITERS, "after the pause")?;
    status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?;
    Ok(replacement)
}

/// Stops a writer's mount at a random moment when it holds an exclusive lock.
fn stop_in_transaction(
    cluster: &Cluster,
    load: &Load,
    writer: usize,
    mount: &ExtraMount,
    random: &mut Random,
) -> Result<()> {
    let pid = cluster.pid(&format!("mount-sqlite-{writer}"))?;
    wait::until(LIMIT, "a mount to be stopped in a transaction", || {
        *load.stop.lock() = Some(Stop { writer, pid, percent: random.below(90) as u32 });
        wait::until(LIMIT, "the next transaction", || Ok(load.stop.lock().is_none()))?;
        let is_writing = super::admin::holds_exclusive(cluster, mount)?;
        if !is_writing {
            mount.signal(Signal::CONT);
        }
        Ok(is_writing)
    })
}

fn check(mount: &Path, committed: &[u64]) -> Result<()> {
    let query = |sql: &str| shell::stdout_within(sqlite(mount).arg(sql), LIMIT);
    let found = query("pragma integrity_check; select n - (select count(*) from t) from total")?;
    ensure!(found == "ok\n0\n", "the database is damaged on {}:\n{found}", mount.display());
    let rows: BTreeSet<u64> = query("select id from t")?.lines().map(str::parse).collect::<Result<_, _>>()?;
    let lost: Vec<_> = committed.iter().filter(|id| !rows.contains(id)).collect();
    ensure!(lost.is_empty(), "committed rows are missing on {}: {lost:?}", mount.display());
    Ok(())
}
