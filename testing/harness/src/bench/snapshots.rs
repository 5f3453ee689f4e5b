//! `bench --suite snapshots`: times snapshots and clones, and what they and quotas cost other calls.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use super::BenchArgs;
use crate::cluster::{Cluster, Options};
use crate::extra_mount::ExtraMount;
use crate::shell;

const RUNS: usize = 5;
const TREE_FILES: u64 = 5000;
/// Just too long to be stored inline.
const FILE_BYTES: usize = 5000;
const DIRECTORY_FILES: u64 = 500;

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let (binary, data, mount) = (args.binary(root)?, scratch.join("data"), scratch.join("mnt"));
    let cluster = Cluster::start(&Options {
        binary,
        data,
        mount,
        port_base: args.port_base,
        masters: 3,
        chunkservers: 3,
    })?;
    untar(&cluster, scratch)?;
    clones(&cluster)?;
    lookups(&cluster)?;
    reads(&cluster)?;
    [1000, args.files()].into_iter().try_for_each(|files| snapshots(&cluster, files))
}

fn milliseconds(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    work().map(|()| start.elapsed().as_secs_f64() * 1000.0)
}

/// Times a whole command.
fn mooseng(cluster: &Cluster, words: &str) -> Result<f64> {
    milliseconds(|| {
        let output =
            cluster.mooseng(&[]).args(words.split(' ')).current_dir(cluster.mount_point()).output()?;
        anyhow::ensure!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    })
}

fn report(what: &str, sample: impl FnMut(usize) -> Result<f64>) -> Result<()> {
    let mut samples = (0..RUNS).map(sample).collect::<Result<Vec<_>>>()?;
    samples.sort_by(f64::total_cmp);
    println!("{what}: {:.2} ({:.2} to {:.2})", samples[RUNS / 2], samples[0], samples[RUNS - 1]);
    Ok(())
}

fn fill(tree: &Path, files: u64, bytes: usize) -> Result<()> {
    (0..files).try_for_each(|number| {
        let directory = tree.join((number / DIRECTORY_FILES).to_string());
        if number.is_multiple_of(DIRECTORY_FILES) {
            fs::create_dir_all(&directory)?;
        }
        Ok(fs::write(directory.join(number.to_string()), vec![1; bytes])?)
    })
}

/// Runs `work` while a second mount overwrites and syncs a file, and prints its longest wait.
fn beside_writer(cluster: &Cluster, directory: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let (other, is_done) =
        (ExtraMount::start(cluster, &format!("writer-{directory}"), "")?, AtomicBool::new(false));
    let file = File::create(other.point().join(directory).join("written"))?;
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            (0..).take_while(|_| !is_done.load(Relaxed)).try_fold(0.0, |longest, step| {
                crate::wait::sleep(Duration::from_millis(10))?;
                let write =
                    || Ok(file.write_all_at(&[1; 8192], step % 999 * 8192).and_then(|()| file.sync_all())?);
                milliseconds(write).map(|time| time.max(longest))
            })
        });
        let result = work();
        is_done.store(true, Relaxed);
        println!(
            "  longest synced write, ms: {:.0}",
            writer.join().map_err(|_| anyhow!("the writer panicked"))??
        );
        result
    })
}

fn snapshots(cluster: &Cluster, files: u64) -> Result<()> {
    fill(&cluster.mount_point().join(files.to_string()), files, 0)?;
    let take = |name: &str| {
        report(&format!("snapshot of {files} files, {name}, ms"), |run| {
            crate::wait::sleep(Duration::from_secs(1))?;
            mooseng(cluster, &format!("snapshot create {files} {name}{run}"))
        })
    };
    take("idle")?;
    beside_writer(cluster, &files.to_string(), || take("written"))
}

fn clones(cluster: &Cluster) -> Result<()> {
    fs::create_dir(cluster.mount_point().join("large"))?;
    // Only the number of chunks matters, so each has one block.
    let file = File::create(cluster.mount_point().join("large/file"))?;
    (1..=160).try_for_each(|chunk| file.write_all_at(&[1], (chunk << 26) - 1))?;
    file.sync_all()?;
    report("clone of 10 GiB, ms", |run| mooseng(cluster, &format!("clone large/file large/{run}")))?;
    fill(&cluster.mount_point().join("tree"), TREE_FILES, FILE_BYTES)?;
    let rate = |line: String| Ok(TREE_FILES as f64 * 1000.0 / mooseng(cluster, &line)?);
    beside_writer(cluster, "large", || {
        report("clone of a tree, files a second", |run| rate(format!("clone tree tree{run}")))
    })?;
    report("removal of a tree, files a second", |run| rate(format!("remove tree{run} --yes")))?;
    mooseng(cluster, "snapshot create tree whole")?;
    report("restore of a tree, files a second", |_| {
        for directory in 0..TREE_FILES.div_ceil(DIRECTORY_FILES) {
            mooseng(cluster, &format!("remove tree/{directory} --yes"))?;
        }
        rate("snapshot restore tree whole --yes".into())
    })
}

/// One file of two gets 4 KiB after each snapshot. Each is then read by a new mount.
fn reads(cluster: &Cluster) -> Result<()> {
    const BYTES: usize = 64 << 20;
    fs::create_dir(cluster.mount_point().join("read"))?;
    let [plain, changed] = ["plain", "changed"].map(|name| cluster.mount_point().join("read").join(name));
    [&plain, &changed].into_iter().try_for_each(|path| fs::write(path, vec![1; BYTES]))?;
    let file = File::options().write(true).open(changed)?;
    for number in 0..1000 {
        mooseng(cluster, &format!("snapshot create read {number}"))?;
        file.write_all_at(&[2; 4096], number * 6007 * 4096 % BYTES as u64).and_then(|()| file.sync_all())?;
    }
    report("read of a file that has changed under 1,000 snapshots, relative speed", |run| {
        let mount = ExtraMount::start(cluster, &format!("file-reader{run}"), "")?;
        let time =
            |name: &str| milliseconds(|| Ok(fs::read(mount.point().join("read").join(name)).map(drop)?));
        Ok(time("plain")? / time("changed")?)
    })
}

/// Each name is looked up once, by a new mount.
fn lookups(cluster: &Cluster) -> Result<()> {
    for (tree, snapshots) in [("one", 1), ("many", 1000)] {
        fill(&cluster.mount_point().join(tree), DIRECTORY_FILES, 0)?;
        for number in 0..snapshots {
            mooseng(cluster, &format!("snapshot create {tree} {number}"))?;
            fs::write(cluster.mount_point().join(format!("{tree}/0/{}", number % DIRECTORY_FILES)), "new")?;
        }
    }
    report("lookups in the oldest of 1,000 snapshots, time relative to a single one", |run| {
        let mount = ExtraMount::start(cluster, &format!("reader{run}"), "")?;
        let time = |tree: &str| {
            milliseconds(|| {
                Ok((0..DIRECTORY_FILES).try_for_each(|name| {
                    mount.point().join(format!("{tree}/.snapshots/0/0/{name}")).metadata().map(drop)
                })?)
            })
        };
        Ok(time("many")? / time("one")?)
    })
}

fn untar(cluster: &Cluster, scratch: &Path) -> Result<()> {
    fill(&scratch.join("tree"), TREE_FILES, FILE_BYTES)?;
    shell::stdout(Command::new("tar").args(["cf", "tree.tar", "tree"]).current_dir(scratch))?;
    let unpack = |directory: &str| {
        milliseconds(|| {
            let path = cluster.mount_point().join(directory);
            shell::stdout(Command::new("tar").arg("xf").arg(scratch.join("tree.tar")).current_dir(path))?;
            mooseng(cluster, "sync .").map(drop)
        })
    };
    for (kind, on, off) in [
        ("quota", "set D --bytes 1TiB --inodes 9999999", "remove D"),
        ("snapshot", "create D s", "remove D s"),
    ] {
        report(&format!("untar with a {kind}, relative time"), |run| {
            let [with, without] = ["with", "without"].map(|name| format!("{name}-{kind}{run}"));
            [&with, &without]
                .into_iter()
                .try_for_each(|it| fs::create_dir(cluster.mount_point().join(it)))?;
            let plain = unpack(&without)?;
            mooseng(cluster, &format!("{kind} {}", on.replace('D', &with)))?;
            let ratio = unpack(&with)? / plain;
            mooseng(cluster, &format!("{kind} {}", off.replace('D', &with)))?;
            // The removed snapshot is swept meanwhile.
            crate::wait::sleep(Duration::from_secs(6)).map(|()| ratio)
        })?;
    }
    Ok(())
}
