//! The binaries of earlier releases, built from the git history.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::{cargo, shell};

/// The commit of the first release. It has no format versions, and its wire protocol is refused.
pub(crate) const FIRST: &str = "113c388";
/// The releases from which a cluster is upgraded while it runs.
pub(crate) const ROLLING: [&str; 2] = ["7debab5", "8815705"];
/// The releases that have a fixture.
pub(crate) const ALL: [&str; 2] = [FIRST, ROLLING[0]];

/// The `mooseng` binary of a release: the one that `MOOSENG_BINARY_<commit>` names, or a debug build kept in `target/releases`.
pub(crate) fn binary(root: &Path, commit: &str) -> Result<PathBuf> {
    let variable = format!("MOOSENG_BINARY_{commit}");
    if let Some(path) = std::env::var_os(&variable) {
        let path = std::path::absolute(path)?;
        ensure!(path.is_file(), "{variable} names {}, which is not a file", path.display());
        return Ok(path);
    }
    let releases = root.join("target/releases");
    let binary = releases.join(format!("mooseng-{commit}"));
    if !binary.exists() {
        fs::create_dir_all(&releases)?;
        build(root, commit, &releases, &binary).with_context(|| {
            format!("build release {commit}; without the full git history, set {variable}")
        })?;
    }
    Ok(binary)
}

fn build(root: &Path, commit: &str, releases: &Path, binary: &Path) -> Result<()> {
    let source = tempfile::tempdir_in(releases)?;
    let (archive, target) = (source.path().join("source.tar"), source.path().join("target"));
    shell::stdout(Command::new("git").args(["archive", commit, "--output"]).arg(&archive).current_dir(root))?;
    shell::stdout(Command::new("tar").arg("-xf").arg(&archive).current_dir(source.path()))?;
    let mut cargo = cargo::command(source.path(), &["build", "--locked", "--bin", "mooseng", "--target-dir"]);
    shell::visible(cargo.arg(&target), cargo::BUILD_LIMIT)?;
    Ok(fs::rename(target.join("debug/mooseng"), binary)?)
}
