//! The voters of cells: disjoint groups, replacement, and the forced recovery of one cell or of cell 0.

use std::fs;

use anyhow::{Context as _, Result, ensure};

use super::{SOLO, TRIO};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::status;
use crate::suite::testbed::{LIMIT, expect_tree, write_tree};

const FILES: usize = 20;

/// Creates two cells without a voter in common. Master 2 hosts neither, and must redirect.
pub(super) fn create(cluster: &Cluster) -> Result<()> {
    cluster.admin(&["cell", "create", SOLO, "--masters", "master-1"])?;
    cluster.admin(&["cell", "create", TRIO, "--masters", "master-3,master-4,master-5"])?;
    cluster.wait_for_cell(SOLO, |cell| cell.has_voters(&[1]))?;
    cluster.wait_for_cell(TRIO, |cell| cell.has_voters(&[3, 4, 5])).map(drop)
}

/// Deletes everything but a master's configuration.
fn wipe(cluster: &Cluster, name: &str) -> Result<()> {
    let config = fs::read(cluster.config(name))?;
    fs::remove_dir_all(cluster.data().join(name))?;
    fs::create_dir(cluster.data().join(name))?;
    Ok(fs::write(cluster.config(name), config)?)
}

/// Master 2 takes the place of master 3, and master 4 loses its disk. The two must then be able to carry the cell.
pub(super) fn replace(cluster: &mut Cluster, seed: u64) -> Result<()> {
    let top = cluster.mount_point().join("trio");
    let written = write_tree(&top.join("replace"), FILES, seed)?;
    cluster.admin(&["--cell", TRIO, "cluster", "add-master", "master-2"])?;
    cluster.wait_for_cell(TRIO, |cell| cell.has_voters(&[2, 3, 4, 5]))?;
    cluster.admin(&["--cell", TRIO, "cluster", "remove-master", "master-3", "--transfer"])?;
    cluster.wait_for_cell(TRIO, |cell| cell.has_voters(&[2, 4, 5]))?;
    cluster.wait_for_cell("/", |cell| cell.has_voters(&[1, 2, 3, 4, 5]))?;

    cluster.kill("master-4")?;
    wipe(cluster, "master-4")?;
    cluster.restart("master-4")?;
    // Only a voter that has caught up can lead.
    cluster.admin_eventually(&["--cell", TRIO, "cluster", "transfer-leader", "master-4"])?;
    cluster
        .wait_for_cell(TRIO, |it| it.has_voters(&[2, 4, 5]) && it.leader.as_deref() == Some("master-4"))?;
    cluster.kill("master-5")?;
    let fresh = ExtraMount::start(cluster, "mount-replace", "")?;
    expect_tree(&fresh.point().join("trio/replace"), &written)?;
    fresh.stop()?;
    write_tree(&top.join("replaced"), FILES, seed)?;
    cluster.restart("master-5")?;
    status::wait_in_sync(LIMIT, || cluster.mooseng(&[])).map(drop)
}

/// Two of a cell's three voters are lost. The third recovers that cell, and the other cells keep their voters.
pub(super) fn recover(cluster: &mut Cluster, seed: u64) -> Result<()> {
    let top = cluster.mount_point().to_owned();
    let names = ["recover", "solo/recover", "trio/recover"];
    let written =
        names.iter().map(|name| write_tree(&top.join(name), FILES, seed)).collect::<Result<Vec<_>>>()?;
    // As the leader, the survivor has every entry.
    cluster.admin_eventually(&["--cell", TRIO, "cluster", "transfer-leader", "master-2"])?;
    let cell = cluster.wait_for_cell(TRIO, |it| it.leader.as_deref() == Some("master-2"))?.cell.to_string();
    ["master-4", "master-5"].iter().try_for_each(|name| cluster.kill(name))?;
    write_tree(&top.join("solo/without-trio"), FILES, seed)?;

    let config = cluster.config("master-2").to_string_lossy().into_owned();
    let text = fs::read_to_string(&config)?;
    let id = text.lines().find_map(|line| line.strip_prefix("cluster_id = ")).context("no cluster id")?;
    cluster.replace("master-2", |cluster| {
        let plan = ["--cell", &cell, "cluster", "recover", "--config", &config];
        let output = cluster.admin(&plan)?;
        let is_planned = ["master-4", "master-5", "nothing was changed"].iter().all(|it| output.contains(it));
        ensure!(is_planned, "the plan of the recovery is:\n{output}");
        cluster.admin(&[&plan[..], &["--unsafe", "--cluster", id.trim_matches('"')]].concat()).map(drop)
    })?;
    cluster.wait_for_cell(TRIO, |cell| cell.has_voters(&[2]))?;
    // The old mount resumes its session, or opens another.
    let after = write_tree(&top.join("trio/recovered"), FILES, seed)?;

    // The former voters are a majority of the old group, and must not revive it.
    ["master-4", "master-5"].iter().try_for_each(|name| cluster.restart(name))?;
    status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?;
    cluster.wait_for_cell("/", |cell| cell.has_voters(&[1, 2, 3, 4, 5]))?;
    cluster.wait_for_cell(SOLO, |cell| cell.has_voters(&[1]))?;
    cluster.wait_for_cell(TRIO, |cell| cell.has_voters(&[2]))?;
    let fresh = ExtraMount::start(cluster, "mount-recover", "")?;
    for (name, written) in names.iter().zip(&written).chain([(&"trio/recovered", &after)]) {
        expect_tree(&fresh.point().join(name), written)?;
    }
    fresh.stop()?;
    cluster.admin(&["cluster", "confirm-restore", "--yes"])?;
    cluster.admin(&["fsck"]).map(drop)
}

/// Three of cell 0's five voters are lost, and master 2 recovers it. Master 1 keeps running, and keeps its own cell.
pub(super) fn recover_root(cluster: &mut Cluster, seed: u64) -> Result<()> {
    const LOST: [&str; 3] = ["master-3", "master-4", "master-5"];
    let top = cluster.mount_point().to_owned();
    let refusal = format!(
        "{:#}",
        cluster
            .admin(&["cluster", "remove-master", "master-1"])
            .err()
            .context("the master of a cell was removed")?
    );
    ensure!(refusal.contains("other cells"), "the refusal is: {refusal}");
    let mut written = vec![("before-root", write_tree(&top.join("before-root"), FILES, seed)?)];
    status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?;
    LOST.iter().try_for_each(|name| cluster.kill(name))?;
    written.push(("solo/without-root", write_tree(&top.join("solo/without-root"), FILES, seed)?));

    let config = cluster.config("master-2").to_string_lossy().into_owned();
    let text = fs::read_to_string(&config)?;
    let id = text.lines().find_map(|line| line.strip_prefix("cluster_id = ")).context("no cluster id")?;
    let command = ["cluster", "recover", "--config", &config, "--unsafe", "--cluster", id.trim_matches('"')];
    // Master 1 may need a moment to give up its leadership.
    cluster.replace("master-2", |cluster| cluster.admin_eventually(&command).map(drop))?;
    // The lost masters stay members without a vote.
    cluster.wait_for_cell("/", |cell| {
        cell.leader.is_some() && cell.voters() == ["master-1", "master-2"].into()
    })?;
    for name in ["after-root", "solo/after-root", "trio/after-root"] {
        written.push((name, write_tree(&top.join(name), FILES, seed)?));
    }

    LOST.iter().try_for_each(|name| cluster.restart(name))?;
    cluster.wait_for_cell("/", |cell| cell.has_voters(&[1, 2, 3, 4, 5]))?;
    status::wait_in_sync(LIMIT, || cluster.mooseng(&[]))?;
    let fresh = ExtraMount::start(cluster, "mount-recover-root", "")?;
    written.iter().try_for_each(|(name, tree)| expect_tree(&fresh.point().join(name), tree))?;
    fresh.stop()?;
    cluster.admin(&["cluster", "confirm-restore", "--yes"])?;
    cluster.admin(&["fsck"]).map(drop)
}
