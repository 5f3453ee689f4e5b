//! Asks the kernel whether a directory is on hard disks or on SSDs. Virtual disks and RAID controllers often give a wrong
//! answer, so the result may affect only suggestions and speed.

use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use crate::mount_table;

/// More layers of partitions, LVM, RAID and encryption than any machine has.
const DEPTH_MAX: u32 = 8;

/// A kind of disk. A device on both kinds is as slow as the later one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Medium {
    Ssd,
    Hdd,
}

impl Medium {
    /// Returns the medium of a directory, or of its nearest ancestor that exists; `None` if it is on no block device.
    #[must_use]
    pub fn of(directory: &Path) -> Option<Self> {
        let opened = directory.ancestors().find_map(|path| File::open(path).ok())?;
        let of_device = |device: u64| {
            let major = rustix::fs::major(device);
            let minor = rustix::fs::minor(device);
            Self::of_device(Path::new(&format!("/sys/dev/block/{major}:{minor}")), DEPTH_MAX)
        };
        if let Some(medium) = of_device(opened.metadata().ok()?.dev()) {
            return Some(medium);
        }
        // Btrfs gives its files a device number of its own.
        let source = fs::metadata(mount_table::of(opened.as_fd()).ok()??.source).ok()?;
        if source.file_type().is_block_device() { of_device(source.rdev()) } else { None }
    }

    /// Returns the medium of the device with this directory in sysfs.
    fn of_device(device: &Path, depth: u32) -> Option<Self> {
        let depth = depth.checked_sub(1)?;
        let device = device.canonicalize().ok()?;
        if device.join("partition").exists() {
            return Self::of_device(device.parent()?, depth);
        }
        let members = fs::read_dir(device.join("slaves")).into_iter().flatten().flatten();
        if let Some(slowest) = members.filter_map(|member| Self::of_device(&member.path(), depth)).max() {
            return Some(slowest);
        }
        match fs::read_to_string(device.join("queue/rotational")).ok()?.trim() {
            "0" => Some(Self::Ssd),
            "1" => Some(Self::Hdd),
            _ => None,
        }
    }

    /// Returns the usual label.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Ssd => "ssd",
            Self::Hdd => "hdd",
        }
    }

    /// Returns the medium that some labels name, if they name just one.
    #[must_use]
    pub fn named_by(labels: &[String]) -> Option<Self> {
        let is_named = |medium: Self| labels.iter().any(|label| label == medium.label());
        match (is_named(Self::Ssd), is_named(Self::Hdd)) {
            (true, false) => Some(Self::Ssd),
            (false, true) => Some(Self::Hdd),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn layered_device_has_the_medium_of_its_slowest_disk() {
        let sysfs = tempfile::tempdir().unwrap();
        let device = |name: &str, rotational: &str, members: &[&str]| {
            let path = sysfs.path().join(name);
            fs::create_dir_all(path.join("queue")).unwrap();
            fs::create_dir_all(path.join("slaves")).unwrap();
            fs::write(path.join("queue/rotational"), rotational).unwrap();
            for member in members {
                symlink(sysfs.path().join(member), path.join("slaves").join(member.replace('/', "-")))
                    .unwrap();
            }
        };
        device("sda", "1\n", &[]);
        device("nvme", "0\n", &[]);
        for partition in ["sda/sda1", "nvme/nvme1"] {
            fs::create_dir(sysfs.path().join(partition)).unwrap();
            fs::write(sysfs.path().join(partition).join("partition"), "1\n").unwrap();
        }
        device("md", "0\n", &["sda/sda1", "nvme/nvme1"]);
        device("lvm", "0\n", &["md"]);
        device("crypt", "1\n", &["nvme/nvme1"]);
        device("circle", "", &["circle"]);
        for (name, expected) in [
            ("sda", Some(Medium::Hdd)),
            ("nvme/nvme1", Some(Medium::Ssd)),
            ("lvm", Some(Medium::Hdd)),
            ("crypt", Some(Medium::Ssd)),
            ("circle", None),
            ("absent", None),
        ] {
            assert_eq!(Medium::of_device(&sysfs.path().join(name), DEPTH_MAX), expected, "{name}");
        }
    }
}
