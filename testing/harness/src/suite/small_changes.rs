//! The disks of other regions write in proportion to the changes of a file, also once their stacks of patches are full.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Result, ensure};

use super::steps::{EVERY_SECOND, Load};
use crate::random::Random;
use crate::regions::{AWAY, HOME, Mirrored, Proxied, SharedDir};
use crate::shell;

/// The data in each of the file's two chunks. Only the second changes.
const DATA_BYTES: u64 = 8 << 20;
const SECOND_CHUNK: u64 = 64 << 20;
/// The edits for each round of the load. Those of a full run are more than a stack has patches.
const EDITS: u64 = 6;
/// For the two blocks of a round: their copies in all regions, their merges, and the sidecars.
const WRITTEN_MAX: u64 = 3 << 20;

pub(super) fn mirrored(regions: &mut Proxied, load: Load) -> Result<()> {
    let cell = Mirrored::create(regions, "patches")?;
    cell.add_mirror(regions, &EVERY_SECOND)?;
    let (home, away, ship) = (cell.directory(HOME), cell.directory(AWAY), || cell.sync_remote(regions, HOME));
    run(regions, load, [&home, &away], ship)?;

    // The source is a stack too, and the new patch is small enough to be fetched in a batch.
    shell::stdout(regions.cluster.mooseng(&["clone"]).args([home.join("file"), home.join("clone")]))?;
    ship()?;
    let file = File::options().write(true).open(home.join("file"))?;
    file.write_all_at(&[1; 1 << 16], SECOND_CHUNK)?;
    file.sync_all()?;
    ship()?;
    ensure!(fs::read(home.join("file"))? == fs::read(away.join("file"))?, "the first block differs");
    Ok(())
}

pub(super) fn shared(regions: &mut Proxied, load: Load) -> Result<()> {
    let shared = SharedDir::create(regions, "patches", &EVERY_SECOND)?;
    run(regions, load, [&shared.directory(HOME), &shared.directory(AWAY)], || {
        shared.sync_remote(regions, HOME)
    })
}

fn run(regions: &Proxied, load: Load, [home, away]: [&Path; 2], ship: impl Fn() -> Result<()>) -> Result<()> {
    let (file, mut random) = (File::create(home.join("file"))?, Random::seeded(load.seed));
    for start in [0, SECOND_CHUNK] {
        file.write_all_at(&random.bytes(DATA_BYTES as usize), start)?;
    }
    file.sync_all()?;
    ship()?;

    let (end, before) = (SECOND_CHUNK + DATA_BYTES, regions.cluster.chunkserver_writes()?);
    let rounds = EDITS * u64::from(load.rounds);
    for round in 0..rounds {
        if round == rounds - 2 {
            file.set_len(end - 1_000_000)?;
        }
        file.write_all_at(&random.bytes(100), end + round * 100)?;
        file.write_all_at(&random.bytes(100), SECOND_CHUNK + random.below(DATA_BYTES))?;
        file.sync_all()?;
        ship()?;
    }
    let written = regions.cluster.chunkserver_writes()? - before;
    ensure!(fs::read(home.join("file"))? == fs::read(away.join("file"))?, "the regions differ");
    ensure!(
        written < rounds * WRITTEN_MAX,
        "{rounds} rounds of 200 bytes made the chunkservers write {written}"
    );
    Ok(())
}
