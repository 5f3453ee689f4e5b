//! Checks that reads return correct data despite bit rot in every replica, a change of the erasure code, a truncation
//! by another mount, an outage.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;
use serde::Deserialize;

use crate::cluster::{Cluster, Options};
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::suite::Context;
use crate::suite::erasure_coding::{ENCODE_DELAY, info, read_direct};
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(90);
const BLOCK: usize = 64 << 10;
const LENGTH: usize = (2 << 20) + 777;
/// Longer than the timeouts of a single request and of read-ahead.
const OUTAGE: Duration = Duration::from_secs(6);

/// The output of `mooseng file info --json`.
#[derive(Debug, Deserialize)]
struct Layout {
    #[serde(rename = "well")]
    healthy: bool,
    chunks: Vec<Chunk>,
}

#[derive(Debug, Deserialize)]
struct Chunk {
    chunk: u64,
    live: u32,
    wanted: u32,
    copies: Vec<Replica>,
}

#[derive(Debug, Deserialize)]
struct Replica {
    name: String,
    #[serde(rename = "part")]
    shard: u32,
}

/// Runs on a cluster of its own, and removes it.
pub(super) fn run(context: &Context, random: &mut Random) -> Result<()> {
    let content = random.bytes(LENGTH);
    let mut cluster = Cluster::start(&Options { chunkservers: 6, ..context.options() })?;
    for (name, goal) in [("one", "1"), ("two", "2"), ("e22", "@2+2"), ("e42", "@4+2")] {
        shell::stdout(&mut cluster.mooseng(&["class", "create", name, "--keep", goal]))?;
        let dir = cluster.mount_point().join(name);
        fs::create_dir(&dir)?;
        shell::stdout(cluster.mooseng(&["file", "class", "--set", name]).arg(&dir))?;
    }
    shell::stdout(&mut cluster.mooseng(&["config", "set", ENCODE_DELAY, "1s"]))?;
    let other = ExtraMount::start(&cluster, "mount-reader", "")?;
    truncated(&cluster, other.point(), &content).context("after a truncation")?;
    recoded(&cluster, other.point(), &content).context("after a change of the code")?;
    rotten(&cluster, other.point(), &content).context("with damaged blocks")?;
    outage(&mut cluster, other.point(), &content).context("in an outage")?;
    other.stop()?;
    println!(
        "bit_rot: reads were right after a truncation, a change of the code, damage in every replica and an outage"
    );
    cluster.kill_all();
    Ok(fs::remove_dir_all(cluster.data())?)
}

/// A reader that keeps the file open stops at the length that another mount has set.
fn truncated(cluster: &Cluster, other: &Path, content: &[u8]) -> Result<()> {
    let path = store(cluster, "two/truncated", b"")?;
    let reader = File::open(other.join("two/truncated"))?;
    for round in 0..24 {
        fs::write(&path, content)?;
        ensure!(read_cached(&reader, 4 << 20)? == content, "the long file differs");
        let length = [1, 2, 8, 12, 14, 0][round % 6] * BLOCK + round / 6 % 2 * 5;
        File::options().write(true).open(&path)?.set_len(length as u64)?;
        let found = read_cached(&reader, BLOCK)?;
        ensure!(found == content[..length], "read {} bytes of a file of {length}", found.len());
    }
    Ok(())
}

/// Readers that located their files as 4+2 read them after they have become 2+2.
fn recoded(cluster: &Cluster, other: &Path, content: &[u8]) -> Result<()> {
    let names: Vec<_> = (0..8).map(|number| format!("e42/recoded-{number}")).collect();
    let paths = names.iter().map(|name| store(cluster, name, content)).collect::<Result<Vec<_>>>()?;
    let await_code = |data| {
        let is_done = |path| Ok(info(cluster, path)?.is_coded(data, 2));
        paths.iter().try_for_each(|path| wait::until(LIMIT, &format!("the code {data}+2"), || is_done(path)))
    };
    await_code(4)?;
    let readers = names.iter().map(|name| open_direct(&other.join(name))).collect::<Result<Vec<_>>>()?;
    // Single blocks, backwards: no read-ahead, and no other server whose reply could trigger a new lookup.
    let check = || {
        for (reader, at) in readers.iter().flat_map(|reader| [7, 6, 5, 4].map(|at| (reader, at * BLOCK))) {
            let mut found = [0; 4096];
            reader.read_exact_at(&mut found, at as u64)?;
            ensure!(found == content[at..][..found.len()], "wrong bytes at {at}");
        }
        Ok(())
    };
    check()?;
    shell::stdout(cluster.mooseng(&["file", "class", "--set", "e22"]).args(&paths))?;
    await_code(2)?;
    check()
}

/// Damages more replicas than the class tolerates, each in a different block. A read must succeed and trigger a full
/// repair. If one block is bad everywhere, only that block is lost, and `file repair` reports it.
fn rotten(cluster: &Cluster, other: &Path, content: &[u8]) -> Result<()> {
    let cases: [(&str, &[usize]); 5] = [
        ("two/both", &[1, 2]),
        ("e42/three", &[1, 2, 6]),
        ("e42/all", &[0, 1, 2, 3, 4, 5]),
        ("two/lost", &[3, 3]),
        ("e42/lost", &[3, 3, 3]),
    ];
    let paths = cases.iter().map(|(name, _)| store(cluster, name, content)).collect::<Result<Vec<_>>>()?;
    for ((name, blocks), path) in cases.iter().zip(&paths) {
        let chunk = await_goal(cluster, path)?;
        ensure!(chunk.copies.len() >= blocks.len(), "{name} has too few replicas: {chunk:?}");
        for (replica, block) in chunk.copies.iter().zip(*blocks) {
            let file = File::options().read(true).write(true).open(data_file(cluster, &chunk, replica))?;
            let (mut byte, at) = ([0], (block * BLOCK + 99) as u64);
            file.read_exact_at(&mut byte, at)?;
            file.write_all_at(&[byte[0] ^ 1], at)?;
        }
        let read = read_direct(&other.join(name));
        ensure!(if name.ends_with("lost") { read.is_err() } else { read? == content }, "{name} differs");
    }
    for (path, (verdict, lost)) in paths[3..].iter().zip([("block 3", 3..4), ("row 3", 12..15)]) {
        wait::until(LIMIT, &format!("`file repair` to name {verdict}"), || {
            let output = cluster.mooseng(&["file", "repair"]).arg(path).output()?;
            Ok(!output.status.success() && String::from_utf8_lossy(&output.stdout).contains(verdict))
        })?;
        let reader = open_direct(path)?;
        for (block, expected) in content.chunks(BLOCK).enumerate() {
            let mut found = vec![0; expected.len()];
            let read = reader.read_exact_at(&mut found, (block * BLOCK) as u64);
            let is_right = match read {
                Ok(()) => found == expected,
                Err(error) => lost.contains(&block) && error.raw_os_error() == Some(libc::EIO),
            };
            ensure!(is_right, "block {block} of {}", path.display());
        }
    }
    for ((name, _), path) in cases.iter().zip(&paths).take(3) {
        wait::until(LIMIT, &format!("the repair of {name}"), || is_repaired(cluster, path))?;
        await_goal(cluster, path)?;
        ensure!(read_direct(&other.join(name))? == content, "{name} differs after its repair");
    }
    Ok(())
}

/// Reads wait for a server that is frozen, then dead, then restarting. Their read-ahead does not hold up a file on another server.
fn outage(cluster: &mut Cluster, other: &Path, content: &[u8]) -> Result<()> {
    let mut files = Vec::new();
    while files.len() < 2 {
        let name = format!("one/outage-{}", files.len());
        let path = store(cluster, &name, content)?;
        let server = await_goal(cluster, &path)?.copies.swap_remove(0).name;
        if files.iter().any(|(_, other)| *other == server) {
            fs::remove_file(path)?;
        } else {
            files.push((other.join(name), server));
        }
    }
    let [(stalled, server), (healthy, _)] = &files[..] else { unreachable!("there are two files") };
    shell::signal(cluster.pid(server)?, Signal::STOP);
    std::thread::scope(|scope| {
        let readers: Vec<_> = (0..4).map(|_| scope.spawn(|| read_direct(stalled))).collect();
        let meanwhile = wait::sleep(OUTAGE).and_then(|()| read_direct(healthy));
        let is_waiting = readers.iter().all(|reader| !reader.is_finished());
        cluster.kill(server).and_then(|()| cluster.restart(server))?;
        ensure!(meanwhile? == content && is_waiting, "the readers did not wait, or the healthy file differs");
        readers.into_iter().try_for_each(|reader| {
            let found = reader.join().map_err(|_| anyhow!("a reader panicked"))??;
            ensure!(found == content, "the file differs after the outage");
            Ok(())
        })
    })
}

fn store(cluster: &Cluster, name: &str, content: &[u8]) -> Result<PathBuf> {
    let path = cluster.mount_point().join(name);
    let mut file = File::create(&path)?;
    file.write_all(content)?;
    file.sync_all()?;
    Ok(path)
}

fn open_direct(path: &Path) -> Result<File> {
    Ok(File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?)
}

/// Reads to the end through the page cache, `step` bytes at a time.
fn read_cached(file: &File, step: usize) -> Result<Vec<u8>> {
    let (mut all, mut piece) = (Vec::new(), vec![0; step]);
    loop {
        match file.read_at(&mut piece, all.len() as u64)? {
            0 => return Ok(all),
            count => all.extend_from_slice(&piece[..count]),
        }
    }
}

fn layout(cluster: &Cluster, path: &Path) -> Result<Layout> {
    let json = shell::stdout(cluster.mooseng(&["file", "info", "--json"]).arg(path))?;
    serde_json::from_str(&json).with_context(|| json.clone())
}

/// The only chunk of a file, once it has all its replicas in the layout of its class.
fn await_goal(cluster: &Cluster, path: &Path) -> Result<Chunk> {
    let is_coded = path.parent().is_some_and(|dir| dir.ends_with("e42"));
    let mut last = layout(cluster, path)?;
    let waited = wait::until(LIMIT, &format!("{} to meet its goal", path.display()), || {
        last = layout(cluster, path)?;
        let is_done = |chunk: &Chunk| chunk.live == chunk.wanted && (chunk.wanted == 6) == is_coded;
        Ok(last.healthy && last.chunks.first().is_some_and(is_done))
    });
    waited.with_context(|| format!("{last:?}"))?;
    let mut chunk = last.chunks.swap_remove(0);
    chunk.copies.retain(|replica| (replica.shard > 0) == is_coded);
    Ok(chunk)
}

fn data_file(cluster: &Cluster, chunk: &Chunk, replica: &Replica) -> PathBuf {
    let shard = if replica.shard == 0 { String::new() } else { format!(".p{:02}", replica.shard) };
    let name = format!("disk/{:02x}/{:016x}{shard}.data", chunk.chunk & 0xff, chunk.chunk);
    cluster.data().join(&replica.name).join(name)
}

/// Whether every replica that the masters list for the file is in place. They may not know of the damage yet.
fn is_repaired(cluster: &Cluster, path: &Path) -> Result<bool> {
    let chunk = await_goal(cluster, path)?;
    Ok(chunk.copies.iter().all(|replica| data_file(cluster, &chunk, replica).exists()))
}
