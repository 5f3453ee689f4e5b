//! Compares the crates' public API with the latest release, as if this were a compatible version.

mod exceptions;
mod extensible;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::suite::tools::SEMVER_CHECKS;
use crate::{cargo, release, shell};

/// The released libraries.
const CRATES: [&str; 14] = [
    "types",
    "history",
    "erasure",
    "meta",
    "env",
    "protocol",
    "master",
    "chunkserver",
    "client",
    "admin",
    "tree",
    "s3",
    "csi",
    "sim",
];
/// What cargo-semver-checks passes when it runs rustdoc itself. It would build the dependencies for each crate anew.
const RUSTDOCFLAGS: &str = "-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow";

pub(crate) fn check(root: &Path) -> Result<()> {
    let accepted = fs::read_to_string(root.join(exceptions::FILE))?;
    exceptions::check_scope(&accepted)?;
    let target = root.join("target/api");
    let (released, current) = (baseline(root, &target)?, document(root, &target)?);
    let tool = SEMVER_CHECKS.install(root)?;
    let mut findings = Vec::new();
    for name in CRATES {
        let [old, new] = [&released, &current].map(|it| it.join(format!("mooseng_{name}.json")));
        let found = [breaks(&tool, &old, &new)?, extensible::findings(&old, &new)?].concat();
        findings.extend(found.iter().map(|it| format!("{name} {it}")));
    }
    // An item is reported once for each of its paths.
    findings.sort();
    findings.dedup();
    exceptions::apply(&accepted, &findings)
}

/// Returns the directory with the release's rustdoc JSON. Its format depends on the compiler.
fn baseline(root: &Path, target: &Path) -> Result<PathBuf> {
    let compiler = shell::stdout(Command::new("rustc").arg("--version"))?;
    let kept = target.join(format!("{}-{}", release::LATEST, compiler.split(' ').nth(1).unwrap_or_default()));
    if !kept.exists() {
        let source = release::source(root, release::LATEST)?;
        copy_profiles(root, source.path())?;
        fs::rename(document(source.path(), target)?, &kept)?;
    }
    Ok(kept)
}

/// Gives a release the current profiles, so that both share their built dependencies. The profiles end the manifest.
fn copy_profiles(root: &Path, source: &Path) -> Result<()> {
    let [current, released] = [root, source].map(|it| fs::read_to_string(it.join("Cargo.toml")));
    let (current, released) = (current?, released?);
    let start = |manifest: &str| manifest.find("[profile.").unwrap_or(manifest.len());
    Ok(fs::write(
        source.join("Cargo.toml"),
        [&released[..start(&released)], &current[start(&current)..]].concat(),
    )?)
}

fn document(source: &Path, target: &Path) -> Result<PathBuf> {
    let packages = CRATES.map(|name| format!("--package=mooseng-{name}"));
    // Cargo would take a crate of the other tree for this one's, if their versions are equal.
    shell::stdout(
        cargo::command(source, &["clean", "--locked", "--target-dir"]).arg(target).args(&packages),
    )?;
    let mut doc = cargo::command(source, &["doc", "--locked", "--no-deps", "--lib", "--target-dir"]);
    doc.arg(target).args(&packages);
    shell::visible(doc.env("RUSTC_BOOTSTRAP", "1").env("RUSTDOCFLAGS", RUSTDOCFLAGS), cargo::BUILD_LIMIT)?;
    Ok(target.join("doc"))
}

fn breaks(tool: &Path, old: &Path, new: &Path) -> Result<Vec<String>> {
    let mut command = Command::new(tool);
    command.args(["semver-checks", "--release-type=minor", "--color=never"]);
    command.arg("--baseline-rustdoc").arg(old).arg("--current-rustdoc").arg(new);
    let done = shell::finish(&mut command, cargo::BUILD_LIMIT)?;
    let found = failures(&done.stdout);
    let is_understood = done.stderr.contains("Summary") && done.status.success() == found.is_empty();
    ensure!(is_understood, "{}: {}\n{}{}", shell::describe(&command), done.status, done.stdout, done.stderr);
    Ok(found)
}

/// Returns `LINT: TEXT` for each failure in a report. The tool can only allow a lint for a whole crate.
fn failures(report: &str) -> Vec<String> {
    let sections = report.split("--- failure ").skip(1).flat_map(|section| {
        let lint = section.split(':').next().unwrap_or_default();
        let items = section.split_once("Failed in:\n").map_or(section, |(_, items)| items);
        items.lines().take_while(|line| !line.is_empty()).map(move |line| format!("{lint}: {}", line.trim()))
    });
    sections.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_yields_each_failure_and_no_warning() {
        let report = "\n--- failure a: x ---\n\nDescription:\ny\n\nFailed in:\n  one\n  two\n\n\
            --- warning b: x ---\n\nFailed in:\n  three\n";
        assert_eq!(failures(report), ["a: one", "a: two"]);
    }
}
