//! An exclusive mount lets the kernel batch writes. Data that it closes, syncs or has open when stopped must reach the
//! cluster.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::extra_mount::{EXCLUSIVE, ExtraMount};
use crate::random::Random;

/// Writes through an exclusive mount, and reads at `other`.
pub(super) fn exclusive(cluster: &Cluster, other: &Path) -> Result<()> {
    let mount = ExtraMount::start(cluster, "mount-exclusive", EXCLUSIVE)?;
    let [ours, theirs] = [mount.point(), other].map(|point| point.join("exclusive"));
    let mut content = Random::seeded(1).bytes(300_000);
    // Partial pages that the kernel must read first, written through write-only handles.
    fs::write(&theirs, &content[..100_001])?;
    let writer = File::options().write(true).open(&ours)?;
    writer.write_all_at(&content[100_001..200_001], 100_001)?;
    let mut appender = File::options().append(true).open(&ours)?;
    content[200_001..].chunks(100).try_for_each(|record| appender.write_all(record))?;
    drop(appender);
    ensure!(fs::read(&theirs)? == content, "wrong content after close");
    ensure!(fs::metadata(&theirs)?.modified()? == writer.metadata()?.modified()?, "wrong mtime after close");

    content[5] ^= 1;
    writer.write_all_at(&content[..10], 0)?;
    mount.stop()?;
    ensure!(fs::read(&theirs)? == content, "a stop lost data written to an open file");
    drop(writer);

    let mount = ExtraMount::start(cluster, "mount-exclusive", EXCLUSIVE)?;
    let mut appender = File::options().append(true).open(&ours)?;
    appender.write_all(&content).and_then(|()| appender.sync_data())?;
    mount.signal(Signal::KILL);
    ensure!(fs::read(&theirs)? == content.repeat(2), "kill -9 lost synced data");
    println!("two_mounts: exclusive: close, stop and fdatasync save the kernel's dirty pages");
    Ok(fs::remove_file(theirs)?)
}
