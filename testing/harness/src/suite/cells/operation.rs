//! The administration of a cluster with cells: upgrade, fsck, trash, classes, rolling restart and drain.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use mooseng_types::FormatVersion;
use serde::Deserialize;

use super::{SOLO, TRIO};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::random::Random;
use crate::suite::load::Load;
use crate::suite::testbed::{eventually, expect_tree, write_synced, write_tree};
use crate::suite::{Context, smoke, upgrade};

/// A cluster of the last format version without cells refuses them until `cluster upgrade`.
pub(super) fn upgrade(cluster: &mut Cluster) -> Result<()> {
    let daemons = upgrade::bootstrap_at_version(cluster, u32::from(FormatVersion::CELLS.raw()) - 1)?;
    let old = cluster.mount_point().join("old");
    let written = write_tree(&old, 10, 1)?;
    cluster.stop()?;
    daemons.iter().try_for_each(|name| upgrade::emulate_new_release(cluster, name))?;
    cluster.launch()?;
    cluster.refuses(&["cell", "create", SOLO], "cluster upgrade")?;
    cluster.admin_eventually(&["cluster", "upgrade"])?;
    expect_tree(&old, &written)
}

/// Each cell is checked by itself, and all of them by default.
pub(super) fn fsck(cluster: &Cluster, seed: u64) -> Result<()> {
    #[derive(Deserialize)]
    struct Report {
        inodes: usize,
    }
    let count = |cell: &[&str]| {
        Ok::<_, anyhow::Error>(cluster.admin_json::<Report>(&[cell, &["fsck"]].concat())?.inodes)
    };
    let counts =
        || Ok::<_, anyhow::Error>([count(&["--cell", SOLO])?, count(&["--cell", TRIO])?, count(&[])?]);
    let [solo, trio, all] = counts()?;
    let added = 1 + write_tree(&cluster.mount_point().join("trio/fsck"), 20, seed)?.len();
    let found = counts()?;
    ensure!(
        found == [solo, trio + added, all + added],
        "after {added} creates in {TRIO}, fsck counts {found:?} objects, and before {:?}",
        [solo, trio, all]
    );
    Ok(())
}

pub(super) fn trash(cluster: &Cluster) -> Result<()> {
    smoke::trash::run(cluster, &cluster.mount_point().join("trio"), 20)
}

/// A class of the cluster applies in a cell, as do its changes, and it cannot be removed while a cell uses it.
pub(super) fn classes(cluster: &Cluster) -> Result<()> {
    let file = cluster.mount_point().join("solo/classified");
    let path = file.to_string_lossy();
    let wait_for_copies = |count: usize| {
        eventually(&format!("{count} copies"), || {
            let holders = cluster.holders(&file)?;
            ensure!(holders.len() == count, "the file is on {holders:?}");
            Ok(())
        })
    };
    fs::write(&file, "")?;
    cluster.admin(&["class", "create", "varied", "--keep", "1"])?;
    cluster.admin(&["file", "class", "--set", "varied", &path])?;
    write_synced(&file, &[3; 100_000])?;
    wait_for_copies(1)?;
    cluster.admin(&["class", "change", "varied", "--keep", "3"])?;
    wait_for_copies(3)?;
    cluster.refuses(&["class", "remove", "varied"], "varied")?;
    cluster.admin(&["file", "class", "--set", "default", &path])?;
    cluster.admin_eventually(&["class", "remove", "varied"])
}

/// No program in any cell sees an error or loses data while all servers restart.
pub(super) fn restart(context: &Context, cluster: &Cluster, seed: u64) -> Result<()> {
    let directories = ["load", "solo/load", "trio/load"].map(|name| cluster.mount_point().join(name));
    let mut load = Load::start(context, directories.into(), &mut Random::seeded(seed))?;
    // The programs in the cell with one voter wait while it restarts, which needs `--force`.
    let restart = &mut cluster.mooseng(&["cluster", "restart", "--rolling", "--force"]);
    let restarted = crate::shell::stdout(restart).and_then(|_| load.check());
    load.finish().and(restarted)
}

/// A drained chunkserver has no copy of any cell, and can be removed.
pub(super) fn drain(cluster: &Cluster, seed: u64) -> Result<()> {
    let names = ["solo/drain", "trio/drain"];
    let top = cluster.mount_point();
    let written =
        names.iter().map(|name| write_tree(&top.join(name), 10, seed)).collect::<Result<Vec<_>>>()?;
    let server = cluster.holders(&top.join("trio/drain/large"))?.pop_first().context("a file has no copy")?;
    cluster.admin(&["server", "drain", &server, "--wait"])?;
    for name in names {
        let mut holders = cluster.holders(&top.join(name).join("large"))?;
        holders.remove(&server);
        ensure!(holders.len() == 2, "{server} is drained, but the other copies of {name} are on {holders:?}");
    }
    cluster.kill(&server)?;
    cluster.admin_eventually(&["server", "remove", &server])?;
    let fresh = ExtraMount::start(cluster, "mount-drain", "")?;
    for (name, written) in names.iter().zip(&written) {
        expect_tree(&fresh.point().join(name), written)?;
    }
    fresh.stop()
}
