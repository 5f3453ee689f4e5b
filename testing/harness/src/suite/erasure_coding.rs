//! Erasure-coded files: every byte must be readable with any two of six chunkservers killed. Reads wait for a third
//! missing server, and writes to such a file must persist.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::OFlags;
use serde::Deserialize;

use super::{Context, Outcome};
use crate::chunks::Chunks;
use crate::cluster::Cluster;
use crate::random::Random;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(60);
const SERVERS: u32 = 6;
/// The setting that delays the encoding of idle files.
pub(super) const ENCODE_DELAY: &str = "encode_delay";
const DIRTY_EXPIRE: &str = "dirty_expire_ms";
const CHUNK: usize = 64 << 20;
/// The most bytes that a mount sends at once.
const IN_FLIGHT_MAX: usize = 8 << 20;
/// Each is longer than one row of four blocks and ends mid-row.
const LENGTHS: [usize; 3] = [300_000, 1_234_567, 5_000_001];
/// Files being encoded when the cluster crashes.
const FILES_PER_CRASH: u32 = 12;
/// Pairs of servers that the default run kills; `--full` kills every pair.
const PAIRS: usize = 2;

/// The output of `mooseng file info --json`.
#[derive(Debug, Deserialize)]
pub(super) struct Info {
    #[serde(rename = "well")]
    healthy: bool,
    chunks: Vec<Chunk>,
}

impl Info {
    /// Whether the whole file is encoded as 4+2, with no shard missing.
    pub(super) fn is_encoded(&self) -> bool {
        self.is_coded(4, 2)
    }

    /// Whether the whole file is encoded with these shard counts, with no shard missing.
    pub(super) fn is_coded(&self, data: u32, parity: u32) -> bool {
        let is_encoded = |chunk: &Chunk| chunk.data_shards == data && chunk.live == data + parity;
        self.healthy && !self.chunks.is_empty() && self.chunks.iter().all(is_encoded)
    }
}

#[derive(Debug, Deserialize)]
struct Chunk {
    live: u32,
    #[serde(rename = "data_parts")]
    data_shards: u32,
}

/// A file and its expected content.
struct TrackedFile {
    path: PathBuf,
    content: Vec<u8>,
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("erasure_coding: seed {seed}");
    let mut random = Random::seeded(seed);
    let mut options = context.options();
    options.chunkservers = SERVERS;
    let mut cluster = Cluster::start(&options)?;
    let dir = cluster.mount_point().join("coded");
    fs::create_dir(&dir)?;
    enable_erasure_coding(&cluster, &dir)?;
    let mut files = encode_directly(&mut cluster, &dir, &mut random)?;
    for length in LENGTHS {
        let content: Vec<u8> =
            std::iter::repeat_with(|| random.next().to_le_bytes()).flatten().take(length).collect();
        let path = dir.join(length.to_string());
        fs::write(&path, &content)?;
        files.push(TrackedFile { path, content });
    }
    wait_for_all(&cluster, &files)?;

    let mut pairs: Vec<(u32, u32)> =
        (1..=SERVERS).flat_map(|one| (one + 1..=SERVERS).map(move |other| (one, other))).collect();
    if !context.full {
        let first = usize::try_from(random.below(pairs.len() as u64))?;
        pairs.rotate_left(first);
        pairs.truncate(PAIRS);
    }
    for (one, other) in &pairs {
        let dead = [one, other].map(|number| format!("chunkserver-{number}"));
        dead.iter().try_for_each(|server| cluster.kill(server))?;
        expect_all(&files).with_context(|| format!("without {}", dead.join(" and ")))?;
        dead.iter().try_for_each(|server| cluster.restart(server))?;
        wait_for_all(&cluster, &files)?;
    }
    println!(
        "erasure_coding: every byte was read without any two of six chunkservers, {} pairs",
        pairs.len()
    );

    (1..=3).try_for_each(|number| cluster.kill(&format!("chunkserver-{number}")))?;
    wait::until(LIMIT, "the chunks to be reported missing", || {
        Ok(Chunks::query(&cluster)?.count("missing") >= files.len() as u64)
    })?;
    let reads = std::thread::scope(|scope| {
        let reads = scope.spawn(|| expect_all(&files));
        let back = cluster.restart("chunkserver-2");
        back.and(reads.join().map_err(|_| anyhow::anyhow!("a reader panicked"))?)
    });
    reads.context("after one of three servers returned")?;
    [1, 3].into_iter().try_for_each(|number| cluster.restart(&format!("chunkserver-{number}")))?;
    println!("erasure_coding: with three missing, readers waited until one was back");

    // A writer need not wait for a server that may never return.
    cluster.kill("chunkserver-4")?;
    for known in &mut files {
        let at = known.content.len() / 2;
        let file = OpenOptions::new().write(true).open(&known.path)?;
        file.write_all_at(b"written into the midst", at as u64)?;
        file.sync_all()?;
        known.content[at..at + 22].copy_from_slice(b"written into the midst");
    }
    expect_all(&files).context("after something was written")?;
    cluster.restart("chunkserver-4")?;
    merge_patches(&cluster, &mut files, &mut random)?;
    let known = &mut files[4];
    let (all, cut) = (known.content.len(), known.content.len() / 3);
    known.content[cut..].fill(0);
    let file = OpenOptions::new().write(true).open(&known.path)?;
    [cut, all].into_iter().try_for_each(|length| file.set_len(length as u64))?;
    expect_all(&files).context("re-encoded, with one file truncated and extended")?;
    crash_while_encoding(&mut cluster, &dir, &mut files, &mut random, context.scale(1, 2))?;
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    Ok(Outcome::Passed)
}

/// Checks that a small patch stays, and then enlarges the patch in the middle of each file until it is merged.
fn merge_patches(cluster: &Cluster, files: &mut [TrackedFile], random: &mut Random) -> Result<()> {
    wait::until(LIMIT, "a patched file to be healthy", || Ok(info(cluster, &files[0].path)?.healthy))?;
    let is_merged = || info(cluster, &files[0].path).is_ok_and(|it| it.is_encoded());
    ensure!(!wait::quietly(Duration::from_secs(3), is_merged), "a chunk was rewritten for a few bytes");
    for TrackedFile { path, content } in &mut *files {
        let (at, new) = (content.len() / 2, random.bytes(content.len().min(CHUNK) / 3));
        let file = OpenOptions::new().write(true).open(&path)?;
        file.write_all_at(&new, at as u64)?;
        file.sync_all()?;
        content[at..at + new.len()].copy_from_slice(&new);
    }
    wait_for_all(cluster, files)
}

/// Checks that sequential writes are erasure-coded directly, even if a server dies meanwhile, and that a sync covers
/// them all.
fn encode_directly(cluster: &mut Cluster, dir: &Path, random: &mut Random) -> Result<Vec<TrackedFile>> {
    encode_only_directly(cluster)?;
    let known = |name: &str, content| TrackedFile { path: dir.join(name), content };
    let files = vec![
        known("three chunks", random.bytes(2 * CHUNK + 12_345_678)),
        known("one of six dies", random.bytes(CHUNK - 5)),
    ];
    fs::write(&files[0].path, &files[0].content)?;
    wait_until_encoded(cluster, &files[0].path)?;

    let victim = cluster.data().join("chunkserver-5/disk");
    let mut file = File::create(&files[1].path)?;
    let (first, second) = files[1].content.split_at(CHUNK / 2);
    begin_shards(&mut file, first, &victim, 4)?;
    cluster.kill("chunkserver-5")?;
    file.write_all(second)?;
    file.sync_all()?;
    cluster.kill_all();
    drop(file);
    cluster.set_mount_key(DIRTY_EXPIRE, "5000")?;
    cluster.launch()?;
    expect_all(&files).context("encoded directly, with all daemons killed after the sync")?;
    wait_for_all(cluster, &files)?;
    shell::stdout(&mut cluster.mooseng(&["config", "set", ENCODE_DELAY, "1s"]))?;
    println!("erasure_coding: files were encoded directly, one while a chunkserver was down");
    Ok(files)
}

/// Leaves all encoding to the writer, however slow it is. Once its dirty data expired, it would continue in full copies.
pub(super) fn encode_only_directly(cluster: &mut Cluster) -> Result<()> {
    shell::stdout(&mut cluster.mooseng(&["config", "set", ENCODE_DELAY, "1h"]))?;
    cluster.remount_with(DIRTY_EXPIRE, "3600000")
}

/// Writes the start of a file, and waits until `disk` has its share. The mount has then had an acknowledgement, before
/// which a server's death would make it start again with full copies.
pub(super) fn begin_shards(file: &mut File, start: &[u8], disk: &Path, data_shards: u32) -> Result<()> {
    ensure!(start.len() > IN_FLIGHT_MAX, "all of {} bytes could be unacknowledged", start.len());
    let (before, share) = (data_files(disk)?, start.len() as u64 / u64::from(data_shards));
    file.write_all(start)?;
    wait::until(LIMIT, "the start of a shard to be written", || {
        Ok(data_files(disk)?.difference(&before).any(|new| new.metadata().is_ok_and(|it| it.len() >= share)))
    })
}

pub(super) fn data_files(disk: &Path) -> Result<BTreeSet<PathBuf>> {
    let mut files = BTreeSet::new();
    for directory in fs::read_dir(disk)? {
        let directory = directory?;
        if directory.file_type()?.is_dir() {
            for file in fs::read_dir(directory.path())? {
                files.insert(file?.path());
            }
        }
    }
    files.retain(|path| path.extension().is_some_and(|it| it == "data"));
    Ok(files)
}

/// Kills all processes when the first of some new files is encoded and others are still being encoded.
fn crash_while_encoding(
    cluster: &mut Cluster,
    dir: &Path,
    files: &mut Vec<TrackedFile>,
    random: &mut Random,
    crashes: u32,
) -> Result<()> {
    for crash in 0..crashes {
        let known = files.len();
        for number in 0..FILES_PER_CRASH {
            let path = dir.join(format!("crash-{crash}-{number}"));
            let length = 1_000_000 + random.index(4_000_000);
            let content = random.bytes(length);
            fs::write(&path, &content)?;
            File::open(&path)?.sync_all()?;
            files.push(TrackedFile { path, content });
        }
        wait::until(LIMIT, "the first file to be encoded", || {
            for TrackedFile { path, .. } in &files[known..] {
                if info(cluster, path)?.is_encoded() {
                    return Ok(true);
                }
            }
            Ok(false)
        })?;
        cluster.kill_all();
        cluster.launch()?;
        expect_all(files).with_context(|| format!("after crash {crash}"))?;
        wait_for_all(cluster, files)?;
        expect_all(files).with_context(|| format!("all encoded after crash {crash}"))?;
    }
    println!("erasure_coding: {crashes} crashes of all daemons during encoding lost no data");
    Ok(())
}

/// Makes the directory's files encode as 4+2 after one second without changes.
pub(super) fn enable_erasure_coding(cluster: &Cluster, dir: &Path) -> Result<()> {
    shell::stdout(&mut cluster.mooseng(&["config", "set", ENCODE_DELAY, "1s"]))?;
    let dir = dir.display().to_string();
    shell::stdout(&mut cluster.mooseng(&["file", "class", "--set", "EC4+2", &dir])).map(drop)
}

fn wait_for_all(cluster: &Cluster, files: &[TrackedFile]) -> Result<()> {
    files.iter().try_for_each(|TrackedFile { path, .. }| wait_until_encoded(cluster, path))
}

/// Waits until all chunks of a file are erasure-coded, with no shard missing.
fn wait_until_encoded(cluster: &Cluster, path: &Path) -> Result<()> {
    let waited = wait::until(LIMIT, "a file to be encoded", || Ok(info(cluster, path)?.is_encoded()));
    waited.with_context(|| format!("{}: {:?}", path.display(), info(cluster, path)))
}

/// Returns a file's layout and health.
pub(super) fn info(cluster: &Cluster, path: &Path) -> Result<Info> {
    let output =
        shell::stdout(&mut cluster.mooseng(&["file", "info", "--json", &path.display().to_string()]))?;
    serde_json::from_str(&output).with_context(|| output.clone())
}

fn expect_all(files: &[TrackedFile]) -> Result<()> {
    files.iter().try_for_each(|TrackedFile { path, content }| {
        let found = read_direct(path).with_context(|| format!("read {}", path.display()))?;
        ensure!(found == *content, "{} has wrong content", path.display());
        Ok(())
    })
}

/// Reads a file from the chunkservers, bypassing the kernel's cache.
pub(super) fn read_direct(path: &Path) -> Result<Vec<u8>> {
    let flags = i32::try_from(OFlags::DIRECT.bits())?;
    let mut file: File = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    let (mut content, mut piece) = (Vec::new(), vec![0; 1 << 20]);
    loop {
        match file.read(&mut piece)? {
            0 => return Ok(content),
            count => content.extend_from_slice(&piece[..count]),
        }
    }
}
