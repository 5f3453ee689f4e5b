//! Installs programs from conda-forge, and runs Python scripts with them.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::{shell, tool_cache};

/// What the scripts in `suite/csi` need.
pub(crate) const CSI_TOOLS: [&str; 4] = ["python=3.12", "grpcio-tools", "pyyaml", "kubernetes-helm"];

/// Installs packages from conda-forge on first use, and returns their prefix.
pub(crate) fn install(root: &Path, name: &str, packages: &[&str]) -> Result<PathBuf> {
    tool_cache::directory(root, name, &packages.join(" "), |prefix| {
        ensure!(
            shell::has_program("micromamba"),
            "micromamba is missing: put it into PATH, so that it can install {} from conda-forge",
            packages.join(" and ")
        );
        let mut install = Command::new("micromamba");
        install.args(["create", "-qy", "--override-channels", "-c", "conda-forge", "-p"]);
        shell::stdout_within(install.arg(prefix).args(packages), Duration::from_secs(600))?;
        Ok(())
    })
}

/// Returns the command for a script that has these packages in its `PATH`.
pub(crate) fn python(root: &Path, name: &str, packages: &[&str], script: &str) -> Result<Command> {
    let tools = install(root, name, packages)?;
    let mut python = Command::new(tools.join("bin/python"));
    python.arg(root.join("testing/harness/src/suite").join(script));
    python.env("PYTHONPYCACHEPREFIX", tools.join("bytecode"));
    python.env("PATH", format!("{}:{}", tools.join("bin").display(), std::env::var("PATH")?));
    Ok(python)
}
