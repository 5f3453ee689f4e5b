//! Checks metadata backups of a cluster with a cell: the schedule, its warning, refusals, and two restores in a row.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::{shell, tree, wait};

const LIMIT: Duration = Duration::from_secs(120);
const MASTERS: [&str; 3] = ["master-1", "master-2", "master-3"];
const SERVERS: [&str; 3] = ["chunkserver-1", "chunkserver-2", "chunkserver-3"];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut cluster = Cluster::start(&context.options())?;
    json(&cluster, &["cell", "create", "/cell"])?;
    let top = cluster.mount_point().to_owned();
    for dir in ["files", "cell/files"].map(|dir| top.join(dir)) {
        fs::create_dir(&dir)?;
        tree::generate(&dir, context.scale(60, 20_000), 4)?;
    }
    cluster.remount()?;
    let written = tree::digest(&top)?;
    check_schedule(&cluster)?;

    let file = cluster.data().join("metadata.backup").display().to_string();
    json(&cluster, &["backup", "create", &file])?;
    let (encrypted, identity) = create_encrypted(&cluster)?;
    let newest = json(&cluster, &["backup", "create"])?;
    let id = newest["id"].as_str().context("the backup has no id")?;
    for server in &SERVERS[..2] {
        let copy = disk(&cluster, server).join(format!("backups/{id}.backup"));
        truncate(&copy, &copy)?;
    }
    refused(&cluster, &["backup", "verify"], "1 of the 3 copies")?;
    json(&cluster, &["cell", "create", "/late"])?;
    cluster.remount()?;
    fs::write(top.join("late/file"), [7; 100_000])?;
    cluster.remount()?;
    let config = cluster.config(MASTERS[0]).display().to_string();
    let restore = |words: &[&str], why| {
        refused(&cluster, &[&["backup", "restore", "--config", &config], words].concat(), why)
    };
    restore(&[&file], "is running")?;
    MASTERS.iter().try_for_each(|master| cluster.kill(master))?;
    restore(&[&file], "intact metadata")?;
    let cut = format!("{file}.cut");
    truncate(Path::new(&file), Path::new(&cut))?;
    restore(&[&cut, "--replace"], "truncated")?;

    let (home, text) = (cluster.data().join(MASTERS[0]), fs::read(&config)?);
    fs::remove_dir_all(&home)?;
    fs::create_dir(&home)?;
    fs::write(&config, text)?;
    let from = disk(&cluster, SERVERS[0]).display().to_string();
    for words in [&["--from", &from][..], &[&encrypted, "--replace", "--identity", &identity]] {
        let restored = json(&cluster, &[&["backup", "restore", "--config", &config], words].concat())?;
        ensure!((restored["backup"]["id"] == id) == (words[0] == "--from"), "the wrong backup: {restored}");
        cluster.restart(MASTERS[0])?;
        json(&cluster, &["fsck"])?;
        if words[0] == "--from" {
            wait::until(LIMIT, "the chunk of the lost cell to be counted", || {
                Ok(json(&cluster, &["cluster", "restore-report"])?["unknown_chunks"].as_u64() > Some(0))
            })?;
        }
        cluster.remount()?;
        tree::expect_equal("restored files", &written, &tree::digest(&top)?)?;
        refused(&cluster, &["backup", "create"], "confirm-restore")?;
        fs::write(top.join("cell/later"), [7; 100_000])?;
        cluster.remount()?;
        json(&cluster, &["cluster", "confirm-restore", "--yes"])?;
        json(&cluster, &["backup", "create"])?;
        cluster.kill(MASTERS[0])?;
    }
    cluster.kill_all();
    Ok(Outcome::Passed)
}

/// Returns an encrypted backup and its private key, which `age` has made and can use.
fn create_encrypted(cluster: &Cluster) -> Result<(String, String)> {
    let [file, identity, plain] =
        ["backup.age", "identity", "decrypted"].map(|name| cluster.data().join(name).display().to_string());
    shell::stdout(Command::new("age-keygen").args(["-o", &identity]))?;
    let recipient = shell::stdout(Command::new("age-keygen").args(["-y", &identity]))?;
    json(cluster, &["backup", "create", &file, "--encrypt-to", recipient.trim()])?;
    refused(cluster, &["backup", "verify", &file], "--identity")?;
    json(cluster, &["backup", "verify", &file, "--identity", &identity])?;
    shell::stdout(Command::new("age").args(["--decrypt", "-i", &identity, "-o", &plain, &file]))?;
    json(cluster, &["backup", "verify", &plain])?;
    truncate(Path::new(&file), Path::new(&plain))?;
    refused(cluster, &["backup", "verify", &plain, "--identity", &identity], "unusable")?;
    Ok((file, identity))
}

/// The schedule is on by default, keeps a bounded number, and reports that it fails.
fn check_schedule(cluster: &Cluster) -> Result<()> {
    json(cluster, &["config", "set", "backup_keep", "2"])?;
    json(cluster, &["config", "set", "backup_interval", "1s"])?;
    let ids = || -> Result<Vec<Value>> {
        let listed = json(cluster, &["backup", "list"])?;
        Ok(listed["backups"].as_array().into_iter().flatten().map(|it| it["id"].clone()).collect())
    };
    wait::until(LIMIT, "a scheduled backup", || Ok(!ids()?.is_empty()))?;
    let first = ids()?.remove(0);
    wait::until(LIMIT, "its expiry", || ids().map(|ids| ids.len() == 2 && !ids.contains(&first)))?;
    let shown = |command| shell::finish(&mut cluster.mooseng(&[command]), LIMIT).map(|it| it.stdout);
    wait::until(LIMIT, "the backup's age", || Ok(shown("status")?.contains("s old, 3 copies")))?;
    for (verb, is_overdue) in [("readonly", true), ("enable", false)] {
        for server in SERVERS {
            json(cluster, &["disk", verb, server, &disk(cluster, server).display().to_string()])?;
        }
        wait::until(LIMIT, "the health to follow", || {
            Ok(shown("health")?.contains("BACKUP_OVERDUE") == is_overdue)
        })?;
        ensure!(ids()?.len() >= 2, "a failed backup has removed an earlier one");
    }
    json(cluster, &["config", "set", "backup_interval", "default"]).map(drop)
}

fn disk(cluster: &Cluster, server: &str) -> PathBuf {
    cluster.data().join(server).join("disk")
}

fn truncate(from: &Path, to: &Path) -> Result<()> {
    let bytes = fs::read(from).with_context(|| format!("read {}", from.display()))?;
    Ok(fs::write(to, &bytes[..bytes.len() - 1])?)
}

fn json(cluster: &Cluster, words: &[&str]) -> Result<Value> {
    let mut command: Command = cluster.mooseng(words);
    Ok(serde_json::from_str(&shell::stdout_within(command.arg("--json"), LIMIT)?)?)
}

fn refused(cluster: &Cluster, words: &[&str], why: &str) -> Result<()> {
    let ended = shell::finish(&mut cluster.mooseng(words), LIMIT)?;
    ensure!(
        !ended.status.success() && ended.stderr.contains(why),
        "{words:?} lacks {why:?}: {}",
        ended.stderr
    );
    Ok(())
}
