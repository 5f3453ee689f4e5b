//! Runs cargo, and builds the binaries that tests and benchmarks use.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::shell;

/// Long enough for a cold build of all dependencies on two cores.
pub(crate) const BUILD_LIMIT: Duration = Duration::from_secs(40 * 60);

/// Returns a command for the cargo that started this program, run in `root`.
pub(crate) fn command(root: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(args).current_dir(root);
    command
}

/// Runs cargo and streams its output.
pub(crate) fn run(root: &Path, args: &[&str]) -> Result<()> {
    shell::visible(&mut command(root, args), BUILD_LIMIT)
}

pub(crate) fn target_directory(root: &Path) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), |path| root.join(path))
}

/// Builds the program `name` with all tests, and returns its path. Separate builds would select different features and
/// rebuild the dependencies.
pub(crate) fn build_debug(root: &Path, name: &str) -> Result<PathBuf> {
    // The suites look for `mooseng-script` beside `mooseng`.
    run(root, &["build", "--workspace", "--tests", "--bin", name, "--bin", "mooseng-script"])?;
    Ok(target_directory(root).join("debug").join(name))
}

/// Makes a release build of `mooseng` and returns its path.
pub(crate) fn build_release(root: &Path) -> Result<PathBuf> {
    run(root, &["build", "--package", "mooseng-cli", "--bin", "mooseng", "--release"])?;
    Ok(target_directory(root).join("release/mooseng"))
}
