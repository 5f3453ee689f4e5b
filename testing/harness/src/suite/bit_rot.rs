//! Flips a bit in every kind of chunkserver file, and kills two of six servers at a time under load with three copies.
//! Every acknowledged byte must survive, and every chunk must return to its goal.

mod reads;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::load::Load;
use super::{Context, Outcome};
use crate::chunks::Chunks;
use crate::cluster::Cluster;
use crate::random::Random;
use crate::stall::Timeout;
use crate::tree;
use crate::{shell, wait};

const SERVERS: u32 = 6;
const THREADS: usize = 3;
const LIMIT: Duration = Duration::from_secs(120);
/// The limit for one operation in a timed run. It usually takes half a second, but the machine may be busy.
const STALL_MAX: Duration = Duration::from_secs(5);
/// Acknowledged operations of the load while two servers are dead.
const OPERATIONS: u64 = 60;
/// Files that the server did not write, or that are empty.
const IGNORED_FILES: [&str; 2] = ["config.toml", "lock"];
/// The kinds of files that hold copies. Only some servers may have containers.
const COPY_FILES: [&str; 3] = ["disk/data", "disk/meta", "disk/packs/pack"];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("bit_rot: seed {seed}");
    let mut random = Random::seeded(seed);
    reads::run(context, &mut random)?;
    let mut options = context.options();
    options.chunkservers = SERVERS;
    let mut cluster = Cluster::start(&options)?;
    let dir = cluster.mount_point().join("three");
    fs::create_dir(&dir)?;
    shell::stdout(&mut cluster.mooseng(&["config", "set", "repair_delay", "5s"]))?;
    shell::stdout(&mut cluster.mooseng(&["class", "create", "three", "--keep", "3"]))?;
    shell::stdout(&mut cluster.mooseng(&["file", "class", "--set", "three", &dir.display().to_string()]))?;

    kill_pairs(context, &mut cluster, &dir, &mut random)?;

    let files = dir.join("files");
    fs::create_dir(&files)?;
    tree::generate(&files, 150, seed)?;
    tree::add_unpacked(&files, 75, seed)?;
    shell::stdout(Command::new("sync").arg("-f").arg(&files))?;
    let written = tree::digest(&files)?;
    flip_all(&mut cluster, &mut random, &files, &written)?;
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    Ok(Outcome::Passed)
}

/// Kills two servers, the next two, and so on, while files are written, appended to, changed and renamed.
fn kill_pairs(context: &Context, cluster: &mut Cluster, dir: &Path, random: &mut Random) -> Result<()> {
    let directories = (0..THREADS).map(|thread| dir.join(format!("load-{thread}"))).collect();
    let mut load = Load::start(context, directories, random)?;
    let pairs = context.scale(1, SERVERS / 2);
    for pair in 0..pairs {
        let dead = [1, 2].map(|next| format!("chunkserver-{}", 2 * pair + next));
        for server in &dead {
            cluster.kill(server)?;
            let so_far = load.acknowledged();
            wait::until(LIMIT, &format!("the load to make progress without {server}"), || {
                load.check()?;
                Ok(load.acknowledged() >= so_far + OPERATIONS)
            })
            .with_context(|| cluster.log_tails())?;
        }
        dead.iter().try_for_each(|server| cluster.restart(server))?;
        wait_at_goal(cluster, &dead.join(" and "), true)?;
    }
    let stall = load.stall();
    println!(
        "bit_rot: {pairs} pairs of servers were killed; the longest operation took {} ms",
        stall.as_millis()
    );
    Timeout::Request.expect_none(cluster.data())?;
    ensure!(stall < crate::stall::limit(STALL_MAX), "an operation took {stall:?}");
    load.finish().map(drop)
}

/// Flips a bit in a file of every kind that a chunkserver has, one after the other. `files` must stay as they were `written`.
fn flip_all(cluster: &mut Cluster, random: &mut Random, files: &Path, written: &tree::Digest) -> Result<()> {
    let mut done: Vec<String> = Vec::new();
    let has_all_copies = |done: &[String]| COPY_FILES.iter().all(|kind| done.iter().any(|it| it == kind));
    let mut skipped = 0;
    for round in 0.. {
        let server = format!("chunkserver-{}", round % SERVERS + 1);
        cluster.stop_one(&server)?;
        let top = cluster.data().join(&server);
        let mut kinds = BTreeMap::new();
        list(&top, &top, &mut kinds)?;
        kinds.retain(|kind, _| !done.contains(kind));
        let Some((kind, paths)) = kinds.pop_first() else {
            cluster.restart(&server)?;
            skipped += 1;
            if has_all_copies(&done) || skipped == SERVERS {
                break;
            }
            continue;
        };
        let path = &paths[random.index(paths.len())];
        let before = fs::read(path)?;
        let (at, bit) = (random.index(before.len()), random.index(8));
        let file = File::options().write(true).open(path)?;
        file.write_all_at(&[before[at] ^ 1 << bit], at as u64)?;
        cluster.restart(&server)?;
        println!("bit_rot: bit {bit} of byte {at} of {} in {kind}", before.len());
        cluster.remount()?;
        tree::expect_equal(&format!("files after a flip in {kind}"), written, &tree::digest(files)?)?;
        if cluster.pid(&server).is_err() {
            println!("bit_rot: {server} did not start: {}", cluster.last_line(&server));
            fs::write(path, &before)?;
            cluster.restart(&server)?;
        }
        wait_at_goal(cluster, &kind, false)?;
        done.push(kind);
        skipped = 0;
    }
    ensure!(done.len() > 9 && has_all_copies(&done), "only these kinds of files were found: {done:?}");
    Ok(())
}

/// Collects the server's non-empty files by kind.
fn list(top: &Path, dir: &Path, kinds: &mut BTreeMap<String, Vec<PathBuf>>) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            list(top, &path, kinds)?;
        } else if !IGNORED_FILES.iter().any(|other| path.ends_with(other)) && path.metadata()?.len() > 0 {
            kinds.entry(kind_of(path.strip_prefix(top)?)).or_default().push(path);
        }
    }
    Ok(())
}

/// Returns the path with a copy's name reduced to its extension and its directory's name removed.
fn kind_of(path: &Path) -> String {
    let word = |part: &OsStr| match part.to_string_lossy() {
        part if part.starts_with("0000") => part.rsplit_once('.').map(|(_, extension)| extension.to_owned()),
        part => Some(part.into_owned()).filter(|part| part.len() > 2),
    };
    path.iter().filter_map(word).collect::<Vec<_>>().join("/")
}

/// Waits until all chunks meet their goal. Chunks being written always await server reports.
fn wait_at_goal(cluster: &Cluster, after: &str, is_in_use: bool) -> Result<()> {
    let mut last = None;
    let waited = wait::until(LIMIT, &format!("all chunks to meet their goal after {after}"), || {
        let now = Chunks::query(cluster)?;
        let done = if is_in_use { now.undergoal() == Some(0) } else { now.is_at_goal() };
        last = Some(now);
        Ok(done)
    });
    waited.with_context(|| format!("last status: {last:?}\n{}", cluster.log_tails()))
}
