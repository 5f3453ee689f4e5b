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

/// Builds all tests and programs at once, which keeps every core busy.
pub(crate) fn build_tests(root: &Path) -> Result<()> {
    run(root, &["build", "--workspace", "--tests", "--bins"])
}

/// Builds the program `name`, and returns its path. Without `--workspace`, the dependencies would get other features
/// than in the tests, and be rebuilt.
pub(crate) fn build_debug(root: &Path, name: &str) -> Result<PathBuf> {
    // The suites look for `mooseng-script` beside `mooseng`.
    run(root, &["build", "--workspace", "--bin", name, "--bin", "mooseng-script"])?;
    Ok(target_directory(root).join("debug").join(name))
}

/// Makes a release build of `mooseng` and returns its path.
pub(crate) fn build_release(root: &Path) -> Result<PathBuf> {
    run(root, &["build", "--package", "mooseng-cli", "--bin", "mooseng", "--profile", "release"])?;
    Ok(target_directory(root).join("release/mooseng"))
}
