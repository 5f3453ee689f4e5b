//! An ext4 image on a loop device: a disk that a suite can fill, freeze or disconnect.

mod shutdown;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

pub(super) use self::shutdown::JournalFlush;
use crate::{mounts, shell, wait};

/// With less than 1 GiB free, a `close` waits for its data and does not pack it. The images are sparse.
pub(super) const DISK_BYTES: u64 = 2 << 30;
const LIMIT: Duration = Duration::from_secs(60);
const BALLAST: &str = "ballast";

/// A mounted image. The sweep after a suite unmounts it.
pub(super) struct LoopDisk {
    image: PathBuf,
    pub(super) point: PathBuf,
}

impl LoopDisk {
    pub(super) fn is_supported() -> bool {
        rustix::process::geteuid().is_root()
            && Path::new("/dev/loop-control").exists()
            && shell::has_program("mkfs.ext4")
    }

    /// Mounts a new disk at the path `name` in a cluster's data directory.
    pub(super) fn create(data: &Path, name: &str) -> Result<Self> {
        let disk =
            Self { image: data.with_extension(name.replace('/', "-") + ".img"), point: data.join(name) };
        fs::create_dir_all(&disk.point)?;
        File::create(&disk.image)?.set_len(DISK_BYTES)?;
        shell::stdout_within(
            Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(&disk.image),
            LIMIT,
        )?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<()> {
        let mut mount = Command::new("mount");
        mount.args(["-t", "ext4", "-o", "loop"]).arg(&self.image).arg(&self.point);
        shell::stdout_within(&mut mount, LIMIT).map(drop)
    }

    /// Discards unsynced data, and fails all calls until [`remount`](Self::remount).
    pub(super) fn shut_down(&self, flush: JournalFlush) -> Result<()> {
        shutdown::shut_down(&self.point, flush).with_context(|| format!("shut {} down", self.point.display()))
    }

    /// Mounts the disk of a stopped server again.
    pub(super) fn remount(&self) -> Result<()> {
        // On a busy machine the kernel is slow to release the dead server's files, and mounts may hold some for a
        // second. After a lazy unmount, the same dead file system would be mounted again.
        let is_unmounted = wait::quietly(LIMIT, || {
            shell::clean_up(Command::new("umount").arg(&self.point), LIMIT).is_some()
        });
        ensure!(is_unmounted, "{} is still busy", self.point.display());
        self.mount()
    }

    /// Blocks all changes until [`thaw`].
    pub(super) fn freeze(&self) -> Result<()> {
        shell::stdout_within(Command::new("fsfreeze").arg("--freeze").arg(&self.point), LIMIT).map(drop)
    }

    /// Takes all free blocks, as another program could.
    pub(super) fn fill(&self) -> Result<()> {
        let ballast = File::options().create(true).append(true).open(self.point.join(BALLAST))?;
        match rustix::fs::fallocate(ballast, FallocateFlags::empty(), 0, DISK_BYTES) {
            // ext4 keeps the blocks that it could allocate.
            Err(Errno::NOSPC) => Ok(()),
            other => anyhow::bail!("filling {} gave {other:?}", self.point.display()),
        }
    }

    /// Takes all free blocks but the reserve of a chunkserver, which is a twentieth of so small a disk.
    pub(super) fn fill_to_reserve(&self) -> Result<()> {
        let ballast = File::options().create(true).append(true).open(self.point.join(BALLAST))?;
        let space = rustix::fs::statvfs(&self.point)?;
        let excess_bytes = space.f_bavail.saturating_sub(space.f_blocks / 20) * space.f_frsize;
        if excess_bytes > 0 {
            rustix::fs::fallocate(
                &ballast,
                FallocateFlags::empty(),
                ballast.metadata()?.len(),
                excess_bytes,
            )?;
        }
        Ok(())
    }

    /// Returns the blocks that [`fill`](Self::fill) or [`fill_to_reserve`](Self::fill_to_reserve) took.
    pub(super) fn free(&self) -> Result<()> {
        Ok(fs::remove_file(self.point.join(BALLAST))?)
    }
}

/// Thaws the file system at `point`, if it is frozen. Until then, not even SIGKILL ends its writers.
pub(super) fn thaw(point: &Path) {
    drop(shell::clean_up(Command::new("fsfreeze").arg("--unfreeze").arg(point), LIMIT));
}

/// Thaws the disks that a killed suite may have left frozen.
pub(super) fn thaw_below(top: &Path) {
    for mount in mounts::table(top).iter().filter(|mount| mount.source.starts_with("/dev/loop")) {
        thaw(&mount.point);
    }
}
