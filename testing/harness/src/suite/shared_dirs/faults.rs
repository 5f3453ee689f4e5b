//! Members converge after cut links and crashes.

use std::fs;

use anyhow::{Context as _, Result};

use super::{
    ALL_LINKS, EAST, EVERY_SECOND, Load, NORTH, converge, create, during, expect_absent, expect_versions,
};
use crate::random::Random;
use crate::regions::{Fault, Proxied, REGIONS, SharedDir, daemons};
use crate::suite::testbed::{eventually, expect_tree, write_synced, write_tree};

/// Every region writes while all links are cut.
pub(super) fn partition(regions: &mut Proxied, load: Load) -> Result<()> {
    let shared = create(regions, "partition")?;
    let written = during(regions, &ALL_LINKS, |regions| {
        let write =
            |(salt, region)| write_tree(&shared.directory(region).join(region), load.files, load.seed ^ salt);
        let written = (0..).zip(REGIONS).map(write).collect::<Result<Vec<_>>>()?;
        let top = shared.directory(EAST);
        regions
            .cluster
            .refuses(&["sync", "--remote", "--timeout", "2s", &top.to_string_lossy()], "timed out")?;
        expect_absent(&shared.directory(NORTH).join(EAST))?;
        Ok(written)
    })?;
    converge(regions, &shared)?;
    REGIONS
        .iter()
        .zip(&written)
        .try_for_each(|(region, tree)| expect_tree(&shared.directory(EAST).join(region), tree))
}

/// Two regions without a link converge through the third.
pub(super) fn relay(regions: &mut Proxied, load: Load) -> Result<()> {
    let shared = create(regions, "relay")?;
    let (east, north) = (shared.directory(EAST), shared.directory(NORTH));
    during(regions, &[Fault::Cut(EAST, NORTH)], |_| {
        let tree = write_tree(&east.join("tree"), load.files, load.seed)?;
        write_synced(&north.join("file"), b"north")?;
        eventually("the tree in north", || expect_tree(&north.join("tree"), &tree))?;
        eventually("the file in east", || expect_versions(&east, "file", &["north"]))?;
        fs::remove_dir_all(north.join("tree"))?;
        write_synced(&east.join("file"), b"east")?;
        eventually("the removal in east", || expect_absent(&east.join("tree")))?;
        eventually("the edit in north", || expect_versions(&north, "file", &["east"]))
    })?;
    // The direct rounds have old bases, and must revive nothing.
    converge(regions, &shared)?;
    expect_absent(&east.join("tree"))?;
    expect_versions(&east, "file", &["east"])
}

/// A region's master, and then its chunkservers, are killed while it fetches and serves rounds.
pub(super) fn crashes(regions: &mut Proxied, load: Load) -> Result<()> {
    let shared =
        SharedDir::create(regions, "crashes", &[&EVERY_SECOND[..], &["--bandwidth", "512KiB"]].concat())?;
    let mut random = Random::seeded(load.seed);
    let first = random.index(REGIONS.len());
    for (round, region) in (0..load.rounds).zip(REGIONS.into_iter().cycle().skip(first)) {
        let names = daemons(region);
        for victims in [&names[..1], &names[1..3]] {
            let name = format!("{round}-{}", victims[0]);
            crash(regions, &shared, region, victims, &name, &mut random).with_context(|| name.clone())?;
        }
    }
    Ok(())
}

fn crash(
    regions: &mut Proxied,
    shared: &SharedDir,
    region: &str,
    victims: &[String],
    name: &str,
    random: &mut Random,
) -> Result<()> {
    /// At the limit, a round lasts long enough to be seen in the status.
    const FILES: usize = 4;
    const FILE_BYTES: usize = 384 << 10;
    shared.wait_for(regions, region, "idle rounds", |it| it.sources.iter().all(|it| it.bytes_to_do == 0))?;
    let mut written = Vec::new();
    for writer in REGIONS.into_iter().cycle().take(FILES * REGIONS.len()) {
        let (file, bytes) = (format!("{name}-{}", written.len()), random.bytes(FILE_BYTES));
        write_synced(&shared.directory(writer).join(&file), &bytes)?;
        written.push((file, bytes));
    }
    shared.wait_for(regions, region, "a round in progress", |it| {
        it.sources.iter().any(|it| it.bytes_to_do > 0)
    })?;
    victims.iter().try_for_each(|victim| regions.cluster.kill(victim))?;
    victims.iter().try_for_each(|victim| regions.start_daemon(victim))?;
    converge(regions, shared)?;
    written.iter().try_for_each(|(file, bytes)| expect_versions(&shared.directory(region), file, &[bytes]))
}
