//! A round continues after `kill -9` of either side's master or chunkservers, and after a cut link.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result};

use super::{CHUNKSERVERS, EVERY_SECOND, Load, expect_mirrored};
use crate::random::Random;
use crate::regions::{AWAY, Fault, HOME, Mirrored, Proxied, REGIONS, Stretched as _, number};
use crate::suite::testbed::write_synced;

/// With the limit of 1 MiB/s, a round lasts long enough to be seen in the status and interrupted.
const FILES: usize = 6;
const FILE_BYTES: usize = 512 << 10;

#[derive(Clone, Copy, Debug)]
enum Victim {
    Master(&'static str),
    Chunkservers(&'static str),
    Link,
}

pub(super) fn run(regions: &mut Proxied, load: Load) -> Result<()> {
    use Victim::{Chunkservers, Link, Master};
    let cell = Mirrored::create(regions, "resume")?;
    cell.add_mirror(regions, &[&EVERY_SECOND[..], &["--bandwidth", "1MiB"]].concat())?;
    let mut random = Random::seeded(load.seed);
    for _ in 0..load.rounds {
        for victim in [Master(HOME), Master(AWAY), Chunkservers(HOME), Chunkservers(AWAY), Link] {
            interrupt(regions, &cell, victim, &mut random).with_context(|| format!("{victim:?}"))?;
            println!("mirrors: the round resumed: {victim:?}");
        }
    }
    Ok(())
}

fn interrupt(regions: &mut Proxied, cell: &Mirrored, victim: Victim, random: &mut Random) -> Result<()> {
    let file = |number: usize| cell.directory(HOME).join(number.to_string());
    cell.wait_for(regions, AWAY, "the end of the last round", |it| it.bytes_to_do == 0)?;
    (0..FILES).try_for_each(|number| write_synced(&file(number), &random.bytes(FILE_BYTES)))?;
    cell.wait_for(regions, AWAY, "a round in progress", |it| it.bytes_to_do > 0)?;
    // The round probably still needs this chunk, which must then be cloned.
    let last = File::options().write(true).open(file(FILES - 1))?;
    last.write_all_at(&random.bytes(5000), 100).and_then(|()| last.sync_all())?;
    drop(last);
    let names: Vec<_> = match victim {
        Victim::Master(region) => vec![format!("master-{}", number(region))],
        Victim::Chunkservers(region) => {
            let numbers = (number(region)..=CHUNKSERVERS as usize).step_by(REGIONS.len());
            numbers.map(|number| format!("chunkserver-{number}")).collect()
        }
        Victim::Link => {
            regions.begin(Fault::Cut(HOME, AWAY))?;
            let is_stalled = |it: &crate::regions::MirrorStatus| it.recovery_point_age_ms > Some(6000);
            let stalled = cell.wait_for(regions, AWAY, "an aging recovery point", is_stalled);
            regions.end(Fault::Cut(HOME, AWAY))?;
            stalled.map(|_| Vec::new())?
        }
    };
    names.iter().try_for_each(|name| regions.cluster.kill(name))?;
    names.iter().try_for_each(|name| regions.start_daemon(name))?;
    expect_mirrored(regions, cell, HOME, AWAY)
}
