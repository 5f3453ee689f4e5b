//! Checks packed files with real processes: crashes, damage, changes, repair, encoding, draining, deletion and full
//! disks. A slow machine may write some files with write leases, so the steps choose files that they find packed.

mod files;
mod full;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use self::files::{Files, Record};
use super::erasure_coding::{ENCODE_DELAY, info, read_direct};
use super::testbed::{step, write_synced};
use super::{Context, Outcome};
use crate::chunks::Chunks;
use crate::cluster::{Cluster, Options};
use crate::metrics::{COMPACTED_BYTES, CONTAINER_BYTES, COPIES, PACKED_COPIES, UNPACKED_COPIES};
use crate::random::Random;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(120);
const FILES: usize = 120;
const FILE_BYTES: usize = 20 << 10;
/// Around the inline limit, a checksum block and the limit of packing.
const EDGES: [usize; 7] = [4096, 4097, 65_535, 65_536, 65_537, (1 << 20) - 1, 1 << 20];
/// Long enough for a short-circuit read, and for erasure coding.
const LONG_BYTES: usize = 600_000;
/// The files of a step that needs a few packed ones.
const CANDIDATES: usize = 4;

type Step = fn(&mut Cluster, &mut Files) -> Result<()>;
/// Changes a file and its expected content.
type Change = fn(&File, &mut Vec<u8>) -> std::io::Result<()>;

/// Each step uses the files of the earlier ones.
const STEPS: [(&str, Step); 8] = [
    ("a flipped byte", scrub),
    ("kill -9 of everything", crash),
    ("no container is lent", local_reads),
    ("overwrite, append and truncate", change),
    ("a lost chunkserver", lose_server),
    ("an erasure-coded class", encode),
    ("a drain", drain),
    ("space after deletion", delete),
];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("small_files: seed {seed}");
    let is_selected = context.step_filter(&["faults", "full"])?;
    if is_selected("faults") {
        faults(context, seed)?;
    }
    if is_selected("full") {
        let options = Options { masters: 1, chunkservers: 2, ..context.options_for(1) };
        step(&options, "small_files: full disks", || full::run(&options, Random::seeded(seed)))?;
    }
    Ok(Outcome::Passed)
}

fn faults(context: &Context, seed: u64) -> Result<()> {
    let options = Options { masters: 1, chunkservers: 4, ..context.options() };
    let mut cluster = Cluster::start(&options)?;
    let mut files = Files::new(cluster.mount_point(), Random::seeded(seed));
    cluster.set_mount_key("metrics_listen", &format!("{:?}", cluster.endpoint("mount")?))?;
    for (name, act) in STEPS {
        let done = step(&options, &format!("small_files: {name}"), || act(&mut cluster, &mut files));
        done.with_context(|| cluster.log_tails())?;
    }
    cluster.admin_eventually(&["fsck"])?;
    cluster.stop()
}

fn sum(cluster: &Cluster, metric: &str) -> Result<u64> {
    cluster.scrape_chunkservers()?.sum(metric)
}

fn await_healed(cluster: &Cluster) -> Result<()> {
    let mut last = None;
    let waited = wait::until(LIMIT, "all chunks to be healthy", || {
        Ok(last.insert(Chunks::query(cluster)?).is_healed())
    });
    waited.with_context(|| format!("last status: {last:?}"))
}

/// Synced files survive. Of the files that were only renamed into place, each is complete or missing.
fn crash(cluster: &mut Cluster, files: &mut Files) -> Result<()> {
    files.write(cluster, "plain", [FILE_BYTES; FILES].into_iter().chain(EDGES))?;
    let packed = sum(cluster, PACKED_COPIES)?;
    ensure!(packed >= FILES as u64, "{FILES} small files have only {packed} packed copies");
    let directory = cluster.mount_point().join("unsynced");
    fs::create_dir(&directory)?;
    File::open(cluster.mount_point())?.sync_all()?;
    let content = |number: usize| Random::seeded(number as u64).bytes(FILE_BYTES);
    for number in 0..FILES {
        let temporary = directory.join(format!("{number}.tmp"));
        fs::write(&temporary, content(number))?;
        fs::rename(&temporary, directory.join(number.to_string()))?;
    }
    cluster.kill_all();
    cluster.launch()?;
    files.check()?;
    let path = |number: usize| directory.join(number.to_string());
    let kept = (0..FILES).take_while(|number| path(*number).exists()).count();
    ensure!(
        !(kept..FILES).any(|number| path(number).exists()),
        "file {kept} is missing, but a later one exists"
    );
    for number in 0..kept {
        ensure!(fs::read(path(number))? == content(number), "file {number} was renamed without its content");
    }
    println!("small_files: {kept} of {FILES} unsynced files have survived");
    Ok(fs::remove_dir_all(&directory)?)
}

/// A mount on the servers' host reads a file of its own by short circuit, but never gets a container.
fn local_reads(cluster: &mut Cluster, files: &mut Files) -> Result<()> {
    let names = files.write_packed(cluster, "long", CANDIDATES, LONG_BYTES)?;
    let (ordinary, content) = (cluster.mount_point().join("ordinary"), vec![7; LONG_BYTES]);
    write_synced(&ordinary, &content)?;
    cluster.remount()?;
    let lent = || cluster.scrape("mount")?.sum("mooseng_mount_zero_copy_bytes_total");
    let read_ordinary = || {
        let before = lent()?;
        wait::until(LIMIT, "a short-circuit read", || {
            ensure!(read_direct(&ordinary)? == content, "the ordinary file differs");
            Ok(lent()? > before)
        })
    };
    let process = format!("/proc/{}", crate::shell::serving(cluster.pid("mount")?));
    read_ordinary()?;
    let before = lent()?;
    for name in &names {
        let _open = File::open(files.path(name))?;
        ensure!(read_direct(&files.path(name))? == files.content(name), "{name} differs");
        let descriptors = fs::read_dir(format!("{process}/fd"))?.flatten();
        let mut held = fs::read_to_string(format!("{process}/maps"))?;
        held.extend(
            descriptors.filter_map(|it| Some(format!("{}\n", fs::read_link(it.path()).ok()?.display()))),
        );
        let container = held.lines().find(|line| line.contains("/packs/"));
        ensure!(container.is_none(), "the mount holds a container: {container:?}");
    }
    ensure!(lent()? == before, "packed files were read by short circuit");
    read_ordinary().context("after packed files were declined")?;
    Ok(fs::remove_file(&ordinary)?)
}

/// Each kind of change unpacks the file's copies, and leaves its neighbours in the container alone.
fn change(cluster: &mut Cluster, files: &mut Files) -> Result<()> {
    let changes: [Change; 3] = [
        |file, content| {
            content[5000..5100].fill(1);
            file.write_all_at(&[1; 100], 5000)
        },
        |file, content| {
            content.extend([2; 70_000]);
            file.write_all_at(&[2; 70_000], FILE_BYTES as u64)
        },
        |file, content| {
            content[9000..].fill(0);
            file.set_len(9000).and_then(|()| file.set_len(FILE_BYTES as u64))
        },
    ];
    let names = files.write_packed(cluster, "changed", changes.len() + 1, FILE_BYTES)?;
    let before = sum(cluster, UNPACKED_COPIES)?;
    for (name, change) in names.iter().zip(changes) {
        let file = File::options().write(true).open(files.path(name))?;
        change(&file, files.content_mut(name))?;
        file.sync_data()?;
    }
    let unpacked = sum(cluster, UNPACKED_COPIES)? - before;
    ensure!(unpacked >= 4, "an overwrite and an append have unpacked only {unpacked} copies");
    // The old records must not win at the next start.
    cluster.kill_all();
    cluster.launch()?;
    files.check()
}

/// Scrubbing finds damage that no client reads, and the repair replaces the copy.
fn scrub(cluster: &mut Cluster, files: &mut Files) -> Result<()> {
    let name = files.write_packed(cluster, "rotten", 1, FILE_BYTES)?.swap_remove(0);
    files.write(cluster, "rotten", [FILE_BYTES; CANDIDATES])?;
    await_healed(cluster)?;
    let records = files.records(cluster, &name)?;
    let [damaged, intact] = &records[..] else { bail!("{name} has these records: {records:?}") };
    let Record { container, offset, server } = damaged;
    File::options().write(true).open(container)?.write_all_at(&[!files.content(&name)[999]], offset + 999)?;
    let found = || sum(cluster, "mooseng_disk_damaged_copies_total");
    cluster.admin(&["scrub", "start", server])?;
    wait::until(LIMIT, "the scrub to find the damage", || Ok(found().is_ok_and(|count| count > 0)))?;
    wait::until(LIMIT, "a new copy", || Ok(files.good_copies(cluster, &name)? >= 2))?;
    await_healed(cluster)?;
    ensure!(found()? == 1, "{} copies are damaged after one flipped byte", found()?);
    // Only the new copy can serve this read.
    cluster.kill(&intact.server)?;
    cluster.remount()?;
    files.check()?;
    cluster.restart_with_metrics(&intact.server)?;
    await_healed(cluster)
}

/// Returns the chunkserver with the most packed copies, and their number.
fn fullest(cluster: &Cluster) -> Result<(String, u64)> {
    let servers = (1..=cluster.chunkservers()).map(|number| format!("chunkserver-{number}"));
    let counts = servers.map(|name| Ok((cluster.scrape(&name)?.sum(PACKED_COPIES)?, name)));
    let (count, name) = counts.collect::<Result<Vec<_>>>()?.into_iter().max().context("no chunkserver")?;
    Ok((name, count))
}

/// The copies of a server that has lost its disk are made again, and are packed.
fn lose_server(cluster: &mut Cluster, files: &mut Files) -> Result<()> {
    let ((server, lost), before) = (fullest(cluster)?, sum(cluster, PACKED_COPIES)?);
    cluster.kill(&server)?;
    fs::remove_dir_all(cluster.data().join(&server).join("disk"))?;
    wait::until(LIMIT, "the loss to be detected", || Ok(Chunks::query(cluster)?.count("endangered") > 0))?;
    await_healed(cluster)?;
    let after = sum(cluster, PACKED_COPIES)?;
    ensure!(after + lost / 2 > before, "of {before} packed copies, {lost} were lost, and {after} exist now");
    cluster.restart_with_metrics(&server)?;
    cluster.remount()?;
    files.check()?;
    await_healed(cluster)
}

/// Files of an erasure-coded class begin as packed full copies, from which the servers encode the long ones.
fn encode(cluster: &mut Cluster, files: &mut Files) -> Result<()> {
    let directory = files.path("coded");
    fs::create_dir(&directory)?;
    cluster.admin(&["config", "set", ENCODE_DELAY, "1h"])?;
    cluster.admin(&["class", "create", "coded", "--keep", "@2+1"])?;
    cluster.admin(&["file", "class", "--set", "coded", &directory.to_string_lossy()])?;
    files.write_packed(cluster, "coded", CANDIDATES, FILE_BYTES)?;
    let long = files.write_packed(cluster, "coded", 2, LONG_BYTES)?;
    cluster.admin(&["config", "set", ENCODE_DELAY, "1s"])?;
    for name in &long {
        wait::until(LIMIT, &format!("{name} to be encoded"), || {
            Ok(info(cluster, &files.path(name))?.is_coded(2, 1))
        })?;
    }
    await_healed(cluster)?;
    cluster.remount()?;
    files.check()
}

fn drain(cluster: &mut Cluster, files: &mut Files) -> Result<()> {
    let (server, packed) = fullest(cluster)?;
    ensure!(packed >= FILES as u64 / 4, "{server} has only {packed} packed copies");
    // The mount holds a reservation, which may name the server.
    files.write(cluster, "draining", [FILE_BYTES; CANDIDATES])?;
    cluster.admin(&["server", "drain", &server])?;
    files.write(cluster, "draining", [FILE_BYTES; CANDIDATES])?;
    shell::stdout_within(&mut cluster.mooseng(&["server", "drain", &server, "--wait"]), LIMIT)?;
    cluster.kill(&server)?;
    cluster.remount()?;
    files.check()?;
    ensure!(Chunks::query(cluster)?.count("endangered") == 0, "a chunk needed the drained server");
    cluster.restart_with_metrics(&server)
}

/// Compaction returns the space of scattered deletions, and deleting the rest leaves no container.
fn delete(cluster: &mut Cluster, files: &mut Files) -> Result<()> {
    let old = files.names();
    let names = files.write(cluster, "deleted", [FILE_BYTES; 2 * FILES])?;
    old.iter().try_for_each(|name| files.remove(name))?;
    let mut deleted = names.iter().enumerate().filter(|(number, _)| number % 4 != 0);
    deleted.try_for_each(|(_, name)| files.remove(name))?;
    // Each server may keep 15 % or 64 KiB of waste, and has the heads of a few containers.
    let most = (2 * files.names().len() * FILE_BYTES * 5 / 4 + 4 * (96 << 10)) as u64;
    let mut used = 0;
    let waited = wait::until(LIMIT, "compaction", || {
        used = container_bytes(cluster);
        Ok(used <= most && sum(cluster, COMPACTED_BYTES)? > 0)
    });
    waited.with_context(|| format!("containers take {used} bytes, and may take {most}"))?;
    cluster.remount()?;
    files.check()?;
    files.names().iter().try_for_each(|name| files.remove(name))?;
    wait::until(LIMIT, "all copies and containers to be removed", || {
        Ok(sum(cluster, COPIES)? + sum(cluster, CONTAINER_BYTES)? + container_bytes(cluster) == 0)
    })
}

/// Returns the length of all containers, as the file system has it.
fn container_bytes(cluster: &Cluster) -> u64 {
    let servers = (1..=cluster.chunkservers()).map(|number| format!("chunkserver-{number}"));
    let containers = servers.flat_map(|server| files::containers(cluster, &server));
    containers.filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum()
}
