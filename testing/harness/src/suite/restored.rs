//! Starts a master from a copy of its directory, after files and credentials have changed. The cluster must find the
//! chunks, report the files, and keep the revocations.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{Context, Outcome, erasure_coding};
use crate::chunks::Chunks;
use crate::cluster::{Cluster, Options};
use crate::random::Random;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(120);
const MASTER: &str = "master-1";
const LENGTH: usize = 300_000;
/// Large enough that its patch is merged.
const OVERWRITE: &[u8] = &[7; LENGTH / 3];
/// Each file, with its class before and after the backup, and its state in the report.
const FILES: [(&str, &str, &str, Option<&str>); 6] = [
    ("kept", "2CP", "2CP", None),
    ("encoded", "2CP", "coded", None),
    ("overwritten", "2CP", "2CP", Some("changed")),
    ("overwritten-shards", "coded", "coded", Some("changed")),
    ("decoded", "coded", "2CP", Some("changed")),
    ("deleted", "2CP", "2CP", Some("missing")),
];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut cluster = Cluster::start(&Options { masters: 1, chunkservers: 3, ..context.options() })?;
    scenario(&mut cluster, &mut Random::seeded(context.seed())).with_context(|| cluster.log_tails())?;
    cluster.stop()?;
    Ok(Outcome::Passed)
}

fn scenario(cluster: &mut Cluster, random: &mut Random) -> Result<()> {
    let (data, mount) = (cluster.data().to_owned(), cluster.mount_point().to_owned());
    let mut contents = FILES.map(|_| random.bytes(LENGTH));
    admin(cluster, &["config set encode_delay 1s", "class create coded --keep @2+1", "cluster token"])?;
    admin(cluster, &["cert issue old --role admin --output old.pem"])?;
    for ((name, class, ..), content) in FILES.iter().zip(&contents) {
        write(&mount.join(name), content)?;
        set_class(cluster, name, class)?;
    }
    // This ends the write leases, whose files would count as changed.
    cluster.remount()?;
    settle(cluster, &["overwritten-shards", "decoded"])?;
    cluster.stop_one(MASTER)?;
    shell::stdout(Command::new("cp").args(["-a", MASTER, "backup"]).current_dir(&data))?;
    cluster.restart(MASTER)?;

    fs::remove_file(mount.join("deleted"))?;
    write(&mount.join("new"), &random.bytes(LENGTH))?;
    for ((name, _, class, _), content) in FILES.iter().zip(&mut contents).filter(|(it, _)| it.0 != "deleted")
    {
        set_class(cluster, name, class)?;
        if name.starts_with("overwritten") {
            write(&mount.join(name), OVERWRITE)?;
            content[..OVERWRITE.len()].copy_from_slice(OVERWRITE);
        }
    }
    cluster.remount()?;
    settle(cluster, &["overwritten-shards", "encoded"])?;
    admin(
        cluster,
        &["cert revoke old --yes", "cert ca rotate", "cert issue new --role admin --output new.pem"],
    )?;

    cluster.kill(MASTER)?;
    for server in (1..=3).map(|number| format!("chunkserver-{number}")) {
        cluster.stop_one(&server)?;
        cluster.restart(&server)?;
    }
    fs::remove_dir_all(data.join(MASTER))?;
    fs::rename(data.join("backup"), data.join(MASTER))?;
    let config = fs::read_to_string(cluster.config(MASTER))?;
    let id = config
        .lines()
        .find_map(|line| line.strip_prefix("cluster_id = "))
        .context("no cluster id")?
        .trim_matches('"');
    admin(cluster, &[&format!("cluster recover --config {MASTER}/config.toml --unsafe --cluster {id}")])?;
    cluster.restart(MASTER)?;

    check_report(cluster)?;
    cluster.refuses(&["--cert-file", &data.join("old.pem").to_string_lossy(), "cert", "list"], "revoked")?;
    let tokens = admin(cluster, &["--cert-file new.pem cluster token list"])?;
    ensure!(!tokens.contains("valid"), "{tokens}");
    cluster.remount()?;
    for ((name, ..), content) in FILES.iter().zip(&contents).filter(|(it, _)| it.0 != "deleted") {
        ensure!(fs::read(mount.join(name))? == *content, "{name} has wrong content");
    }
    let confirmed = admin(cluster, &["fsck", "cluster confirm-restore --yes"])?;
    ensure!(confirmed.contains("missing  /deleted"), "{confirmed}");
    Ok(())
}

fn check_report(cluster: &Cluster) -> Result<()> {
    let done = shell::finish(&mut cluster.mooseng(&["cluster", "restore-report", "--json"]), 2 * LIMIT)?;
    let report: Value = serde_json::from_str(&done.stdout).context(done.stderr)?;
    ensure!(done.status.code() == Some(1) && report["complete"] == true, "{report}");
    ensure!(report["unknown_bytes"] == 2 * LENGTH, "{report}");
    let files = report["files"].as_array().context("no files")?;
    for (name, .., state) in FILES {
        let listed = files.iter().filter(|it| it["paths"][0] == format!("/{name}"));
        ensure!(listed.filter_map(|it| it["state"].as_str()).eq(state), "{name}: {report}");
    }
    Ok(())
}

/// Runs commands in the data directory. Returns the output of the last.
fn admin(cluster: &Cluster, lines: &[&str]) -> Result<String> {
    lines.iter().try_fold(String::new(), |_, line| {
        let words: Vec<&str> = line.split(' ').collect();
        shell::stdout_within(cluster.mooseng(&words).current_dir(cluster.data()), LIMIT)
    })
}

fn set_class(cluster: &Cluster, name: &str, class: &str) -> Result<()> {
    shell::stdout(cluster.mooseng(&["file", "class", "--set", class]).arg(cluster.mount_point().join(name)))
        .map(drop)
}

fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    let file = File::options().create(true).write(true).truncate(false).open(path)?;
    file.write_all_at(bytes, 0)?;
    Ok(file.sync_all()?)
}

/// Waits until just these files are encoded, and the servers have nothing but the copies and shards in use.
fn settle(cluster: &Cluster, encoded: &[&str]) -> Result<()> {
    let is_coded = |name| {
        erasure_coding::info(cluster, &cluster.mount_point().join(name)).is_ok_and(|it| it.is_coded(2, 1))
    };
    wait::until(LIMIT, "the chunks to meet their goals", || {
        if !encoded.iter().all(is_coded) {
            return Ok(false);
        }
        let (chunks, status) =
            (Chunks::query(cluster)?, cluster.admin_json::<Value>(&["cluster", "status"])?);
        let servers = status["servers"].as_array().context("no servers")?;
        let stored: u64 = servers.iter().filter_map(|it| it["chunks"].as_u64()).sum();
        Ok(chunks.is_healed()
            && chunks.wanted(3) == encoded.len() as u64
            && stored == (2 * FILES.len() + encoded.len()) as u64)
    })
}
