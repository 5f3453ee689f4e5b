//! Tombstones wait for every member, and a removed member has no further effect.

use std::fs;

use anyhow::{Result, ensure};

use super::{EAST, Load, NORTH, WEST, converge, create, during, expect_absent, expect_versions};
use crate::regions::{Fault, Proxied, REGIONS, SharedDir};
use crate::suite::locks::holders::Holders;
use crate::suite::testbed::{eventually, expect_tree, write_synced, write_to_trash, write_tree};

fn wait_for_collection(regions: &Proxied, shared: &SharedDir, members: &[&str]) -> Result<()> {
    members.iter().try_for_each(|region| {
        shared.wait_for(regions, region, "the collection", |it| it.tombstones == Some(0)).map(drop)
    })
}

pub(super) fn tombstones(regions: &mut Proxied, load: Load) -> Result<()> {
    let shared = create(regions, "tombstones")?;
    let tree = shared.directory(EAST).join("tree");
    let paths = write_tree(&tree, load.files, load.seed)?.len() as u64 + 1;
    shared.sync_remote(regions, EAST)?;
    during(regions, &[Fault::Isolate(NORTH)], |regions| {
        fs::remove_dir_all(&tree)?;
        [EAST, WEST].iter().try_for_each(|region| {
            shared.wait_for(regions, region, "all tombstones", |it| it.tombstones == Some(paths)).map(drop)
        })
    })?;
    converge(regions, &shared)?;
    wait_for_collection(regions, &shared, &REGIONS)?;
    converge(regions, &shared)?;
    expect_absent(&tree)
}

pub(super) fn eviction(regions: &mut Proxied, load: Load) -> Result<()> {
    let shared = create(regions, "eviction")?;
    let [east, west, north] = REGIONS.map(|region| shared.directory(region));
    let kept = write_tree(&north.join("kept"), load.files, load.seed)?;
    write_synced(&north.join("deleted"), b"old")?;
    shared.sync_remote(regions, NORTH)?;
    let evicted = shared.status(regions, NORTH)?.cell;

    during(regions, &[Fault::Isolate(NORTH)], |regions| {
        fs::remove_file(east.join("deleted"))?;
        shared.wait_for(regions, EAST, "the tombstone", |it| it.tombstones == Some(1))?;
        shared.command(regions, "remove", NORTH, &["--force", "--yes"])?;
        wait_for_collection(regions, &shared, &[EAST, WEST])?;
        write_synced(&north.join("deleted"), b"edited")?;
        write_synced(&north.join("unshipped"), b"new")
    })?;
    write_synced(&east.join("later"), b"later")?;
    eventually("north to use another member", || expect_versions(&north, "later", &["later"]))?;

    eventually("north to be added", || shared.command(regions, "add", NORTH, &super::EVERY_SECOND))?;
    shared.wait_until_used(regions, NORTH)?;
    ensure!(shared.status(regions, NORTH)?.cell != evicted, "the evicted cell has returned");
    write_synced(&north.join("returned"), b"returned")?;
    converge(regions, &shared)?;
    expect_tree(&north.join("kept"), &kept)?;
    expect_versions(&east, "returned", &["returned"])?;
    ["deleted", "unshipped"].iter().try_for_each(|name| expect_absent(&east.join(name)))?;

    // Without --force, a removal loses nothing, not even unsynced data.
    write_to_trash(&regions.cluster, &west.join("trashed"), b"only here")?;
    let refused = shared.command(regions, "remove", WEST, &[]).map_err(|error| format!("{error:#}"));
    ensure!(refused.as_ref().is_err_and(|it| it.contains("trash purge")), "with a trash: {refused:?}");
    regions.cluster.admin(&["trash", "purge", &west.to_string_lossy()])?;
    let holders = Holders::start(&west)?;
    fs::write(west.join("last"), b"last")?;
    shared.command(regions, "remove", WEST, &[])?;
    holders.expect_fenced()?;
    [east, north]
        .iter()
        .try_for_each(|top| eventually("the last file", || expect_versions(top, "last", &["last"])))
}
