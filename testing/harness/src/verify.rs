//! `verify` runs all quick checks without changing files; `fix` applies automatic fixes.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::Result;

use crate::cargo::{self, BUILD_LIMIT};
use crate::{javascript, licences, shell, skip, tidy};

pub(crate) fn verify(root: &Path) -> Result<()> {
    let start = Instant::now();
    tidy::run(root)?;
    cargo::run(root, &["fmt", "--all", "--check"])?;
    licences::notices(root)?;
    javascript::check(root)?;
    python(root)?;
    cargo::run(root, &["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"])?;
    cargo::run(
        root,
        &["clippy", "--package=mooseng-client", "--no-default-features", "--", "-D", "warnings"],
    )?;
    fuzz_targets(root)?;
    let mut doc =
        cargo::command(root, &["doc", "--workspace", "--no-deps", "--document-private-items", "--quiet"]);
    doc.env("RUSTDOCFLAGS", "-Dwarnings -Arustdoc::private_intra_doc_links");
    shell::visible(&mut doc, BUILD_LIMIT)?;
    println!("verify: all good in {} s", start.elapsed().as_secs());
    Ok(())
}

/// Lints the Python programs, all of which are tests.
fn python(root: &Path) -> Result<()> {
    if !shell::has_program("flake8") && !skip::is_forbidden() {
        println!("python: SKIPPED: needs flake8");
        return Ok(());
    }
    shell::visible(
        Command::new("flake8").args(["--max-line-length=120", "testing/harness/src"]).current_dir(root),
        BUILD_LIMIT,
    )
}

/// Checks the fuzz targets, a separate workspace that only `fuzz` builds. They are not linked here, so no C++ compiler
/// is needed.
fn fuzz_targets(root: &Path) -> Result<()> {
    let args = [
        "check",
        "--locked",
        "--manifest-path",
        "testing/fuzz/Cargo.toml",
        "--target-dir",
        "target",
        "--bins",
        "--examples",
    ];
    let mut check = cargo::command(root, &args);
    check.env("CUSTOM_LIBFUZZER_PATH", "target/libfuzzer.a");
    shell::visible(&mut check, BUILD_LIMIT)
}

pub(crate) fn fix(root: &Path) -> Result<()> {
    let clippy = ["clippy", "--workspace", "--all-targets", "--fix", "--allow-dirty", "--allow-staged"];
    cargo::run(root, &clippy)?;
    cargo::run(root, &["fmt", "--all"])?;
    tidy::run(root)
}
