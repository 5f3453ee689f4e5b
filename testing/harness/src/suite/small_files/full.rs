//! Fills disks that hold packed files. The writer must get `ENOSPC`, every accepted file must survive, and deleting
//! every second file must free space although it empties no container.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::FallocateFlags;

use super::{LIMIT, sum};
use crate::cluster::{Cluster, Options};
use crate::metrics::{COMPACTED_BYTES, PACKED_COPIES};
use crate::random::Random;
use crate::suite::loop_disk::{DISK_BYTES, LoopDisk};
use crate::suite::syscall;
use crate::wait;

/// What a ballast file leaves free on each disk, beside its reserve.
const FREE_BYTES: u64 = 3 << 20;
const FILE_BYTES: usize = 40_000;
/// The files that are written before the ballast.
const PACKED_FILES: usize = 400;
/// More than the disks could hold, even with one copy each.
const FILES_MAX: usize = PACKED_FILES + 4 * FREE_BYTES as usize / FILE_BYTES;

pub(super) fn run(options: &Options, mut random: Random) -> Result<()> {
    if !LoopDisk::is_supported() {
        crate::skip::note("full disks need root, loop devices and mkfs.ext4");
        return Ok(());
    }
    for number in 1..=options.chunkservers {
        LoopDisk::create(&options.data, &format!("chunkserver-{number}/disk"))?;
    }
    let mut cluster = Cluster::start(options)?;
    check(&mut cluster, random.next()).with_context(|| cluster.log_tails())
}

fn check(cluster: &mut Cluster, seed: u64) -> Result<()> {
    let top = cluster.mount_point().to_owned();
    let path = |number: usize| top.join(number.to_string());
    let content = |number: usize| Random::seeded(seed ^ number as u64).bytes(FILE_BYTES);
    let expect = |number: usize| {
        ensure!(fs::read(path(number))? == content(number), "file {number} was accepted, but differs");
        Ok(())
    };
    let is_free =
        |bytes: fn(u64) -> bool| Ok(bytes(rustix::fs::statvfs(&top).map(|it| it.f_bavail * it.f_frsize)?));
    wait::until(LIMIT, "the masters to know the disks", || is_free(|bytes| bytes > DISK_BYTES / 2))?;
    cluster.remount()?;
    (0..PACKED_FILES).try_for_each(|number| write(&path(number), &content(number)))?;
    cluster.admin(&["sync", &top.to_string_lossy()])?;
    let packed = sum(cluster, PACKED_COPIES)?;
    ensure!(packed >= PACKED_FILES as u64, "{PACKED_FILES} files have only {packed} packed copies");
    add_ballast(cluster)?;
    wait::until(LIMIT, "the masters to see full disks", || is_free(|bytes| bytes < 4 * FREE_BYTES))?;
    // The ballast has bypassed the space that the masters had promised to this mount.
    cluster.remount()?;
    let refusal = (PACKED_FILES..FILES_MAX).find_map(|it| Some((it, write(&path(it), &content(it)).err()?)));
    let (count, error) = refusal.context("more files were accepted than the disks can hold")?;
    ensure!(error.raw_os_error() == Some(libc::ENOSPC), "a full disk must be ENOSPC, not: {error}");
    println!("small_files: {count} files with {packed} packed copies have filled the disks");
    cluster.remount()?;
    (0..count).try_for_each(expect)?;

    (0..PACKED_FILES).step_by(2).try_for_each(|number| fs::remove_file(path(number)))?;
    let (mut added, wanted, mut last) = (FILES_MAX..FILES_MAX, PACKED_FILES / 5, None);
    let waited = wait::until(LIMIT, "the deleted files' space", || {
        while added.len() < wanted {
            last = write(&path(added.end), &content(added.end)).err();
            if last.is_some() {
                fs::remove_file(path(added.end)).ok();
                return Ok(false);
            }
            added.end += 1;
        }
        Ok(sum(cluster, COMPACTED_BYTES)? > 0)
    });
    waited.with_context(|| format!("{} of {wanted} new files fit; the last error: {last:?}", added.len()))?;
    cluster.remount()?;
    (1..PACKED_FILES).step_by(2).chain(PACKED_FILES..count).chain(added).try_for_each(expect)
}

fn add_ballast(cluster: &Cluster) -> Result<()> {
    for server in (1..=cluster.chunkservers()).map(|number| format!("chunkserver-{number}")) {
        let disk = cluster.data().join(&server).join("disk");
        let space = rustix::fs::statvfs(&disk)?;
        let reserve = space.f_blocks * space.f_frsize / 20;
        let bytes = space.f_bavail * space.f_frsize - reserve - FREE_BYTES;
        rustix::fs::fallocate(File::create(disk.join("ballast"))?, FallocateFlags::empty(), 0, bytes)?;
    }
    Ok(())
}

/// Writes a file like a program that checks the result of `close`.
fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    syscall::close(file)
}
