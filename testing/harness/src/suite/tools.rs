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
    pub(crate) required_by: &'static [&'static str],
    /// The suites that run with fewer checks without it.
    pub(crate) optional_for: &'static [&'static str],
}

pub(crate) const PROGRAMS: [Program; 21] = [
    Program { name: "chattr", package: "e2fsprogs", required_by: &["acl"], optional_for: &[] },
    Program { name: "chromium", package: "chromium", required_by: &["web"], optional_for: &[] },
    Program { name: "dpipe", package: "vdeplug", required_by: &["regions_packets"], optional_for: &[] },
    Program { name: "dpkg-deb", package: "dpkg", required_by: &["package", "procedures"], optional_for: &[] },
    Program { name: "fio", package: "fio", required_by: &[], optional_for: &["smoke"] },
    Program {
        name: "git",
        package: "git",
        required_by: &["applications", "smoke", "rolling_upgrade"],
        optional_for: &[],
    },
    Program {
        name: "ip",
        package: "iproute2",
        required_by: &["failover", "join", "package", "procedures", "regions_packets"],
        optional_for: &["release_data"],
    },
    Program {
        name: "mkfs.ext4",
        package: "e2fsprogs",
        required_by: &["differential", "power_cuts"],
        optional_for: &[],
    },
    Program {
        name: "mount",
        package: "mount",
        required_by: &["differential", "failover", "full_disk", "full_masters", "outages", "power_cuts"],
        optional_for: &[],
    },
    Program { name: "npm", package: "npm", required_by: &["web"], optional_for: &[] },
    Program {
        name: "nsenter",
        package: "util-linux",
        required_by: &["failover", "join", "package", "procedures", "regions_packets"],
        optional_for: &[],
    },
    Program {
        name: "rsync",
        package: "rsync",
        required_by: &["applications", "acl"],
        optional_for: &["smoke"],
    },
    Program {
        name: "setfacl",
        package: "acl",
        required_by: &["acl", "mirrors", "release_data"],
        optional_for: &[],
    },
    Program { name: "setfattr", package: "attr", required_by: &["acl"], optional_for: &[] },
    Program {
        name: "setpriv",
        package: "util-linux",
        required_by: &["applications", "acl"],
        optional_for: &[],
    },
    Program {
        name: "sqlite3",
        package: "sqlite3",
        required_by: &["applications", "outages", "mirrors"],
        optional_for: &["smoke"],
    },
    Program { name: "systemd-analyze", package: "systemd", required_by: &["package"], optional_for: &[] },
    Program {
        name: "tar",
        package: "tar",
        required_by: &["acl", "counts", "release_data"],
        optional_for: &[],
    },
    Program { name: "tmux", package: "tmux", required_by: &["web"], optional_for: &[] },
    Program { name: "vde_plug", package: "vdeplug", required_by: &["regions_packets"], optional_for: &[] },
    Program {
        name: "wirefilter",
        package: "vde-wirefilter",
        required_by: &["regions_packets"],
        optional_for: &[],
    },
];

/// Every suite needs this program. As root, `mooseng up` installs it.
pub(crate) const FUSERMOUNT: Program =
    Program { name: "fusermount3", package: "fuse3", required_by: &[], optional_for: &[] };

/// With `--full`, suite `procedures` boots its machines with this program.
pub(crate) const NSPAWN: Program = Program {
    name: "systemd-nspawn",
    package: "systemd-container",
    required_by: &["procedures"],
    optional_for: &[],
};

/// A test tool from crates.io. The crate, its program and any suite that runs it have the same name.
#[derive(Debug)]
pub(crate) struct Tool {
    pub(crate) name: &'static str,
    version: &'static str,
    /// A higher level takes longer to build than it saves.
    opt_level: &'static str,
}

pub(crate) const FSX: Tool = Tool { name: "fsx", version: "0.3.2", opt_level: "1" };
pub(crate) const PJDFSTEST: Tool = Tool { name: "pjdfstest", version: "0.2.2", opt_level: "0" };
pub(crate) const SEMVER_CHECKS: Tool =
    Tool { name: "cargo-semver-checks", version: "0.51.0", opt_level: "0" };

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
