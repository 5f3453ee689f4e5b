//! A mirror's disks write in proportion to the changes, also once its stacks of patches are full.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use anyhow::{Result, ensure};

use super::{EVERY_SECOND, Load, expect_mirrored};
use crate::random::Random;
use crate::regions::{AWAY, HOME, Mirrored, Proxied};
use crate::suite::testbed::write_synced;

const FILE_BYTES: u64 = 16 << 20;
/// More than a stack has patches.
const ROUNDS: u64 = 20;
/// For the two blocks of a round: their copies in both regions, their merges, and the sidecars.
const WRITTEN_MAX: u64 = 2 << 20;

pub(super) fn run(regions: &mut Proxied, load: Load) -> Result<()> {
    let (cell, mut random) = (Mirrored::create(regions, "patches")?, Random::seeded(load.seed));
    let path = cell.directory(HOME).join("file");
    write_synced(&path, &random.bytes(FILE_BYTES as usize))?;
    cell.add_mirror(regions, &EVERY_SECOND)?;
    expect_mirrored(regions, &cell, HOME, AWAY)?;

    let (file, before) = (File::options().write(true).open(&path)?, regions.cluster.chunkserver_writes()?);
    for round in 0..ROUNDS {
        if round == ROUNDS - 2 {
            file.set_len(FILE_BYTES - 1_000_000)?;
        }
        file.write_all_at(&random.bytes(100), FILE_BYTES + round * 100)?;
        file.write_all_at(&random.bytes(100), random.below(FILE_BYTES))?;
        file.sync_all()?;
        cell.sync_remote(regions, HOME)?;
    }
    let written = regions.cluster.chunkserver_writes()? - before;
    expect_mirrored(regions, &cell, HOME, AWAY)?;
    ensure!(
        written < ROUNDS * WRITTEN_MAX,
        "{ROUNDS} rounds of 200 bytes made the chunkservers write {written}"
    );
    Ok(())
}
