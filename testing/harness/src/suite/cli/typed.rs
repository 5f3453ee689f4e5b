//! Counts and periods as people type them, and the help that leads a new user to answers.

use std::fs;

use anyhow::{Result, ensure};

use super::{Context, Ran, mooseng};
use crate::cluster::Cluster;

/// Commands, their exit codes, and a part of their output.
const COMMANDS: &[(&str, i32, &str)] = &[
    // The schedule shows a new interval only from its next tick.
    ("backup list", 0, "; every 1h"),
    ("config set backup_interval Daily", 0, "backup_interval is 1d"),
    ("config set backup_interval default", 0, "the default"),
    ("config set principal_connections_max 10k", 0, "is 10000"),
    ("config set principal_connections_max default", 0, "the default"),
    ("snapshot schedule / --every WEEKLY --last 1_0 --dry-run --json", 0, "604800"),
    ("events --since 1month --limit 1k", 0, ""),
    ("events --since 5M", 2, "5mo for months"),
    ("quota set / --inodes 1,000", 2, "a comma is ambiguous"),
    ("quota set / --inodes 99999999T", 2, "too large"),
    ("completions bash", 0, "--key-file"),
    ("du", 0, " /\n"),
    ("du --depth 2 /", 0, " /tree/below\n"),
];

pub(super) fn check(context: &Context, cluster: &Cluster) -> Result<()> {
    for (words, code, text) in COMMANDS {
        mooseng(cluster, words)?.expect(*code, text)?;
    }
    let pages = context.scratch.join("man");
    Ran::new(cluster.mooseng(&["man"]).arg(&pages))?.expect(0, "")?;
    let page = fs::read_to_string(pages.join("man1/mooseng-quota-set.1"))?;
    ensure!(page.contains("mooseng quota set /projects") && page.contains(r"key\-file"), "{page}");
    Ok(())
}
