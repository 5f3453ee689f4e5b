//! The external programs that suites run: system packages, and test tools from crates.io.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::{cargo, shell};

const INSTALL_LIMIT: Duration = Duration::from_secs(30 * 60);

/// A program from a system package.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) name: &'static str,
    /// Its Debian package.
    pub(crate) package: &'static str,
    /// The suites that are skipped without it.
    pub(crate) required_by: Names,
    /// The suites that run with fewer checks without it.
    pub(crate) optional_for: Names,
}

type Names = &'static [&'static str];

const fn program(
    name: &'static str,
    package: &'static str,
    required_by: Names,
    optional_for: Names,
) -> Program {
    Program { name, package, required_by, optional_for }
}

/// `.ci/run` installs the same programs.
pub(crate) const PROGRAMS: &[Program] = &[
    program("age", "age", &["backups"], &[]),
    program("borg", "borgbackup", &["file_restores"], &[]),
    program("chattr", "e2fsprogs", &["acl", "csi", "file_restores"], &[]),
    program("chromium", "chromium", &["web", "s3"], &[]),
    program("curl", "curl", &["s3", "release_data"], &[]),
    program("dpipe", "vdeplug", &["regions_packets"], &[]),
    program("dpkg-deb", "dpkg", &["package", "procedures"], &[]),
    program("faketime", "faketime", &["health"], &[]),
    program("fio", "fio", &[], &["smoke"]),
    program("git", "git", &["applications", "rolling_upgrade", "surviving_mount", "api"], &["smoke", "unit"]),
    program(
        "ip",
        "iproute2",
        &["failover", "join", "package", "procedures", "regions_packets"],
        &["counts", "model", "release_data", "web"],
    ),
    program("mfschunkserver", "moosefs-chunkserver", &["migration"], &[]),
    program("mfsmaster", "moosefs-master", &["migration"], &[]),
    program("mfsmount", "moosefs-client", &["migration"], &[]),
    program(
        "mkfs.ext4",
        "e2fsprogs",
        &["applications", "differential", "file_systems", "model", "power_cuts"],
        &["small_files"],
    ),
    program(
        "mount",
        "mount",
        &["differential", "failover", "full_disk", "full_masters", "outages", "power_cuts"],
        &[],
    ),
    program("nft", "nftables", &[], &["model"]),
    program("npm", "npm", &["web", "s3"], &[]),
    program(
        "nsenter",
        "util-linux",
        &["failover", "join", "package", "procedures", "regions_packets"],
        &["model"],
    ),
    program("openssl", "openssl", &["tls", "s3", "csi", "kubernetes"], &[]),
    program("perf", "linux-perf", &[], &["counts"]),
    program("pg_createcluster", "postgresql", &["applications", "snapshots"], &["surviving_mount"]),
    program("pgrep", "procps", &["join", "package", "procedures"], &[]),
    program("prometheus", "prometheus", &["prometheus"], &[]),
    program(
        "python3",
        "python3",
        &["file_restores", "migration", "surviving_mount"],
        &["signals", "sparse", "two_mounts"],
    ),
    program("rsync", "rsync", &["applications", "acl", "migration", "surviving_mount"], &["smoke"]),
    program("s3cmd", "s3cmd", &["s3"], &[]),
    program(
        "setfacl",
        "acl",
        &["acl", "file_restores", "migration", "mirrors", "procedures", "release_data", "s3"],
        &[],
    ),
    program("setfattr", "attr", &["acl", "file_restores", "migration", "procedures"], &[]),
    program("setpriv", "util-linux", &["applications", "acl", "file_restores"], &["cli"]),
    program(
        "sqlite3",
        "sqlite3",
        &["applications", "outages", "mirrors", "surviving_mount"],
        &["locks", "smoke"],
    ),
    program("strace", "strace", &[], &["two_mounts"]),
    program("strip", "binutils", &["package", "procedures", "csi", "kubernetes"], &[]),
    program("systemd-analyze", "systemd", &["package"], &[]),
    program("tar", "tar", &["acl", "counts", "file_restores", "release_data"], &[]),
    program("tmux", "tmux", &["web"], &[]),
    program("vde_plug", "vdeplug", &["regions_packets"], &[]),
    program("wirefilter", "vde-wirefilter", &["regions_packets"], &[]),
];

/// Only the large loads need these.
pub(crate) const FOR_LARGE_LOADS: [Program; 2] = [
    program("rpmbuild", "rpm", &["distribution", "package"], &[]),
    program("systemd-nspawn", "systemd-container", &["distribution", "package", "procedures"], &[]),
];

/// Suite `file_systems` makes its disks with these. Only the long tier installs them.
pub(crate) const MKFS: [Program; 2] = [
    program("mkfs.btrfs", "btrfs-progs", &["file_systems"], &[]),
    program("mkfs.xfs", "xfsprogs", &["file_systems"], &[]),
];

/// Some checks emulate other machines with these, and run the rest there. Only the long tier installs them.
pub(crate) const FOR_GUESTS: [Program; 13] = [
    program("busybox", "busybox-static", &["distribution", "kernels", "kubernetes"], &[]),
    program("containerd", "containerd", &["kubernetes"], &[]),
    program("cryptsetup", "cryptsetup-bin", &["kernels"], &[]),
    program("depmod", "kmod", &["distribution", "kernels", "kubernetes"], &[]),
    program("exportfs", "nfs-kernel-server", &["kernels"], &[]),
    program("mount.cifs", "cifs-utils", &["kernels"], &[]),
    program("patchelf", "patchelf", &["distribution"], &[]),
    program("qemu-aarch64", "qemu-user", &["arm64", "distribution"], &[]),
    program("qemu-system-aarch64", "qemu-system-arm", &["distribution", "kernels"], &[]),
    program("qemu-system-x86_64", "qemu-system-x86", &["distribution", "kernels", "kubernetes"], &[]),
    program("smbclient", "smbclient", &["kernels"], &[]),
    program("smbd", "samba", &["kernels"], &[]),
    program("xz", "xz-utils", &["distribution", "kernels", "kubernetes"], &[]),
];

/// A test tool from crates.io. The crate, its program and any suite that runs it have the same name.
#[derive(Debug)]
pub(crate) struct Tool {
    pub(crate) name: &'static str,
    version: &'static str,
    /// A higher level takes longer to build than it saves.
    opt_level: &'static str,
}

pub(crate) const FSX: Tool = Tool { name: "fsx", version: "0.3.2", opt_level: "1" };
pub(crate) const MDBOOK: Tool = Tool { name: "mdbook", version: "0.5.4", opt_level: "0" };
pub(crate) const PJDFSTEST: Tool = Tool { name: "pjdfstest", version: "0.2.2", opt_level: "0" };
pub(crate) const SEMVER_CHECKS: Tool =
    Tool { name: "cargo-semver-checks", version: "0.52.0", opt_level: "0" };

impl Tool {
    /// Installs the tool into `target/tools` on first use, and returns its path.
    pub(crate) fn install(&self, root: &Path) -> Result<PathBuf> {
        let (Self { name, version, opt_level }, directory) = (self, root.join("target/tools"));
        let program = directory.join("bin").join(name);
        if !program.is_file() {
            println!("installing {name} {version} into {}", directory.display());
            let mut install = cargo::command(
                root,
                &["install", name, "--version", version, "--locked", "--debug", "--root"],
            );
            install.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_PROFILE_DEV_OPT_LEVEL", opt_level);
            shell::stdout_within(install.arg(&directory), INSTALL_LIMIT)
                .with_context(|| format!("install {name}"))?;
        }
        Ok(program)
    }
}
