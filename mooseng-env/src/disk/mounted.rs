//! Identifies the boot and the file system mount that hold unsynced writes.
//!
//! The kernel keeps every byte that a killed process wrote until the machine stops or the file system is unmounted. An
//! ext4 or XFS file system has a directory in sysfs while it is mounted, whose inode number is not reused before the
//! next boot. Unlike a mount id, that number is the same in every container. Other file systems do not expose this.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags};

/// File systems that report every failed write-back and have a directory in `/sys/fs` named after their device.
const KNOWN: [&str; 2] = ["ext4", "xfs"];

/// Returns an identifier of the period during which the file system of `path` has retained all writes.
pub(super) fn name(path: &Path) -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let stat = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?;
    // Linux 5.8 added this field, and a `syncfs` that reports failed write-backs.
    if stat.stx_mask & StatxFlags::MNT_ID.bits() == 0 {
        return None;
    }
    let device = format!("/sys/dev/block/{}:{}", stat.stx_dev_major, stat.stx_dev_minor);
    let device = fs::read_link(device).ok()?;
    let device = device.file_name()?;
    let mounted = KNOWN.iter().find_map(|kind| {
        let entry = fs::metadata(Path::new("/sys/fs").join(kind).join(device)).ok()?;
        Some(format!("{kind} {}", entry.ino()))
    })?;
    Some(format!("boot {} {mounted}", boot.trim()))
}
