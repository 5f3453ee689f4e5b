//! `cargo xtask`: builds `testing/harness`, which has all tasks, and hands over to it.
//!
//! This program has no dependencies, so that it starts at once and Cargo's progress is visible.
#![expect(clippy::print_stderr, reason = "a command-line tool")]

use std::env;
use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};

const HARNESS: &str = "mooseng-harness";

fn main() -> ExitCode {
    let arguments: Vec<OsString> = env::args_os().skip(1).collect();
    launch(&arguments).unwrap_or_else(|error| {
        eprintln!("xtask: cannot start {HARNESS}: {error}");
        ExitCode::FAILURE
    })
}

/// Returns only if the harness did not start.
fn launch(arguments: &[OsString]) -> io::Result<ExitCode> {
    // The harness generates the load of a benchmark, so it must be optimised for one.
    let (profile, directory) = match arguments.first().and_then(|task| task.to_str()) {
        Some("bench") => ("release", "release"),
        _ => ("dev", "debug"),
    };
    // With `--workspace`, the dependencies get the same features as in the tests, and are built once.
    let mut cargo = command(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    if !cargo.args(["build", "--workspace", "--bin", HARNESS, "--profile", profile]).status()?.success() {
        return Ok(ExitCode::FAILURE);
    }
    let launcher = env::current_exe()?;
    let target = launcher.parent().and_then(Path::parent).ok_or(io::ErrorKind::NotFound)?;
    Err(command(target.join(directory).join(HARNESS).into()).arg0("xtask").args(arguments).exec())
}

/// Returns a command without the variables that `cargo run` has set for this package. The build script of `ring` reruns
/// if they differ from the last build's, and nearly every crate is then rebuilt.
fn command(program: OsString) -> Command {
    let mut command = Command::new(program);
    let names = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    for name in names.filter(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
        command.env_remove(name);
    }
    command
}
