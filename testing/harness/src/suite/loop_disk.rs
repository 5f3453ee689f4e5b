//! A file system image on a loop device: a disk that a suite can fill, freeze or disconnect.

mod shutdown;

use std::fs::{self, File};
use std::io;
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
const INODE_BALLAST: &str = "inodes";

/// A file system that is tested below a chunkserver.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FileSystem {
    Ext4,
    Xfs,
    Btrfs,
}

impl FileSystem {
    pub(super) const ALL: [Self; 3] = [Self::Ext4, Self::Xfs, Self::Btrfs];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
            Self::Btrfs => "btrfs",
        }
    }

    fn mkfs_flags(self) -> &'static [&'static str] {
        match self {
            Self::Ext4 => &["-q", "-F", "-m", "0"],
            // Few enough inodes for a suite to take them all.
            Self::Xfs => &["-q", "-f", "-i", "maxpct=1"],
            Self::Btrfs => &["-q", "-f"],
        }
    }
}

/// A mounted image. The sweep after a suite unmounts it.
pub(super) struct LoopDisk {
    file_system: FileSystem,
    image: PathBuf,
    pub(super) point: PathBuf,
}

impl LoopDisk {
    pub(super) fn is_supported() -> bool {
        rustix::process::geteuid().is_root()
            && Path::new("/dev/loop-control").exists()
            && shell::has_program("mkfs.ext4")
    }

    /// Mounts a new ext4 disk at the path `name` in a cluster's data directory.
    pub(super) fn create(data: &Path, name: &str) -> Result<Self> {
        Self::create_with(FileSystem::Ext4, data, name)
    }

    /// Like [`create`](Self::create), with any file system.
    pub(super) fn create_with(file_system: FileSystem, data: &Path, name: &str) -> Result<Self> {
        let image = data.with_extension(name.replace('/', "-") + ".img");
        let disk = Self { file_system, image, point: data.join(name) };
        fs::create_dir_all(&disk.point)?;
        File::create(&disk.image)?.set_len(DISK_BYTES)?;
        shell::stdout_within(
            Command::new(format!("mkfs.{}", file_system.name()))
                .args(file_system.mkfs_flags())
                .arg(&disk.image),
            LIMIT,
        )?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<()> {
        let mut mount = Command::new("mount");
        mount.args(["-t", self.file_system.name(), "-o", "loop"]).arg(&self.image).arg(&self.point);
        shell::stdout_within(&mut mount, LIMIT).map(drop)
    }

    /// Discards unsynced data, and fails all calls until [`remount`](Self::remount).
    pub(super) fn shut_down(&self, flush: JournalFlush) -> Result<()> {
        shutdown::shut_down(&self.point, flush).with_context(|| format!("shut {} down", self.point.display()))
    }

    /// Discards the unsynced data of a stopped server's disk, and mounts it again.
    pub(super) fn cut_power(&self, flush: JournalFlush) -> Result<()> {
        if self.file_system != FileSystem::Btrfs {
            self.shut_down(flush)?;
            return self.remount();
        }
        // Few kernels can shut Btrfs down. The image has only what has reached the device, so a copy does the same.
        let copy = self.image.with_extension("cut");
        shell::stdout_within(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(&copy), LIMIT)?;
        self.unmount()?;
        fs::rename(&copy, &self.image)?;
        self.mount()
    }

    /// Mounts the disk of a stopped server again.
    pub(super) fn remount(&self) -> Result<()> {
        self.unmount()?;
        self.mount()
    }

    fn unmount(&self) -> Result<()> {
        // On a busy machine the kernel is slow to release the dead server's files, and mounts may hold some for a
        // second. After a lazy unmount, the same dead file system would be mounted again.
        let is_unmounted = wait::quietly(LIMIT, || {
            shell::clean_up(Command::new("umount").arg(&self.point), LIMIT).is_some()
        });
        ensure!(is_unmounted, "{} is still busy", self.point.display());
        Ok(())
    }

    /// Blocks all changes until [`thaw`].
    pub(super) fn freeze(&self) -> Result<()> {
        shell::stdout_within(Command::new("fsfreeze").arg("--freeze").arg(&self.point), LIMIT).map(drop)
    }

    /// Takes all free blocks, as another program could.
    pub(super) fn fill(&self) -> Result<()> {
        let ballast = File::options().create(true).append(true).open(self.point.join(BALLAST))?;
        // Only ext4 keeps the blocks of an allocation that does not fit.
        let mut bytes = DISK_BYTES;
        while bytes >= 4096 {
            match rustix::fs::fallocate(&ballast, FallocateFlags::empty(), ballast.metadata()?.len(), bytes) {
                Ok(()) => {}
                Err(Errno::NOSPC) => bytes /= 2,
                Err(error) => anyhow::bail!("filling {} gave {error}", self.point.display()),
            }
        }
        Ok(())
    }

    /// Takes all free inodes, as another program could.
    pub(super) fn exhaust_inodes(&self) -> Result<()> {
        let directory = self.point.join(INODE_BALLAST);
        fs::create_dir_all(&directory)?;
        let mut number = fs::read_dir(&directory)?.count();
        loop {
            match File::create(directory.join(number.to_string())) {
                Ok(_) => number += 1,
                Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the inodes that [`exhaust_inodes`](Self::exhaust_inodes) took.
    pub(super) fn free_inodes(&self) -> Result<()> {
        Ok(fs::remove_dir_all(self.point.join(INODE_BALLAST))?)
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
