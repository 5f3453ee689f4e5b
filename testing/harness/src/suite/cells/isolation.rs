//! A region that is cut off works in its own cell, also after all its daemons were killed.

use std::fs;

use anyhow::{Context as _, Result};

use crate::regions::{Fault, Proxied, Stretched as _};
use crate::suite::testbed::{expect_tree, write_synced, write_tree};

/// The cell's parent is a directory of the root cell, which has no leader in the isolated region.
const CELL: &str = "sites/east";

pub(super) fn run(regions: &mut Proxied, files: usize, seed: u64) -> Result<()> {
    let [home, away] = ["east", "west"].map(|region| regions.mount_point(region));
    fs::create_dir(home.join("sites"))?;
    regions.cluster.admin(&["cell", "create", &format!("/{CELL}"), "--region", "east"])?;
    let cell = home.join(CELL);
    let before = write_tree(&cell.join("before"), files, seed)?;

    regions.begin(Fault::Isolate("east"))?;
    let mut isolated = || {
        // Once the others have declared the loss, no lease of the root cell is left in the region.
        regions.wait_for("west", "the loss to be declared", &|it| it.degraded.as_deref() == Some("east"))?;
        write_synced(&away.join("while-east-is-away"), &[1; 100_000])?;
        expect_tree(&cell.join("before"), &before)?;
        let during = write_tree(&cell.join("during"), files, seed ^ 1)?;
        println!("cells: the isolated region works in its cell");

        regions.kill_daemons("east")?;
        regions.start_daemons("east")?;
        expect_tree(&cell.join("before"), &before).context("after the restart")?;
        expect_tree(&cell.join("during"), &during).context("after the restart")?;
        fs::rename(cell.join("before"), cell.join("renamed"))?;
        write_tree(&cell.join("restarted"), files, seed ^ 2)?;
        crate::tree::digest(&cell)
    };
    let written = isolated();
    regions.end(Fault::Isolate("east"))?;
    let written = written?;

    regions.wait_protected()?;
    expect_tree(&away.join(CELL), &written)?;
    // The mount that started without the root cell now reaches it.
    anyhow::ensure!(
        fs::read(home.join("while-east-is-away"))? == [1; 100_000],
        "a file of the root cell differs"
    );
    write_synced(&home.join("east-is-back"), b"content")
}
