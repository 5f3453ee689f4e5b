//! Unpacks Debian's kernels and packages, also those of another release or architecture.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::architecture::Architecture;
use crate::shell;

const LIMIT: Duration = Duration::from_secs(15 * 60);

/// One release of Debian for one architecture.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Debian {
    release: &'static str,
    pub(crate) architecture: Architecture,
}

impl Debian {
    pub(crate) const fn version_11(architecture: Architecture) -> Self {
        Self { release: "bullseye", architecture }
    }

    pub(crate) const fn version_12(architecture: Architecture) -> Self {
        Self { release: "bookworm", architecture }
    }

    pub(crate) fn name(self) -> String {
        format!("{}-{}", self.release, self.architecture)
    }

    /// Replaces `directory` by one with the files `vmlinuz` and `initrd`, and the modules in `lib`.
    pub(crate) fn unpack_kernel(self, root: &Path, metapackage: &str, directory: &Path) -> Result<()> {
        self.unpack(root, "unpack-kernel.sh", &[metapackage], directory)
    }

    /// Replaces `directory` by a root directory with these packages and their dependencies.
    pub(crate) fn unpack_packages(self, root: &Path, packages: &[&str], directory: &Path) -> Result<()> {
        self.unpack(root, "unpack-packages.sh", packages, directory)
    }

    fn unpack(self, root: &Path, script: &str, packages: &[&str], directory: &Path) -> Result<()> {
        let mut command = Command::new("bash");
        command.arg(root.join("testing/harness/debian").join(script));
        command.arg(self.release).arg(self.architecture.to_string()).arg(directory).args(packages);
        shell::stdout_within(&mut command, LIMIT).with_context(|| {
            format!(
                "download {packages:?} of Debian {}, which needs apt and debian-archive-keyring",
                self.name()
            )
        })?;
        Ok(())
    }
}
