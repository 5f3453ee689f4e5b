//! A planned promotion moves the snapshot schedules, and the former primary keeps its snapshots.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{EVERY_SECOND, Load, expect_mirrored};
use crate::regions::{AWAY, HOME, Mirrored, Proxied, Stretched as _};
use crate::suite::testbed::{eventually, write_synced};

pub(super) fn run(regions: &Proxied, _: Load) -> Result<()> {
    let cell = Mirrored::create(regions, "snapshots")?;
    let (home, away) = (cell.directory(HOME).join("d"), cell.directory(AWAY).join("d"));
    let path = format!("{}/d", cell.path);
    fs::create_dir(&home)?;
    write_synced(&home.join("file"), &[1; 100_000])?;
    cell.add_mirror(regions, &EVERY_SECOND)?;
    regions.run(HOME, &["snapshot", "create", &path, "kept"])?;
    regions.run(HOME, &["snapshot", "schedule", &path, "--every", "24h", "--last", "1"])?;

    cell.command(regions, "promote", AWAY, &["--yes"])?;
    let listed: Value = serde_json::from_str(&regions.run(AWAY, &["snapshot", "schedule", "--json"])?)?;
    let (schedules, primary) = (&listed["schedules"], cell.status(regions, AWAY)?.cell);
    ensure!(schedules[0]["cell"] == primary && schedules[1].is_null(), "the schedules are {schedules}");
    eventually("a write to the new primary", || write_synced(&away.join("file"), &[2; 100_000]))?;
    expect_mirrored(regions, &cell, AWAY, HOME)?;
    ensure!(fs::read(home.join(".snapshots/kept/file"))? == [1; 100_000], "a round has changed the snapshot");

    let check_removal = || cell.command(regions, "remove", HOME, &["--dry-run"]);
    eventually("the refusal to destroy the snapshots", || {
        let answer = format!("{:?}", check_removal());
        ensure!(answer.contains("its snapshots"), "{answer}");
        Ok(())
    })?;
    let former = cell.status(regions, HOME)?.cell.to_string();
    for entry in fs::read_dir(home.join(".snapshots"))?.collect::<Result<Vec<_>, _>>()? {
        let name = entry.file_name();
        regions.run(HOME, &["--cell", &former, "snapshot", "remove", &path, &name.to_string_lossy()])?;
    }
    eventually("the mirror to be removable", check_removal)
}
