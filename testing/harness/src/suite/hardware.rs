//! Handles chunkservers as administrators do: it leaves them idle, clones one, gives it another address, and moves the
//! disk of a dead one into another.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};

use super::testbed::{eventually, expect_tree, step, write_tree};
use super::{Context, Outcome};
use crate::chunks::Chunks;
use crate::cluster::Cluster;
use crate::{shell, tree, wait};

const LIMIT: Duration = Duration::from_secs(120);
/// Several times the interval of a disk's probes.
const STILL: Duration = Duration::from_secs(12);
const SERVER: &str = "chunkserver-1";
const ADOPTER: &str = "chunkserver-2";

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let options = context.options();
    let mut cluster = Cluster::start(&options)?;
    let top = cluster.mount_point().join("single");
    fs::create_dir(&top)?;
    cluster.admin(&["class", "create", "single", "--keep", "1"])?;
    cluster.admin(&["file", "class", "--set", "single", &top.to_string_lossy()])?;
    tree::add_unpacked(&top, 20, 1)?;
    write_tree(&top.join("small"), 40, 2)?;
    let doubled = write_tree(&cluster.mount_point().join("double"), 40, 3)?;
    let single = tree::digest(&top)?;
    cluster.remount()?;
    let spare_port = context.options_for(1).port_base;
    step(&options, "hardware: idle disks", || rest(&cluster))?;
    step(&options, "hardware: a clone", || refuse_clone(&mut cluster, spare_port))?;
    step(&options, "hardware: a new address", || change_address(&mut cluster, spare_port))?;
    step(&options, "hardware: a moved disk", || adopt_disk(&mut cluster))?;
    cluster.remount()?;
    expect_tree(&top, &single)?;
    expect_tree(&cluster.mount_point().join("double"), &doubled)?;
    cluster.admin(&["fsck"])?;
    Ok(Outcome::Passed)
}

fn disk(cluster: &Cluster, server: &str) -> PathBuf {
    cluster.data().join(server).join("disk")
}

fn health(cluster: &Cluster) -> Result<String> {
    Ok(shell::finish(&mut cluster.mooseng(&["health"]), LIMIT)?.stdout)
}

/// Returns when anything below a path last changed.
fn last_change(path: &Path) -> Option<SystemTime> {
    let below = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| last_change(&entry.path()));
    below.max().flatten().max(path.metadata().and_then(|it| it.modified()).ok())
}

/// Nothing writes to the disks of an idle cluster.
fn rest(cluster: &Cluster) -> Result<()> {
    wait::until(LIMIT, "the disks to rest", || {
        let disks = (1..=cluster.chunkservers()).map(|it| disk(cluster, &format!("chunkserver-{it}")));
        let last = disks.filter_map(|it| last_change(&it)).max().context("no disk")?;
        Ok(last.elapsed().is_ok_and(|it| it >= STILL))
    })
}

/// Returns a configuration with another port.
fn listening_on(config: &str, port: u16) -> String {
    let others = config.lines().filter(|line| !line.starts_with("listen ="));
    others.chain([&format!("listen = \"127.0.0.1:{port}\"\n")[..]]).collect::<Vec<_>>().join("\n")
}

fn refuse_clone(cluster: &mut Cluster, port: u16) -> Result<()> {
    let (original, clone) = (cluster.data().join(SERVER), cluster.data().with_extension("clone"));
    let copy = |_: &Cluster| shell::stdout(Command::new("cp").arg("-a").arg(&original).arg(&clone)).map(drop);
    cluster.replace(SERVER, copy)?;
    eventually("the original to return", || cluster.admin(&["health"]))?;
    let config = clone.join("config.toml");
    let text = fs::read_to_string(&config)?.replace(&*original.to_string_lossy(), &clone.to_string_lossy());
    fs::write(&config, listening_on(&text, port))?;
    let expect_refusal = |cluster: &Cluster| {
        let done = shell::finish(&mut cluster.daemon("chunkserver", &config), LIMIT)?;
        ensure!(done.status.code() == Some(2) && done.stderr.contains("as a clone"), "{}", done.stderr);
        Ok(())
    };
    expect_refusal(cluster)?;
    let findings = health(cluster)?;
    ensure!(findings.contains("SERVER_CLONED") && findings.contains(&format!(":{port}")), "{findings}");
    cluster.replace(SERVER, expect_refusal).context("the clone starts while its original restarts")
}

fn change_address(cluster: &mut Cluster, port: u16) -> Result<()> {
    let config = cluster.config(SERVER);
    fs::write(&config, listening_on(&fs::read_to_string(&config)?, port + 1))?;
    cluster.kill(SERVER)?;
    cluster.restart(SERVER)?;
    wait::until(LIMIT, "the new address", || {
        let listed = cluster.admin(&["cluster", "status"])?;
        Ok(listed.contains(&format!(":{}", port + 1)) && Chunks::query(cluster)?.is_healed())
    })
}

fn adopt_disk(cluster: &mut Cluster) -> Result<()> {
    let (moved, config) = (disk(cluster, SERVER), cluster.config(ADOPTER));
    let add = ["disk", "add", &moved.to_string_lossy(), "--config", &config.to_string_lossy()];
    cluster.refuses(&add, "in use").context("the disk of a running server")?;
    cluster.kill(SERVER)?;
    wait::until(LIMIT, "missing chunks", || Ok(health(cluster)?.contains("CHUNKS_MISSING")))?;
    cluster.admin(&add)?;
    cluster.admin_eventually(&["server", "remove", SERVER])?;
    cluster.replace(ADOPTER, |_| Ok(()))?;
    wait::until(LIMIT, "all chunks to be healthy", || Ok(Chunks::query(cluster)?.is_healed()))
}
