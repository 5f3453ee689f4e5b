//! Adds labels, racks and storage classes to a cluster in use. No chunk may ever be missing, copies must move to the
//! right servers, and idle content must be archived and return when modified.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use super::testbed::eventually;
use super::{Context, Outcome};
use crate::chunks::Chunks;
use crate::cluster::Cluster;
use crate::tree;
use crate::{shell, wait};

const LIMIT: Duration = Duration::from_secs(90);
/// The label of each chunkserver, and its rack.
const PLACES: [(&str, &str); 4] = [("A", "left"), ("B", "right"), ("C", "left"), ("D", "right")];
const ARCHIVE_DELAY: &str = "6s";
/// After this time, modified content is due for the archive again.
const REWRITE_AFTER: Duration = Duration::from_secs(15);

/// The output of `mooseng server list --json`.
#[derive(Debug, Deserialize)]
struct Servers {
    servers: Vec<Server>,
}

#[derive(Debug, Deserialize)]
struct Server {
    name: String,
    rack: String,
}

/// The output of `mooseng file info --json`.
#[derive(Debug, Deserialize)]
struct File {
    #[serde(rename = "well")]
    healthy: bool,
    chunks: Vec<Chunk>,
}

#[derive(Debug, Deserialize)]
struct Chunk {
    copies: Vec<Copy>,
}

#[derive(Debug, Deserialize)]
struct Copy {
    name: String,
}

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut options = context.options();
    options.chunkservers = u32::try_from(PLACES.len())?;
    let mut cluster = Cluster::start(&options)?;
    let files = cluster.mount_point().join("files");
    fs::create_dir(&files)?;
    tree::generate(&files, 200, 6)?;
    tree::add_unpacked(&files, 40, 6)?;
    shell::stdout(Command::new("sync").arg("-f").arg(&files))?;
    let written = tree::digest(&files)?;
    wait_healed(&cluster)?;

    for (number, (label, rack)) in (1..).zip(PLACES) {
        let server = format!("chunkserver-{number}");
        let path = cluster.config(&server);
        let config = format!("labels = [\"{label}\"]\nrack = \"{rack}\"\n{}", fs::read_to_string(&path)?);
        fs::write(path, config)?;
        cluster.replace(&server, |_| Ok(()))?;
        wait::until(LIMIT, &format!("{server} to report its rack"), || is_in_rack(&cluster, &server, rack))?;
        wait_healed(&cluster).with_context(|| format!("after {server} got its label"))?;
    }
    println!("classes: all chunkservers have labels and racks now, and no chunk was missing meanwhile");

    let create = ["class", "create", "mixed", "--keep", "A,B", "--archive", "C,D"];
    let delay = ["--archive-delay", ARCHIVE_DELAY, "--archive-length-min", "0"];
    shell::stdout(&mut cluster.mooseng(&[&create[..], &delay].concat()))?;
    let file = files.join("large");
    fs::write(&file, vec![7; 3_000_000])?;
    let (dir, path) = (files.display().to_string(), file.display().to_string());
    shell::stdout(&mut cluster.mooseng(&["file", "class", "--set", "mixed", "-r", &dir]))?;
    wait_on(&cluster, &path, ["chunkserver-3", "chunkserver-4"], LIMIT, "its content to be archived")?;
    // The content stays out of the archive only for the delay, in which a busy machine may complete no query.
    eventually("modified content to leave the archive", || {
        fs::write(&file, vec![8; 3_000_000])?;
        wait_on(
            &cluster,
            &path,
            ["chunkserver-1", "chunkserver-2"],
            REWRITE_AFTER,
            "the goal for new content",
        )
    })?;
    println!("classes: idle content was archived, and moved back when modified");

    move_shards(&cluster, &file)?;
    println!("classes: shards followed the labels of their class");

    fs::remove_file(&file)?;
    cluster.remount()?;
    tree::expect_equal("files whose copies have moved", &written, &tree::digest(&files)?)?;
    Ok(Outcome::Passed)
}

/// Changes only the labels of an erasure-coded file's class, and drains its servers.
fn move_shards(cluster: &Cluster, file: &Path) -> Result<()> {
    let (path, content) = (file.display().to_string(), fs::read(file)?);
    cluster.admin(&["config", "set", super::erasure_coding::ENCODE_DELAY, "1s"])?;
    for (name, goal, third) in
        [("first", "@2+1,A+B,C", "chunkserver-3"), ("second", "@2+1,A+B,D", "chunkserver-4")]
    {
        cluster.admin(&["class", "create", name, "--keep", goal])?;
        cluster.admin(&["file", "class", "--set", name, &path])?;
        wait_on(cluster, &path, ["chunkserver-1", "chunkserver-2", third], LIMIT, goal)?;
    }
    let drains = [
        // Only the parity shard's server suits the drained data shard.
        ("@2+1,!C,*:strict", 1, [2, 3, 4]),
        // The servers of the data shards also match the parity shard.
        ("@2+1,!C,*:strict", 3, [1, 2, 4]),
        // No server matches.
        ("@2+1,E:strict", 4, [1, 2, 3]),
    ];
    for (goal, drained, left) in drains {
        cluster.admin(&["class", "change", "second", "--keep", goal, "--force"])?;
        let name = |number: u32| format!("chunkserver-{number}");
        cluster.admin(&["server", "drain", &name(drained), "--force"])?;
        wait_on(cluster, &path, left.map(name).each_ref().map(String::as_str), LIMIT, "a drained shard")?;
        cluster.admin(&["server", "drain", &name(drained), "--undo"])?;
    }
    ensure!(fs::read(file)? == content, "the moved shards have wrong bytes");
    Ok(())
}

fn is_in_rack(cluster: &Cluster, server: &str, rack: &str) -> Result<bool> {
    let output = shell::stdout(&mut cluster.mooseng(&["server", "list", "--json"]))?;
    let output: Servers = serde_json::from_str(&output).with_context(|| output.clone())?;
    Ok(output.servers.iter().any(|it| it.name == server && it.rack == rack))
}

/// Waits until every chunk is healthy; none may be missing meanwhile. Servers may not have reported a just-written
/// chunk yet.
fn wait_healed(cluster: &Cluster) -> Result<()> {
    wait::until(LIMIT, "all chunks to be healthy", || {
        let now = Chunks::query(cluster)?;
        ensure!(now.count("missing") == 0 || !now.is_settled(), "chunks are missing: {now:?}");
        Ok(now.is_healed())
    })
}

/// Waits until a file has its copies on these servers, and no others.
fn wait_on<const N: usize>(
    cluster: &Cluster,
    file: &str,
    servers: [&str; N],
    limit: Duration,
    what: &str,
) -> Result<()> {
    let mut last = String::new();
    let waited = wait::until(limit, what, || {
        last = shell::stdout(&mut cluster.mooseng(&["file", "info", "--json", file]))?;
        let file: File = serde_json::from_str(&last).with_context(|| last.clone())?;
        let on = |chunk: &Chunk| chunk.copies.iter().map(|copy| copy.name.clone()).collect::<BTreeSet<_>>();
        let wanted: BTreeSet<_> = servers.map(str::to_owned).into();
        Ok(file.healthy && !file.chunks.is_empty() && file.chunks.iter().all(|chunk| on(chunk) == wanted))
    });
    waited.with_context(|| format!("{}: {last}", Path::new(file).display()))
}
