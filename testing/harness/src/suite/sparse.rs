//! Sparse files with real tools, two mounts and the chunkservers' disks: holes must be seen and kept, a punch must free
//! space, and neither repair nor encoding may fill a hole again.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;
use rustix::process::Signal;

use super::erasure_coding::{ENCODE_DELAY, info};
use super::{Context, Outcome, testbed};
use crate::cluster::{Cluster, Options};
use crate::extra_mount::{EXCLUSIVE, ExtraMount};
use crate::random::Random;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(120);
const BLOCK: u64 = 64 << 10;
const MIB: u64 = 1 << 20;
const SERVERS: u32 = 4;
const PUNCH: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let seed = context.seed();
    println!("sparse: seed {seed}");
    let data = Random::seeded(seed).bytes(8 * MIB as usize);
    let mut cluster = Cluster::start(&Options { masters: 1, chunkservers: SERVERS, ..context.options() })?;
    let second = ExtraMount::start(&cluster, "second", "")?;
    image(cluster.mount_point(), second.point(), &context.scratch, &data).context("the image")?;
    mapped_page(cluster.mount_point()).context("a mapped page")?;
    no_space(cluster.mount_point())?;
    let exclusive = ExtraMount::start(&cluster, "exclusive", EXCLUSIVE)?;
    dirty_data(&exclusive.point().join("cached"), &data).context("an exclusive mount")?;
    hole_before_dirty_pages(exclusive.point()).context("an append-only file")?;
    // The session of a killed mount could keep the file open, and so its chunks on the disks.
    exclusive.stop()?;
    dirty_data(&cluster.mount_point().join("dirty"), &data)?;
    listed_while_dirty(&cluster.mount_point().join("listed"), &data).context("a listing")?;
    for is_coded in [false, true] {
        punch(&mut cluster, second.point(), &data, is_coded).with_context(|| format!("coded: {is_coded}"))?;
    }
    dead_writer(&cluster, &data).context("a dead writer")?;
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    Ok(Outcome::Passed)
}

fn create(path: &Path) -> Result<File> {
    Ok(File::options().read(true).write(true).create_new(true).open(path)?)
}

/// A descriptor of an append-only file bypasses the cache, and must not miss the length that a later one gives the file.
fn hole_before_dirty_pages(directory: &Path) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        crate::skip::note("the append-only flag needs root");
        return Ok(());
    }
    let path = directory.join("append-only");
    drop(create(&path)?);
    rustix::fs::ioctl_setflags(File::open(&path)?, rustix::fs::IFlags::APPEND)?;
    let appender = File::options().read(true).append(true).open(&path)?;
    rustix::fs::ioctl_setflags(&appender, rustix::fs::IFlags::empty())?;
    let writer = File::options().write(true).open(&path)?;
    writer.write_all_at(&[1; 4096], MIB)?;
    let mut hole = [1; 4096];
    appender.read_exact_at(&mut hole, 0)?;
    ensure!(hole == [0; 4096], "the hole has data");
    Ok(fs::remove_file(path)?)
}

/// Returns the ranges of data, as `lseek` reports them.
fn extents(file: &File) -> Result<Vec<(u64, u64)>> {
    let mut found: Vec<(u64, u64)> = Vec::new();
    loop {
        match seek(file, SeekFrom::Data(found.last().map_or(0, |last| last.1))) {
            Err(Errno::NXIO) => return Ok(found),
            start => found.push((start?, seek(file, SeekFrom::Hole(start?))?)),
        }
    }
}

/// Checks a file's extents, and that `du` counts exactly those.
fn expect_extents(path: &Path, expected: &[(u64, u64)]) -> Result<()> {
    let found = extents(&File::open(path)?)?;
    ensure!(found == expected, "{} has data at {found:?}, not at {expected:?}", path.display());
    let du = shell::stdout(Command::new("du").arg("-B1").arg(path))?;
    let bytes: u64 = expected.iter().map(|(from, to)| to - from).sum();
    ensure!(du.starts_with(&format!("{bytes}\t")), "du says {du:?}, not {bytes}");
    Ok(())
}

/// Copies and archives an image of 200 MiB with 2 MiB of data.
fn image(first: &Path, second: &Path, local: &Path, data: &[u8]) -> Result<()> {
    let (ranges, data) = ([(3 * MIB, 4 * MIB), (150 * MIB, 151 * MIB)], &data[..MIB as usize]);
    let file = create(&first.join("image"))?;
    file.set_len(200 * MIB)?;
    ensure!(file.metadata()?.blocks() == 0, "a file without data has blocks");
    ranges.iter().try_for_each(|(from, _)| file.write_all_at(data, *from))?;
    drop(file);
    let archive = local.join("image.tar");
    shell::stdout(Command::new("cp").arg(second.join("image")).arg(second.join("copy")))?;
    shell::stdout(Command::new("tar").arg("-cSf").arg(&archive).arg("-C").arg(second).arg("image"))?;
    let archived = fs::metadata(&archive)?.len();
    ensure!(archived < 3 * MIB, "tar -S wrote {archived} bytes");
    fs::create_dir(first.join("unpacked"))?;
    shell::stdout(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(first.join("unpacked")))?;
    for name in ["image", "copy", "unpacked/image"] {
        [first, second].into_iter().try_for_each(|mount| expect_extents(&mount.join(name), &ranges))?;
        let (file, mut seen) = (File::open(first.join(name))?, vec![0; data.len()]);
        for (from, _) in ranges {
            file.read_exact_at(&mut seen, from)?;
            ensure!(seen == data && file.metadata()?.len() == 200 * MIB, "{name} differs");
        }
    }
    println!("sparse: du, cp and tar -S see 2 MiB in an image of 200 MiB; the archive has {archived} bytes");
    Ok(())
}

/// Kills a mount that has filled holes of a thin image without a commit. The image must keep fitting its quota, and end
/// up with exactly the blocks that hold data.
fn dead_writer(cluster: &Cluster, data: &[u8]) -> Result<()> {
    const CHUNKS: [u64; 3] = [0, 64 * MIB, 128 * MIB];
    let path = cluster.mount_point().join("thin/image");
    fs::create_dir(cluster.mount_point().join("thin"))?;
    cluster.admin_eventually(&["quota", "set", "/thin", "--bytes", "40MiB", "--count", "allocated"])?;
    let doomed = ExtraMount::start(cluster, "doomed", "")?;
    let file = create(&doomed.point().join("thin/image"))?;
    file.set_len(192 * MIB)?;
    for start in CHUNKS {
        file.write_all_at(&data[..BLOCK as usize], start + MIB)?;
    }
    file.sync_all()?;
    // The mount sends a whole MiB at once, and commits it only seconds later.
    let written = cluster.chunkserver_writes()?;
    file.write_all_at(&data[..2 * MIB as usize], 8 * MIB)?;
    wait::until(LIMIT, "the write", || Ok(cluster.chunkserver_writes()? >= written + 4 * MIB))?;
    doomed.signal(Signal::KILL);
    drop(doomed);
    drop(file);

    let file = File::options().read(true).write(true).open(&path)?;
    for start in CHUNKS {
        file.write_all_at(&data[..BLOCK as usize], start + 2 * MIB)?;
        file.sync_all()?;
    }
    drop(file);
    let mut expected = Vec::new();
    for start in CHUNKS {
        expected.push((start + MIB, start + MIB + BLOCK));
        expected.push((start + 2 * MIB, start + 2 * MIB + BLOCK));
    }
    expected.insert(2, (8 * MIB, 10 * MIB));
    testbed::eventually("exact holes", || expect_extents(&path, &expected))
}

/// Data that has reached no server must not be a hole.
fn dirty_data(path: &Path, data: &[u8]) -> Result<()> {
    let file = create(path)?;
    file.write_all_at(&data[..BLOCK as usize], 5 * BLOCK)?;
    ensure!(file.metadata()?.blocks() > 0, "dirty data has no blocks");
    let found = extents(&file)?;
    ensure!(found == [(5 * BLOCK, 6 * BLOCK)], "dirty data is at {found:?}");
    Ok(())
}

/// The same for a page that was changed through a mapping.
fn mapped_page(mount: &Path) -> Result<()> {
    const SCRIPT: &str = "import mmap, os, sys
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.ftruncate(fd, 1 << 20)
pages = mmap.mmap(fd, 1 << 20)
pages[200000] = 1
print(os.fstat(fd).st_blocks > 0, os.lseek(fd, 196608, os.SEEK_HOLE), os.lseek(fd, 0, os.SEEK_DATA))";
    if !shell::has_program("python3") {
        crate::skip::note("the mapped page needs python3");
        return Ok(());
    }
    let seen = shell::stdout(Command::new("python3").args(["-c", SCRIPT]).arg(mount.join("mapped")))?;
    ensure!(seen.trim() == "True 262144 196608", "has blocks, hole, data: {seen}");
    Ok(())
}

/// A listing shows a dirty file's size and estimated blocks. The mount must not take these for committed.
fn listed_while_dirty(directory: &Path, data: &[u8]) -> Result<()> {
    fs::create_dir(directory)?;
    let file = create(&directory.join("file"))?;
    file.write_all_at(&data[..(4 * MIB - BLOCK) as usize], BLOCK)?;
    wait::until(LIMIT, "overwritten data to count twice", || {
        file.write_all_at(&data[..MIB as usize / 2], MIB)?;
        Ok(file.metadata()?.blocks() * 512 >= 4 * MIB)
    })?;
    let sizes = fs::read_dir(directory)?.map(|entry| Ok(entry?.metadata()?.len()));
    let sizes: Vec<u64> = sizes.collect::<Result<_>>()?;
    ensure!(sizes == [4 * MIB], "the listed sizes are {sizes:?}");
    let found = extents(&file)?;
    ensure!(found == [(BLOCK, 4 * MIB)], "the data is at {found:?}");
    Ok(())
}

fn no_space(mount: &Path) -> Result<()> {
    let file = create(&mount.join("too large"))?;
    let space = rustix::fs::fstatvfs(&file)?;
    for mode in [FallocateFlags::empty(), FallocateFlags::KEEP_SIZE, FallocateFlags::ZERO_RANGE] {
        let result = fallocate(&file, mode, 0, 2 * space.f_blocks * space.f_frsize);
        ensure!(result == Err(Errno::NOSPC) && file.metadata()?.len() == 0, "{mode:?} gives {result:?}");
    }
    fallocate(&file, FallocateFlags::KEEP_SIZE, 0, 2 * MIB)?;
    fallocate(&file, FallocateFlags::empty(), 1, MIB)?;
    ensure!(file.metadata()?.len() == MIB + 1, "fallocate set another size");
    Ok(())
}

/// Returns the disk space of the copies and shards that a server has in use.
fn used_by(cluster: &Cluster, server: u32) -> Result<u64> {
    let mut bytes = 0;
    for directory in fs::read_dir(cluster.data().join(format!("chunkserver-{server}/disk")))? {
        let directory = directory?;
        if directory.file_name().len() == 2 || directory.file_name() == "packs" {
            // A file may be deleted meanwhile.
            let files = fs::read_dir(directory.path())?.flatten().filter_map(|file| file.metadata().ok());
            bytes += files.map(|file| file.blocks() * 512).sum::<u64>();
        }
    }
    Ok(bytes)
}

fn used(cluster: &Cluster) -> Result<u64> {
    (1..=SERVERS).map(|server| used_by(cluster, server)).sum()
}

/// Punches 7 of 8 MiB out of one chunk and all of another, then has a server's copies or shards rebuilt.
fn punch(cluster: &mut Cluster, second: &Path, data: &[u8], is_coded: bool) -> Result<()> {
    let (mount, name) = (cluster.mount_point().to_owned(), if is_coded { "coded" } else { "replicated" });
    for entry in fs::read_dir(&mount)? {
        let path = entry?.path();
        if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
    }
    wait::until(LIMIT, "empty disks", || Ok(used(cluster)? == 0))?;
    if is_coded {
        shell::stdout(&mut cluster.mooseng(&["config", "set", ENCODE_DELAY, "1s"]))?;
        shell::stdout(&mut cluster.mooseng(&["class", "create", "coded", "--keep", "@2+1"]))?;
        shell::stdout(cluster.mooseng(&["file", "class", "--set", "coded"]).arg(&mount))?;
    }
    let path = mount.join(name);
    let file = create(&path)?;
    file.write_all_at(data, 0)?;
    file.write_all_at(&data[..MIB as usize], 64 * MIB)?;
    file.sync_all()?;
    let is_stored = |cluster: &Cluster| Ok(!is_coded || info(cluster, &path)?.is_coded(2, 1));
    wait::until(LIMIT, "the file to be stored", || is_stored(cluster))?;
    let (before, reader, mut seen) = (used(cluster)?, File::open(second.join(name))?, vec![0; data.len()]);
    reader.read_exact_at(&mut seen, 0)?;
    ensure!(seen == data && before >= 13 * MIB, "the data differs, or takes only {before} bytes");

    let hole = MIB / 2 - 7..7 * MIB + MIB / 2 + 9;
    fallocate(&file, PUNCH, hole.start, hole.end - hole.start)?;
    fallocate(&file, FallocateFlags::ZERO_RANGE, 60 * MIB, 10 * MIB)?;
    drop(file);
    let mut expected = data.to_vec();
    expected[hole.start as usize..hole.end as usize].fill(0);
    let mut check = || {
        reader.read_exact_at(&mut seen, 0)?;
        ensure!(seen == expected && reader.metadata()?.len() == 70 * MIB, "the second mount sees other data");
        let ranges = [(0, MIB / 2), (7 * MIB + MIB / 2, 8 * MIB)];
        [&mount, second].into_iter().try_for_each(|mount| expect_extents(&mount.join(name), &ranges))
    };
    check()?;
    let is_small = |cluster: &Cluster| Ok(used(cluster)? < 5 * MIB / 2 && is_stored(cluster)?);
    wait::until(LIMIT, "the space to be freed", || is_small(cluster))?;
    let after = used(cluster)?;
    rebuild(cluster)?;
    wait::until(LIMIT, "the rebuilt data to be sparse", || is_small(cluster))?;
    ensure!(fs::read(&path).map(|all| all.starts_with(&expected))?, "the rebuilt data differs");
    check()?;
    println!(
        "sparse: {name}: {before} bytes on disk, {after} after the punch, {} after a repair",
        used(cluster)?
    );
    Ok(())
}

/// Deletes the files of a server that has data, and waits until as much data is back.
fn rebuild(cluster: &mut Cluster) -> Result<()> {
    let before = used(cluster)?;
    let server = (1..=SERVERS).max_by_key(|server| used_by(cluster, *server).unwrap_or(0)).unwrap_or(1);
    let name = format!("chunkserver-{server}");
    let disk = cluster.data().join(&name).join("disk");
    cluster.kill(&name)?;
    for directory in fs::read_dir(disk)? {
        let directory = directory?;
        if directory.file_type()?.is_dir() {
            fs::read_dir(directory.path())?.try_for_each(|file| fs::remove_file(file?.path()))?;
        }
    }
    cluster.restart(&name)?;
    wait::until(LIMIT, "the repair", || Ok(used(cluster)? + 2 * BLOCK >= before))
}
