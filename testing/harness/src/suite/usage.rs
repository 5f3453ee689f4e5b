//! Compares `mooseng du` with a walk of the tree, and tests quotas.

mod quotas;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(60);

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut cluster = Cluster::start(&context.options())?;
    totals(&cluster)?;
    quotas::run(&mut cluster)?;
    shell::stdout(&mut cluster.mooseng(&["fsck"]))?;
    Ok(Outcome::Passed)
}

/// Runs a shell script in a directory, up to its first failing command.
pub(super) fn sh(directory: &Path, script: &str) -> Result<String> {
    shell::stdout(Command::new("bash").args(["-euc", script]).env("LC_ALL", "C").current_dir(directory))
}

fn du(cluster: &Cluster, path: &Path) -> Result<Value> {
    Ok(serde_json::from_str(&shell::stdout(cluster.mooseng(&["du", "--json"]).arg(path))?)?)
}

fn totals(cluster: &Cluster) -> Result<()> {
    let root = cluster.mount_point();
    for script in [
        "mkdir -p a/b/c d; echo inline >a/i; head -c 3000000 /dev/urandom >a/b/big; ln -s big a/b/link",
        "truncate -s 1T a/b/c/sparse; ln a/b/big d/second; mkfifo d/pipe",
        "mv a/b d/; rm d/second; truncate -s 1M d/b/big",
        "mkdir -p a/$(printf 'x/%.0s' {1..150})",
    ] {
        sh(root, script)?;
        expect_totals(cluster, root).context(script)?;
    }
    expect_totals(cluster, &root.join("d"))?;
    let found = du(cluster, &root.join("d"))?;
    ensure!(found["allocated_bytes"] == 1 << 20 && found["stored_bytes"] == 2 << 20, "{found}");
    sh(root, "rm -r a d")?;
    expect_totals(cluster, root)
}

/// Waits until the totals of a tree, which no hard link leaves, equal its walk.
pub(super) fn expect_totals(cluster: &Cluster, root: &Path) -> Result<()> {
    let (mut files, mut directories, mut length) = (BTreeSet::new(), 0, 0);
    let mut open = vec![root.to_owned()];
    while let Some(path) = open.pop() {
        let stat = path.symlink_metadata()?;
        if stat.is_dir() {
            directories += 1;
            for entry in fs::read_dir(&path)? {
                open.push(entry?.path());
            }
        } else if stat.is_file() && files.insert(stat.ino()) {
            length += stat.len();
        }
    }
    let files = files.len();
    let agrees =
        |it: Value| it["files"] == files && it["directories"] == directories && it["length_bytes"] == length;
    ensure!(
        wait::quietly(LIMIT, || du(cluster, root).is_ok_and(agrees)),
        "the tree has {files} files, {directories} directories and {length} bytes, but du gives {:?}",
        du(cluster, root)
    );
    Ok(())
}
