//! `verify` runs all static checks without changing files; `fix` applies automatic fixes.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::Result;

use crate::architecture::Architecture;
use crate::cargo::{self, BUILD_LIMIT};
use crate::{javascript, licences, manual, shell, skip, tidy};

pub(crate) fn verify(root: &Path) -> Result<()> {
    let start = Instant::now();
    tidy::run(root)?;
    cargo::run(root, &["fmt", "--all", "--check"])?;
    for architecture in Architecture::ALL {
        licences::notices(root, &architecture.rust_target())?;
    }
    javascript::check(root)?;
    lint_with(root, "cargo-deny", &["--locked", "check", "bans", "licenses", "sources"])?;
    // All Python programs are tests.
    lint_with(root, "flake8", &["--max-line-length=120", "testing/harness/src"])?;
    let workflows =
        [".github/workflows/ci.yml", ".github/workflows/docs.yml", ".github/workflows/release.yml"];
    lint_with(root, "actionlint", &workflows)?;
    manual::site::check(root)?;
    shell::visible(clippy(root).args(["--", "-D", "warnings"]), BUILD_LIMIT)?;
    manual::references::check(root)?;
    println!("verify: all good in {} s", start.elapsed().as_secs());
    Ok(())
}

/// Runs a program that only CI must have.
fn lint_with(root: &Path, program: &str, args: &[&str]) -> Result<()> {
    if !shell::has_program(program) && !skip::is_forbidden() {
        println!("{program}: SKIPPED: it is not installed");
        return Ok(());
    }
    shell::visible(Command::new(program).args(args).current_dir(root), BUILD_LIMIT)
}

/// Includes the fuzz targets. They are not linked, so libFuzzer need not be compiled.
fn clippy(root: &Path) -> Command {
    let mut clippy =
        cargo::command(root, &["clippy", "--workspace", "--all-targets", "--features=mooseng-fuzz/targets"]);
    clippy.env("CUSTOM_LIBFUZZER_PATH", "target/libfuzzer.a");
    clippy
}

pub(crate) fn fix(root: &Path) -> Result<()> {
    shell::visible(clippy(root).args(["--fix", "--allow-dirty", "--allow-staged"]), BUILD_LIMIT)?;
    cargo::run(root, &["fmt", "--all"])?;
    manual::references::write(root)?;
    tidy::run(root)
}
