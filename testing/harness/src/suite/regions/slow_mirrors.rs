//! A cell with three voters and two mirrors, over links of 10 Mbit/s: elections during a round, a small change to a
//! large file, and both kinds of promotion.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::deployment::Deployment;
use crate::random::Random;
use crate::regions::{AWAY, Fault, HOME, Mirrored, REGIONS, Stretched as _};
use crate::suite::testbed::{eventually, expect_tree, write_synced, write_tree};
use crate::tree;

pub(super) const RATE: &str = "10mbit";
const THIRD: &str = REGIONS[2];
/// The root cell keeps its majority without any one region.
const MASTERS: [&str; 7] = [HOME, AWAY, THIRD, HOME, AWAY, HOME, AWAY];
/// It occupies a link for half a minute.
const LARGE_BYTES: usize = 36 << 20;
const FILES: usize = 20;

pub(super) fn run(cluster: &mut Deployment, seed: u64) -> Result<()> {
    cluster.start_stretched(&MASTERS)?;
    let cell = Mirrored::create(cluster, "slow")?;
    let top = |region: &str| cell.directory(region).join("tree");
    let expect_mirrored = |cluster: &Deployment, primary: &str| {
        cell.sync_remote(cluster, primary)?;
        let expected = tree::digest(&top(primary))?;
        REGIONS.into_iter().try_for_each(|region| expect_tree(&top(region), &expected))
    };
    write_tree(&top(HOME), FILES, seed)?;
    write_synced(&top(HOME).join("image"), &Random::seeded(seed).bytes(LARGE_BYTES))?;
    [AWAY, THIRD].into_iter().try_for_each(|region| cell.command(cluster, "add", region, &[]))?;
    cell.wait_for(cluster, AWAY, "a round in progress", |it| it.bytes_to_do > 0)?;
    for region in [HOME, AWAY] {
        let leader = eventually("a leader", || leader_of_three(cluster, region))?;
        cluster.crash(&leader)?;
    }
    [AWAY, THIRD].into_iter().try_for_each(|region| cell.wait_until_used(cluster, region))?;
    expect_mirrored(cluster, HOME).context("after the elections")?;

    let before = cluster.sent_bytes(HOME, AWAY)?;
    File::options().write(true).open(top(HOME).join("image"))?.write_all_at(b"changed", 1 << 20)?;
    cell.sync_remote(cluster, HOME)?;
    let sent = cluster.sent_bytes(HOME, AWAY)? - before;
    println!("regions_packets: the link carried {sent} bytes, heartbeats included, for one changed block");
    ensure!(sent < LARGE_BYTES as u64 / 10, "the unchanged blocks were sent too");

    cell.command(cluster, "promote", AWAY, &["--yes"])?;
    write_tree(&top(AWAY).join("planned"), FILES, seed)?;
    expect_mirrored(cluster, AWAY).context("after the planned promotion")?;

    let shipped = tree::digest(&top(AWAY))?;
    cluster.begin(Fault::Kill(AWAY))?;
    cell.command(cluster, "promote", THIRD, &["--force", "--yes"])?;
    expect_tree(&top(THIRD), &shipped)?;
    write_tree(&top(THIRD).join("forced"), FILES, seed)?;
    cluster.end(Fault::Kill(AWAY))?;
    cell.wait_for(cluster, AWAY, "the failback", |it| !it.primary && it.complete)?;
    cell.wait_until_used(cluster, AWAY)?;
    expect_mirrored(cluster, THIRD).context("after the forced promotion")?;
    eventually("fsck", || cluster.run(HOME, &["fsck"])).map(drop)
}

/// Returns the leader of a region's cell, which must have three voters.
fn leader_of_three(cluster: &Deployment, region: &str) -> Result<String> {
    let list: Value = serde_json::from_str(&cluster.run(region, &["cell", "list", "--json"])?)?;
    let cell = list["cells"].as_array().into_iter().flatten().find(|it| it["region"] == region);
    let cell = cell.filter(|it| it["masters"].as_array().is_some_and(|masters| masters.len() == 3));
    cell.and_then(|it| it["leader"].as_str()).map(str::to_owned).with_context(|| list.to_string())
}
