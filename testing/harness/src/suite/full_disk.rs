//! Fills every disk. The writer must get an error promptly, existing data must survive, and deleting must free space.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::fs::{FallocateFlags, fallocate};

use super::stream::MIB;
use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::random::Random;
use crate::tree;
use crate::{shell, wait};

/// The size of each of the three disks; their sum bounds what the writer can fill.
const DISK_MIB: usize = 128;
const DISKS: usize = 3;
/// The length of the files copied on nearly full disks, until this many are refused. A few may fit entirely on one
/// server, since the large file can be on the other two.
const SMALL_BYTES: usize = 600_000;
const REFUSALS: usize = 50;
/// More of them than the disks could hold.
const SMALL_FILES: usize = DISKS * DISK_MIB * MIB / SMALL_BYTES + 1;
/// The patches of a full stack.
const STACK_PATCHES: usize = 16;
/// A deleted file with a copy on each disk leaves no room for a whole chunk, nor for the new file.
const TRASH_MIB: usize = 75;
const NEW_MIB: usize = 90;
/// From the first byte to ENOSPC.
const FILL_LIMIT: Duration = Duration::from_secs(120);
/// From unlink to the first write that works.
const FREE_SPACE_LIMIT: Duration = Duration::from_secs(30);

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Outcome::Skipped("mounting small disks needs root".to_owned()));
    }
    let options = context.options();
    for number in 1..=DISKS {
        let disk = options.data.join(format!("chunkserver-{number}/disk"));
        fs::create_dir_all(&disk)?;
        let size = format!("size={DISK_MIB}m");
        shell::stdout(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&disk))?;
    }
    let mut cluster = Cluster::start(&options)?;
    let earlier = cluster.mount_point().join("earlier");
    fs::create_dir(&earlier)?;
    tree::generate(&earlier, 60, 9)?;
    tree::add_unpacked(&earlier, 20, 9)?;
    shell::stdout(Command::new("sync").arg("-f").arg(&earlier))?;
    let before = tree::digest(&earlier)?;
    let stacked = fill_stack(&cluster)?;

    let big = cluster.mount_point().join("big");
    let (written, error) = fill(&big).with_context(|| cluster.log_tails())?;
    println!("full_disk: after {written} MiB on {DISKS} disks of {DISK_MIB} MiB: {error}");
    if !matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) {
        bail!("a full disk must be ENOSPC, not: {error}");
    }
    let small = context.scratch.join("small");
    let content = vec![7; SMALL_BYTES];
    fs::write(&small, &content)?;
    let closed = copies(&small, cluster.mount_point())?;
    cluster.remount().context("with full disks")?;
    for path in &closed {
        let found = fs::read(path).with_context(|| path.display().to_string())?;
        ensure!(
            found == content,
            "{} was closed without an error and has {} bytes",
            path.display(),
            found.len()
        );
    }
    ensure!(closed.len() < SMALL_FILES, "all small files fit");
    println!("full_disk: {} small files fit, then {REFUSALS} were refused", closed.len());
    tree::expect_equal("pre-existing files", &before, &tree::digest(&earlier)?)?;
    let refused = overwrite(&stacked, 0).err().context("a stack was merged on full disks")?;
    ensure!(refused.to_string().contains("No space left"), "an overwrite gave: {refused}");

    fs::remove_file(&big).context("delete on full disks")?;
    let small = cluster.mount_point().join("small");
    let mut last = None;
    let has_space = wait::until(FREE_SPACE_LIMIT, "free space after the deletion", || {
        last = write_synced(&small, 4).err();
        Ok(last.is_none())
    });
    has_space.with_context(|| format!("the last attempt: {last:?}\n{}", cluster.log_tails()))?;
    fs::remove_dir_all(cluster.mount_point().join("many"))?;
    trash_of_another_cell(&cluster, &stacked).with_context(|| cluster.log_tails())?;
    tree::expect_equal("pre-existing files", &before, &tree::digest(&earlier)?)?;
    Ok(Outcome::Passed)
}

/// Fills the disks with the trash of a cell. Writes of all kinds outside that cell must get its space.
fn trash_of_another_cell(cluster: &Cluster, stacked: &Path) -> Result<()> {
    let cell = cluster.mount_point().join("cell");
    cluster.admin(&["cell", "create", "/cell"])?;
    cluster.wait_for_cell("/cell", |cell| !cell.voters().is_empty())?;
    cluster.admin(&["class", "create", "kept", "--keep", "3", "--trash-retention", "24h"])?;
    cluster.admin_eventually(&["file", "class", "--set", "kept", &cell.to_string_lossy()])?;
    fs::write(cell.join("tiny"), "no chunk")?;
    fs::remove_file(cell.join("tiny"))?;
    // A disk that is 95% full would lose its trash without any writer, so this size stays below that.
    let fill_trash = || -> Result<()> {
        write_synced(&cell.join("old"), TRASH_MIB).context("the file for the trash")?;
        fs::remove_file(cell.join("old"))?;
        // The mount may defer the removal, and the file is in the trash only when the masters have it.
        cluster.admin(&["sync", &cell.to_string_lossy()]).map(drop)
    };

    fill_trash()?;
    overwrite(stacked, 0).context("a write that needs a merge")?;
    fill_trash()?;
    let file = File::create(cluster.mount_point().join("new"))?;
    fallocate(&file, FallocateFlags::empty(), 0, (NEW_MIB * MIB) as u64).context("fallocate")?;
    write_synced(&cluster.mount_point().join("new"), NEW_MIB).context("a new file")?;
    let trash = cluster.admin(&["trash", "list", &cell.to_string_lossy()])?;
    ensure!(trash.contains("tiny") && !trash.contains("old"), "the trash has:\n{trash}");
    Ok(())
}

/// Returns a file whose next write must wait for a merge of its patches.
fn fill_stack(cluster: &Cluster) -> Result<PathBuf> {
    let path = cluster.mount_point().join("stacked/file");
    fs::create_dir(cluster.mount_point().join("stacked"))?;
    write_synced(&path, 2)?;
    for round in 0..=STACK_PATCHES {
        if round > 0 {
            overwrite(&path, round * 100)?;
        }
        shell::stdout(&mut cluster.mooseng(&["snapshot", "create", "/stacked", &round.to_string()]))?;
    }
    Ok(path)
}

fn overwrite(path: &Path, sector: usize) -> Result<()> {
    let mut dd = Command::new("dd");
    dd.args(["if=/dev/urandom", "count=1", "conv=notrunc,fsync"]).env("LC_ALL", "C");
    dd.args([format!("of={}", path.display()), format!("seek={sector}")]);
    shell::stdout_within(&mut dd, FILL_LIMIT).map(drop)
}

/// Copies a small file many times onto full disks, with a program that checks `close(2)`. Returns the copies that
/// reported no error.
fn copies(small: &Path, mount: &Path) -> Result<Vec<PathBuf>> {
    let directory = mount.join("many");
    fs::create_dir(&directory)?;
    let (mut closed, mut refused) = (Vec::new(), 0);
    for number in 0..SMALL_FILES + REFUSALS {
        let path = directory.join(number.to_string());
        if shell::finish(Command::new("cp").arg(small).arg(&path), FREE_SPACE_LIMIT)?.status.success() {
            closed.push(path);
        } else {
            refused += 1;
        }
        if refused == REFUSALS {
            break;
        }
    }
    Ok(closed)
}

/// Writes until an error occurs, and returns the bytes written and the error. Runs in a thread, because the test looks
/// for calls that hang.
fn fill(path: &Path) -> Result<(usize, io::Error)> {
    let (sender, receiver) = mpsc::sync_channel(1);
    let path: PathBuf = path.to_owned();
    std::thread::spawn(move || {
        let mut written = 0;
        let result = (|| {
            let mut file = File::create(&path)?;
            let mut random = Random::seeded(3);
            while written < DISKS * DISK_MIB * 2 {
                file.write_all(&random.bytes(MIB))?;
                written += 1;
                if written % 8 == 0 {
                    file.sync_all()?;
                }
            }
            file.sync_all()
        })();
        sender.send((written, result)).ok();
    });
    match receiver.recv_timeout(FILL_LIMIT) {
        Ok((written, Err(error))) => Ok((written, error)),
        Ok((written, Ok(()))) => {
            bail!("{written} MiB were acknowledged by fsync on {} MiB of disk", DISKS * DISK_MIB)
        }
        Err(_) => bail!("a write to a full disk hung for {} s", FILL_LIMIT.as_secs()),
    }
}

fn write_synced(path: &Path, mib: usize) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(&vec![7; mib * MIB])?;
    file.sync_all()
}
