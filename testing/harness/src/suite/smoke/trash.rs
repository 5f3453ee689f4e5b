//! Checks that a deleted tree is restored intact from the trash, and that purged entries are gone.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use crate::cluster::Cluster;
use crate::shell;
use crate::tree;

#[derive(Deserialize)]
struct Listed {
    path: String,
    is_directory: bool,
}

/// Returns the trash entries from this path or below.
fn listed(cluster: &Cluster, path: &str) -> Result<Vec<Listed>> {
    let text = shell::stdout(&mut cluster.mooseng(&["trash", "list", "--json", path]))?;
    text.lines().map(|line| serde_json::from_str(line).context("a line of `trash list`")).collect()
}

pub(crate) fn run(cluster: &Cluster, top: &Path, files: usize) -> Result<()> {
    let dir = top.join("kept");
    let path = dir.to_str().context("a path")?;
    let mooseng = |args: &[&str]| shell::stdout(&mut cluster.mooseng(args));
    fs::create_dir(&dir)?;
    mooseng(&["class", "create", "kept", "--keep", "2", "--trash-retention", "1h"])?;
    mooseng(&["file", "class", "--set", "kept", path])?;
    let tree = dir.join("tree");
    fs::create_dir(&tree)?;
    tree::generate(&tree, files, 7)?;
    let before = tree::digest(&tree)?;

    fs::remove_dir_all(&tree)?;
    let gone = listed(cluster, path)?;
    ensure!(
        gone.len() == before.len() + 1,
        "{} of {} entries are in the trash",
        gone.len(),
        before.len() + 1
    );
    ensure!(gone.iter().any(|it| it.is_directory && it.path.ends_with("kept/tree")), "the tree is not there");
    mooseng(&["trash", "restore", tree.to_str().context("a path")?])?;
    tree::expect_equal("the restored tree", &before, &tree::digest(&tree)?)?;
    ensure!(listed(cluster, path)?.is_empty(), "restored entries are still in the trash");

    fs::remove_dir_all(&tree)?;
    mooseng(&["trash", "purge", path])?;
    ensure!(listed(cluster, path)?.is_empty(), "purged entries are still in the trash");
    ensure!(mooseng(&["trash", "restore", path]).is_err(), "purged entries were restored");
    Ok(())
}
