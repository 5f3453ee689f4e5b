//! Unnamed files survive a failover while they are open, and are reaped once they are closed or their mount is gone.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use rustix::io::Errno;
use rustix::process::Signal;

use super::LIMIT;
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::status::Status;
use crate::{shell, wait};

fn create(directory: &Path, flags: OFlags, content: &[u8]) -> Result<File> {
    let flags = flags | OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?);
    file.write_all(content)?;
    ensure!(file.metadata()?.nlink() == 0, "an unnamed file has links");
    Ok(file)
}

fn link(file: &File, name: &Path) -> Result<(), Errno> {
    rustix::fs::linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, name, AtFlags::SYMLINK_FOLLOW)
}

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let top = cluster.mount_point().to_owned();
    let inodes = || rustix::fs::statvfs(&top).map(|stats| stats.f_files - stats.f_ffree);
    let other = ExtraMount::start(cluster, "other", "")?;
    File::open(&top)?.sync_all()?;
    let (before, content) = (inodes()?, Random::seeded(1).bytes(300_000));
    let reaches = |count: u64, what: &str| wait::until(LIMIT, what, || Ok(inodes()? == before + count));

    let kept = create(&top, OFlags::empty(), &content)?;
    let exclusive = create(&top, OFlags::EXCL, b"small")?;
    let closed = create(&top.join("trashed"), OFlags::empty(), &content)?;
    let lost = create(other.point(), OFlags::empty(), &content)?;
    lost.sync_all()?;
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    let leader = Status::query(cluster.mooseng(&[]))?.leader.context("no leader")?;
    cluster.kill(&leader)?;
    drop(closed);
    reaches(3, "the new leader to reap only the closed file")?;
    cluster.restart(&leader)?;

    ensure!(link(&exclusive, &top.join("never")) == Err(Errno::NOENT), "O_EXCL allows a link");
    link(&kept, &top.join("named"))?;
    ensure!(fs::read(other.point().join("named"))? == content, "the name came before the content");
    ensure!(kept.metadata()?.nlink() == 1, "the link does not count");
    fs::remove_file(top.join("named"))?;
    ensure!(link(&kept, &top.join("again")) == Err(Errno::NOENT), "a removed file got a name");
    drop((kept, exclusive));
    other.signal(Signal::KILL);
    drop((lost, other));
    // A restarted mount ends the session of its predecessor.
    let other = ExtraMount::start(cluster, "other", "")?;
    reaches(0, "all unnamed files to be reaped")?;
    other.stop()
}
