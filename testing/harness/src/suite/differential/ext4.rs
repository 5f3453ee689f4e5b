//! The local file system that a mount is compared with.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::{mounts, shell};

const IMAGE_BYTES: u64 = 2 << 30;

/// A mounted ext4, which is unmounted when dropped.
pub(super) struct Ext4 {
    point: PathBuf,
}

impl Ext4 {
    /// Mounts a new image. Without loop devices it binds a directory of `scratch`, if that is on ext4.
    pub(super) fn mount(scratch: &Path) -> Result<Ext4> {
        let (image, point) = (scratch.join("ext4.img"), scratch.join("ext4"));
        fs::create_dir_all(&point)?;
        File::create(&image)?.set_len(IMAGE_BYTES)?;
        let mut make = Command::new("mkfs.ext4");
        make.args(["-q", "-F", "-b", "4096", "-I", "256", "-N", "8192", "-E", "lazy_journal_init"])
            .arg(&image);
        let mounted = shell::stdout(&mut make)
            .and_then(|_| shell::stdout(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&point)));
        if let Err(error) = mounted {
            if rustix::fs::statfs(scratch)?.f_type != libc::EXT4_SUPER_MAGIC {
                return Err(error).context("mount an ext4 image");
            }
            shell::stdout(Command::new("mount").arg("--bind").arg(&point).arg(&point))?;
        }
        Ok(Ext4 { point })
    }

    pub(super) fn point(&self) -> &Path {
        &self.point
    }

    /// Sets the options that a mount has by default, with `noatime` or `relatime`.
    pub(super) fn set_atime(&self, option: &str) -> Result<()> {
        let options = format!("remount,bind,nodev,nosuid,atime,{option}");
        shell::stdout(Command::new("mount").args(["-o", &options]).arg(&self.point)).map(drop)
    }
}

impl Drop for Ext4 {
    fn drop(&mut self) {
        mounts::unmount(&self.point);
    }
}
