//! Checks automatic repair: chunkservers lose their disks in turn, one returns with its data, a disk is drained and
//! replaced, and a server is drained and removed. Every chunk must regain its copies, and no data may be lost.

mod progress;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use serde::Deserialize;

use super::{Context, Outcome};
use crate::chunks::Chunks;
use crate::cluster::Cluster;
use crate::random::Random;
use crate::tree;
use crate::{shell, wait};

const SERVERS: u32 = 6;
/// Deadline for re-replication after a server's loss, and for removing surplus copies after its return.
const HEAL_LIMIT: Duration = Duration::from_secs(180);
/// The server that is permanently removed at the end.
const DRAINED: &str = "chunkserver-2";
/// The server that has a disk replaced while it runs.
const REPLACED: &str = "chunkserver-3";
const QUERY_LIMIT: Duration = Duration::from_secs(30);
/// Files that are written without a pause.
const HOT_FILES: usize = 12;
const HOT_WRITES_MAX: usize = 100_000;

pub(super) fn run(context: &Context) -> Result<Outcome> {
    progress::check(context)?;
    let mut options = context.options();
    options.chunkservers = SERVERS;
    let mut cluster = Cluster::start(&options)?;
    let files = cluster.mount_point().join("files");
    fs::create_dir(&files)?;
    tree::generate(&files, context.scale(150, 1500), 4)?;
    tree::add_unpacked(&files, context.scale(75, 750), 4)?;
    shell::stdout(Command::new("sync").arg("-f").arg(&files))?;
    let written = tree::digest(&files)?;
    // Leases end with the mount, which quiesces every chunk.
    cluster.remount()?;
    let chunks = wait_until(&cluster, "all chunks to meet their goal", Chunks::is_healed)?.total();
    ensure!(chunks > 0, "the files have no chunks");

    let rounds = context.scale(2, SERVERS);
    for number in 1..=rounds {
        let server = format!("chunkserver-{number}");
        let started = Instant::now();
        cluster.kill(&server)?;
        fs::remove_dir_all(disk(&cluster, &server))?;
        let seen = wait_until(&cluster, "the loss to be detected", |now| now.count("endangered") > 0)?;
        let endangered = seen.count("endangered");
        name_files(&cluster)?;
        wait_until(&cluster, "re-replication", Chunks::is_at_goal)?;
        println!(
            "heal: {server} lost its disk; {endangered} of {chunks} chunks had one copy left and have two again after {:.1} s",
            started.elapsed().as_secs_f64()
        );
        cluster.restart(&server)?;
    }
    let healed = wait_until(&cluster, "repair to finish", Chunks::is_healed)?;
    ensure!(healed.total() == chunks, "{} chunks of {chunks} are left", healed.total());
    cluster.remount()?;
    tree::expect_equal("files whose copies were all lost once", &written, &tree::digest(&files)?)?;

    // A server declared lost returns with all its data.
    let server = fullest_server(&cluster)?;
    cluster.kill(&server)?;
    wait_until(&cluster, "the loss to be detected", |now| now.count("endangered") > 0)?;
    wait_until(&cluster, "re-replication", Chunks::is_at_goal)?;
    cluster.restart(&server)?;
    wait_until(&cluster, "surplus copies to be quarantined", |now| {
        now.is_healed() && quarantined(&cluster) > 0
    })?;
    println!("heal: {server} came back; {} files of surplus copies are in quarantine", quarantined(&cluster));
    let hot = cluster.mount_point().join("restless");
    give_second_disk(&mut cluster)?;
    let content = while_written(&hot, || drain_both(&cluster))?;
    remove_server(&mut cluster)?;
    let healthy = shell::finish(&mut cluster.mooseng(&["health"]), QUERY_LIMIT)?;
    if !healthy.status.success() {
        bail!("`mooseng health` reports problems: {}", healthy.stdout);
    }
    cluster.remount()?;
    let (file, hot_file) = (first_file(&files)?, hot.join("0"));
    let paths = [file.display().to_string(), hot_file.display().to_string()];
    let checked = shell::stdout(&mut cluster.mooseng(&["file", "check", &paths[0], &paths[1]]))?;
    ensure!(checked.matches(", healthy").count() == 2, "not all files are healthy: {checked}");
    tree::expect_equal("files after all repairs", &written, &tree::digest(&files)?)?;
    for (number, content) in content.iter().enumerate() {
        let found = fs::read(hot.join(number.to_string()))?;
        ensure!(found == *content, "file {number} has wrong content after continuous writes");
    }
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    Ok(Outcome::Passed)
}

/// Names the server with the most copies. Repair places small chunks in batches, so a given server may have none.
fn fullest_server(cluster: &Cluster) -> Result<String> {
    let listed = shell::stdout(&mut cluster.mooseng(&["cluster", "status", "--json"]))?;
    let status: serde_json::Value = serde_json::from_str(&listed)?;
    let fullest = status["servers"].as_array().into_iter().flatten().max_by_key(|it| it["chunks"].as_u64());
    Ok(fullest.and_then(|it| it["name"].as_str()).context("the status lists no server")?.to_owned())
}

fn disk(cluster: &Cluster, server: &str) -> PathBuf {
    cluster.data().join(server).join("disk")
}

/// Runs `act` while files are continuously written and synced. Returns their final content.
fn while_written(dir: &Path, act: impl FnOnce() -> Result<()>) -> Result<Vec<Vec<u8>>> {
    let over = AtomicBool::new(false);
    let (started, has_begun) = mpsc::sync_channel(1);
    let write = || -> Result<Vec<Vec<u8>>> {
        fs::create_dir(dir)?;
        let mut files = Vec::new();
        for number in 0..HOT_FILES {
            files.push((File::create(dir.join(number.to_string()))?, Vec::new()));
        }
        let mut random = Random::seeded(9);
        let (mut longest, mut writes) = (Duration::ZERO, 0);
        while !over.load(Ordering::Relaxed) && writes < HOT_WRITES_MAX {
            for (file, content) in &mut files {
                let started = Instant::now();
                let block = random.bytes(8192);
                file.write_all(&block)?;
                file.sync_data()?;
                content.extend_from_slice(&block);
                longest = longest.max(started.elapsed());
                writes += 1;
            }
            started.try_send(()).ok();
        }
        println!("heal: {writes} concurrent writes, the longest took {:.1} s", longest.as_secs_f64());
        Ok(files.into_iter().map(|(_, content)| content).collect())
    };
    thread::scope(|scope| {
        let writer = scope.spawn(write);
        let acted = has_begun.recv().context("the writer has ended").and_then(|()| act());
        over.store(true, Ordering::Relaxed);
        let content = writer.join().unwrap_or_else(|_| Err(anyhow!("the writer has panicked")));
        acted.and(content.context("write continuously"))
    })
}

/// A chunk in the output of `mooseng chunk list --json`.
#[derive(Debug, Deserialize)]
struct Listed {
    paths: Vec<PathBuf>,
}

/// Every chunk with one copy left is listed with its file. Some may have been copied since they were counted.
fn name_files(cluster: &Cluster) -> Result<()> {
    let listed = shell::stdout(&mut cluster.mooseng(&["chunk", "list", "--endangered", "--json"]))?;
    for line in listed.lines() {
        let chunk: Listed = serde_json::from_str(line).with_context(|| line.to_owned())?;
        let path = chunk.paths.first().with_context(|| format!("no file is named: {line}"))?;
        let mounted = cluster.mount_point().join(path.strip_prefix("/")?);
        ensure!(mounted.exists(), "{} is not there: {line}", mounted.display());
    }
    println!("heal: {} chunks with one copy left are listed with their files", listed.lines().count());
    Ok(())
}

/// Some regular file below a directory.
fn first_file(dir: &Path) -> Result<PathBuf> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (path, kind) = (entry.path(), entry.file_type()?);
        if kind.is_file() {
            return Ok(path);
        }
        if kind.is_dir()
            && let Ok(file) = first_file(&path)
        {
            return Ok(file);
        }
    }
    bail!("there is no file below {}", dir.display())
}

fn give_second_disk(cluster: &mut Cluster) -> Result<()> {
    let path = cluster.config(REPLACED);
    let second = disk(cluster, REPLACED).with_file_name("second");
    let config = fs::read_to_string(&path)?;
    let changed = config.replace("disks = [", &format!("disks = [\"{}\", ", second.display()));
    ensure!(config != changed, "{} names no disks", path.display());
    fs::write(&path, changed)?;
    cluster.replace(REPLACED, |_| Ok(()))?;
    wait_until(cluster, "the server with a second disk", Chunks::is_healed).map(drop)
}

/// Runs a disk command on the server that has two disks.
fn disk_command(cluster: &Cluster, verb: &str, more: &[&str]) -> Result<String> {
    let root = disk(cluster, REPLACED).display().to_string();
    let args = [&["disk", verb, REPLACED, &root], more].concat();
    shell::stdout_within(&mut cluster.mooseng(&args), HEAL_LIMIT)
}

/// Drains, removes and replaces a disk while a server is being drained, without any restart.
fn drain_both(cluster: &Cluster) -> Result<()> {
    let started = Instant::now();
    ensure!(disk_command(cluster, "remove", &[]).is_err(), "a disk that has copies was removed");
    disk_command(cluster, "drain", &[])?;
    drain(cluster)?;
    disk_command(cluster, "drain", &["--wait"])?;
    disk_command(cluster, "remove", &[])?;
    let directory = disk(cluster, REPLACED);
    fs::remove_dir_all(&directory)?;
    fs::create_dir(&directory)?;
    disk_command(cluster, "enable", &[])?;
    let listed = shell::stdout(&mut cluster.mooseng(&["disk", "list", REPLACED]))?;
    ensure!(listed.matches("read-write").count() == 2, "both disks are in use, but the list shows: {listed}");
    println!(
        "heal: a disk of {REPLACED} was drained and replaced after {:.1} s",
        started.elapsed().as_secs_f64()
    );
    Ok(())
}

/// Drains a server.
fn drain(cluster: &Cluster) -> Result<()> {
    let started = Instant::now();
    let command = |args: &[&str]| cluster.mooseng(args);
    shell::stdout_within(&mut command(&["server", "drain", DRAINED, "--wait"]), HEAL_LIMIT)?;
    let listed = shell::stdout(&mut command(&["server", "list"]))?;
    let line = listed.lines().find(|line| line.contains(DRAINED)).unwrap_or_default();
    ensure!(line.contains("safe to pull now"), "{DRAINED} is drained, but the list shows: {line}");
    println!("heal: {DRAINED} was drained after {:.1} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Stops the drained server and unregisters it.
fn remove_server(cluster: &mut Cluster) -> Result<()> {
    cluster.kill(DRAINED)?;
    fs::remove_dir_all(disk(cluster, DRAINED))?;
    // The server counts as up until it has been silent for a while.
    wait::until(QUERY_LIMIT, "the drained server to be removed", || {
        let done = shell::finish(&mut cluster.mooseng(&["server", "remove", DRAINED]), QUERY_LIMIT)?;
        Ok(done.status.success())
    })?;
    wait_until(cluster, "all chunks to be healthy", Chunks::is_healed)?;
    Ok(())
}

/// Files in quarantine, on all servers.
fn quarantined(cluster: &Cluster) -> usize {
    let of = |number: u32| fs::read_dir(disk(cluster, &format!("chunkserver-{number}")).join("quarantine"));
    (1..=SERVERS).map(|number| of(number).map_or(0, Iterator::count)).sum()
}

/// Polls until `done` holds and returns the last result.
fn wait_until(cluster: &Cluster, what: &str, done: impl Fn(&Chunks) -> bool) -> Result<Chunks> {
    let mut last = None;
    let waited = wait::until(HEAL_LIMIT, what, || {
        let now = Chunks::query(cluster)?;
        let done = done(&now);
        last = Some(now);
        Ok(done)
    });
    waited.with_context(|| format!("last status: {last:?}\n{}", cluster.log_tails()))?;
    last.context("no status was received")
}
