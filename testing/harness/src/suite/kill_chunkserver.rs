//! Kills one chunkserver during a long write and another during a long read. Neither caller may see an error or wait
//! for a timeout.

use std::fs::File;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::stream::{self, MIB, StreamResult};
use super::testbed::write_synced;
use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::random::Random;
use crate::stall::Timeout;

/// The limit for any call in a timed run. Calls usually take a fraction of a second.
const STALL_MAX: Duration = Duration::from_secs(5);

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mib = context.scale(256, 1024);
    let mut cluster = context.cluster()?;
    let first = cluster.mount_point().join("written-while-one-dies");
    let written = stream::write(&first, mib, 1, || cluster.kill("chunkserver-1"))
        .with_context(|| cluster.log_tails())?;
    expect_no_stall(&cluster, "write", &written)?;
    cluster.remount()?;
    let back = stream::read(&first, mib, || Ok(())).with_context(|| cluster.log_tails())?;
    expect_hash("the file written while a chunkserver died", &written, &back)?;
    // With all three servers back, a second file has all its copies when the next one dies. The first file may have
    // fewer, so it is deleted.
    std::fs::remove_file(&first)?;
    cluster.stop()?;
    cluster.launch()?;
    let second = cluster.mount_point().join("read-while-one-dies");
    let written = stream::write(&second, mib, 2, || Ok(()))?;
    cluster.remount()?;
    let back =
        stream::read(&second, mib, || cluster.kill("chunkserver-2")).with_context(|| cluster.log_tails())?;
    expect_no_stall(&cluster, "read", &back)?;
    expect_hash("the file read while a chunkserver died", &written, &back)?;
    cluster.stop()?;
    cluster.launch()?;
    read_through_sockets(&mut cluster).with_context(|| cluster.log_tails())?;
    Ok(Outcome::Passed)
}

/// Kills the server that a reader uses. The reads above are short-circuited, and so hardly notice a server's death. These
/// go backwards, because read-ahead would meet the dead connection in their place.
fn read_through_sockets(cluster: &mut Cluster) -> Result<()> {
    const PIECES: usize = 16;
    let (path, content) =
        (cluster.mount_point().join("read-remotely"), Random::seeded(3).bytes(PIECES * MIB));
    write_synced(&path, &content)?;
    cluster.remount_with("local_reads", "false")?;
    let file = File::open(&path)?;
    for (number, piece) in content.chunks(MIB).enumerate().rev() {
        if number == PIECES / 2 {
            cluster.kill(&most_read_server(cluster)?)?;
        }
        let read = stream::read_window(&file, (number * MIB) as u64, 4096)?;
        ensure!(read == piece[..4096], "MiB {number} has other content");
    }
    Timeout::Request.expect_none(cluster.data()).context("the remote read")
}

fn most_read_server(cluster: &Cluster) -> Result<String> {
    let mut reads = Vec::new();
    for name in (1..=cluster.chunkservers()).map(|number| format!("chunkserver-{number}")) {
        reads.extend(cluster.scrape(&name)?.requests().remove("ReadChunk").map(|count| (count, name)));
    }
    Ok(reads.into_iter().max().context("no server was read from")?.1)
}

fn expect_no_stall(cluster: &Cluster, what: &str, streamed: &StreamResult) -> Result<()> {
    let (stall, sync) = (streamed.stall.as_millis(), streamed.sync.as_millis());
    println!(
        "kill_chunkserver: longest stall of one call in the {what}: {stall} ms; the sync after it: {sync} ms"
    );
    Timeout::Request.expect_none(cluster.data()).with_context(|| format!("the {what}"))?;
    if streamed.stall > crate::stall::limit(STALL_MAX) {
        bail!("a {what} stalled for {stall} ms when a chunkserver died");
    }
    Ok(())
}

fn expect_hash(what: &str, written: &StreamResult, back: &StreamResult) -> Result<()> {
    if written.hash != back.hash {
        bail!("{what}: written as {}, read as {}", written.hash, back.hash);
    }
    Ok(())
}
