//! Measures EC4+2 on real servers: bytes stored per file byte, and bytes read to rebuild two lost shards.

use std::path::Path;
use std::{fs, io};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{Coded, LIMIT, name};
use crate::cluster::{Cluster, Options};
use crate::random::Random;
use crate::suite::erasure_coding::read_direct;
use crate::{shell, tree, wait};

const SERVERS: u32 = 8;
/// One chunk.
const LENGTH: u64 = 64 << 20;
const SHARD_BYTES: u64 = LENGTH / 4;

pub(super) fn costs(options: Options, random: &mut Random) -> Result<()> {
    let options = Options { chunkservers: SERVERS, ..options };
    let mut coded = Coded::start(&options, (4, 2), random.bytes(LENGTH as usize))?;
    let (cluster, file) = (&coded.cluster, options.mount.join("0"));
    let stored = |index| stored_bytes(&options.data.join(name(index)).join("disk"));
    let stored: Vec<u64> = (0..SERVERS).map(stored).collect::<io::Result<_>>()?;
    let ratio = stored.iter().sum::<u64>() as f64 / LENGTH as f64;
    println!("shard_loss: 4+2 stores {ratio:.4} bytes for each byte");
    ensure!((1.5..1.55).contains(&ratio), "expected 1.5 plus checksums: {stored:?}");

    let holders: Vec<String> =
        (0..).zip(stored).filter(|(_, bytes)| *bytes >= SHARD_BYTES).map(|(index, _)| name(index)).collect();
    holders[..2].iter().try_for_each(|server| cluster.kill(server))?;
    wait::until(LIMIT, "four shards to be read", || Ok(sent_bytes(cluster)? >= LENGTH))?;
    coded.await_all_shards(&file)?;
    let read = sent_bytes(cluster)? as f64 / SHARD_BYTES as f64;
    println!("shard_loss: 4+2 reads {read:.2} shards to rebuild two");
    ensure!(read < 6.0, "a single pass should read 4 shards");
    holders[2..4].iter().try_for_each(|server| cluster.kill(server))?;
    ensure!(read_direct(&file)? == coded.content, "the rebuilt shards decode to wrong data");
    coded.cluster.kill_all();
    Ok(fs::remove_dir_all(&options.data)?)
}

/// Returns the space that a disk uses, without its probe, which grows to 1 MiB whenever the machine is slow.
fn stored_bytes(disk: &Path) -> io::Result<u64> {
    let probe = fs::metadata(disk.join("incoming/probe")).map_or(0, |file| file.len());
    Ok(tree::disk_bytes(disk)?.saturating_sub(probe))
}

/// Returns the bytes that all chunkservers have sent for reads.
fn sent_bytes(cluster: &Cluster) -> Result<u64> {
    let output = shell::finish(&mut cluster.mooseng(&["cluster", "status", "--json"]), LIMIT)?.stdout;
    let status: Value = serde_json::from_str(&output)?;
    let servers = status["servers"].as_array().context("a status without servers")?;
    Ok(servers.iter().filter_map(|server| server["door"]["sent_bytes"].as_u64()).sum())
}
