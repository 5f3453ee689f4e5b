//! The kernels and root directories that guests boot.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::architecture::Architecture::{self, Amd64, Arm64};
use crate::debian::Debian;
use crate::tool_cache;

/// What a root directory of Debian has besides its essential packages.
const PACKAGES: [&str; 16] = [
    "?essential",
    "acl",
    "attr",
    "busybox",
    "e2fsprogs",
    "fuse3",
    "iproute2",
    "kmod",
    "mawk",
    "mount",
    "nftables",
    "passwd",
    "procps",
    "python3",
    "sqlite3",
    "strace",
];
/// Increase this after a change of `init.sh` or of the scripts in `testing/harness/debian`.
const REVISION: u32 = 3;

#[derive(Clone, Copy, Debug)]
pub(crate) struct System {
    /// The name of its step.
    pub(crate) name: &'static str,
    debian: Debian,
    /// The metapackage of the kernel.
    kernel: &'static str,
    /// QEMU's model of the processor.
    pub(super) processor: &'static str,
}

const fn system(name: &'static str, debian: Debian, kernel: &'static str, processor: &'static str) -> System {
    System { name, debian, kernel, processor }
}

pub(crate) const LINUX_5_10: System =
    system("5.10", Debian::version_11(Amd64), "linux-image-amd64", "Nehalem");
const LINUX_6_1: System = system("6.1", Debian::version_12(Amd64), "linux-image-amd64", "Nehalem");
pub(crate) const LINUX_6_12: System =
    system("6.12", Debian::version_12(Amd64), "linux-image-6.12-amd64", "Nehalem");
/// Linux 6.1 on the processor of a Raspberry Pi 4, which has only the first version of the instruction set.
const ARM64: System = system("arm64", Debian::version_12(Arm64), "linux-image-arm64", "cortex-a72");
/// Linux 6.12 with the processor and the 16 KiB pages of a Raspberry Pi 5.
pub(crate) const ARM64_16K: System =
    system("arm64-16k", Debian::version_12(Arm64), "linux-image-6.12-arm64-16k", "cortex-a76");

pub(crate) const SYSTEMS: [System; 5] = [LINUX_5_10, LINUX_6_1, LINUX_6_12, ARM64, ARM64_16K];

impl System {
    pub(crate) fn architecture(self) -> Architecture {
        self.debian.architecture
    }

    /// Downloads the kernel on first use, and returns its directory.
    pub(super) fn kernel(self, root: &Path) -> Result<PathBuf> {
        let contents = format!("{} {} {REVISION}", self.debian.name(), self.kernel);
        tool_cache::directory(root, &format!("kernels/{}", self.name), &contents, |directory| {
            self.debian.unpack_kernel(root, self.kernel, directory)
        })
    }

    /// Downloads the programs of the kernel's distribution on first use, and returns their root directory.
    pub(super) fn distribution(self, root: &Path) -> Result<PathBuf> {
        let contents = format!("{} {REVISION}", PACKAGES.join(" "));
        tool_cache::directory(root, &format!("debian/{}", self.debian.name()), &contents, |directory| {
            self.debian.unpack_packages(root, &PACKAGES, directory)
        })
    }
}
