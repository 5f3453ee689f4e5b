//! The sources and binaries of earlier releases, from the git history.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::{cargo, shell};

/// The commit of the first release. It has no format versions, and its wire protocol is refused.
pub(crate) const FIRST: &str = "113c388";
/// The first release with regions, at format version 19.
pub(crate) const WITH_REGIONS: &str = "8815705";
/// The first release with snapshots: 0.2.0, at format version 20.
pub(crate) const WITH_SNAPSHOTS: &str = "973df6a1";
/// The first release with stacks of patches, jobs on trees and the CSI driver: 0.3.0, at format version 21.
pub(crate) const WITH_STACKS: &str = "68abab8d";
/// The release whose API must keep working.
pub(crate) const LATEST: &str = WITH_STACKS;
/// The releases from which a cluster is upgraded while it runs.
pub(crate) const ROLLING: [&str; 4] = ["7debab5", WITH_REGIONS, WITH_SNAPSHOTS, WITH_STACKS];
/// The releases that have a fixture.
pub(crate) const ALL: [&str; 5] = [FIRST, ROLLING[0], WITH_REGIONS, WITH_SNAPSHOTS, WITH_STACKS];
const DIRECTORY: &str = "target/releases";

/// The `mooseng` binary of a release: the one that `MOOSENG_BINARY_<commit>` names, or a debug build kept in `target/releases`.
pub(crate) fn binary(root: &Path, commit: &str) -> Result<PathBuf> {
    let variable = format!("MOOSENG_BINARY_{commit}");
    if let Some(path) = std::env::var_os(&variable) {
        let path = std::path::absolute(path)?;
        ensure!(path.is_file(), "{variable} names {}, which is not a file", path.display());
        return Ok(path);
    }
    let binary = root.join(DIRECTORY).join(format!("mooseng-{commit}"));
    if !binary.exists() {
        build(root, commit, &binary).with_context(|| {
            format!("build release {commit}; without the full git history, set {variable}")
        })?;
    }
    Ok(binary)
}

/// Unpacks the sources of a release.
pub(crate) fn source(root: &Path, commit: &str) -> Result<tempfile::TempDir> {
    fs::create_dir_all(root.join(DIRECTORY))?;
    let source = tempfile::tempdir_in(root.join(DIRECTORY))?;
    let archive = source.path().join("source.tar");
    shell::stdout(Command::new("git").args(["archive", commit, "--output"]).arg(&archive).current_dir(root))?;
    shell::stdout(Command::new("tar").arg("-xf").arg(&archive).current_dir(source.path()))?;
    Ok(source)
}

fn build(root: &Path, commit: &str, binary: &Path) -> Result<()> {
    let source = source(root, commit)?;
    let target = source.path().join("target");
    let mut cargo = cargo::command(source.path(), &["build", "--locked", "--bin", "mooseng", "--target-dir"]);
    cargo.envs([("CARGO_PROFILE_DEV_DEBUG", "false"), ("CARGO_INCREMENTAL", "0")]);
    shell::visible(cargo.arg(&target), cargo::BUILD_LIMIT)?;
    Ok(fs::rename(target.join("debug/mooseng"), binary)?)
}
