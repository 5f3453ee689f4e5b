//! Provokes the conditions of cells, mirrors and shared directories, in clusters of their own.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::clocks;
use super::doctor::Doctor;
use crate::cluster::{Cluster, Options};
use crate::regions::{Proxied, SharedDir};
use crate::suite::Context;
use crate::suite::testbed::{eventually, write_synced};

/// Returns the conditions that it has provoked.
pub(super) fn provoke(context: &Context) -> Result<BTreeSet<&'static str>> {
    let regions = Proxied::start(&context.options_for(1), Duration::from_millis(100))?;
    let team = SharedDir::create(&regions, "team", &[])?;
    let north = regions.environment("north");
    let mut doctor = Doctor::new(regions.cluster);
    let provoked = isolate_north(&mut doctor)
        .and_then(|()| conflict_with_wrong_clock(&mut doctor, &team, (north.0, &north.1)))
        .and_then(|()| isolate_primary(&mut doctor));
    provoked.with_context(|| doctor.cluster.log_tails())?;
    doctor.cluster.kill_all();
    let options = Options { port_base: context.options_for(1).port_base, ..context.options_for(2) };
    let mut plain = Doctor::new(Cluster::start(&options)?);
    recover_a_cell(&mut plain).with_context(|| plain.cluster.log_tails())?;
    plain.cluster.kill_all();
    Ok(&doctor.provoked | &plain.provoked)
}

fn recover_a_cell(doctor: &mut Doctor) -> Result<()> {
    doctor.run(&["cell", "create", "/solo", "--masters", "master-1"])?;
    let cell = doctor.cluster.wait_for_cell("/solo", |it| it.leader.is_some())?.cell.to_string();
    doctor.wait_healthy()?;
    let status = doctor.json(&["cluster", "status"])?;
    let id = status["cluster_id"].as_str().context("no cluster id")?;
    let config = doctor.cluster.config("master-1").display().to_string();
    let recover = ["--cell", &cell, "cluster", "recover", "--config", &config, "--unsafe", "--cluster", id];
    doctor.cluster.replace("master-1", |cluster| cluster.admin_eventually(&recover).map(drop))?;
    doctor.expect("CELL_ONE_VOTER", "/solo")?;
    doctor.cluster.admin_eventually(&["cluster", "confirm-restore", "--yes"])?;
    doctor.cluster.admin_eventually(&["--cell", &cell, "cluster", "add-master", "master-2"])?;
    doctor.wait_healthy()
}

fn isolate_north(doctor: &mut Doctor) -> Result<()> {
    doctor.run(&[
        "cell",
        "create",
        "/wide",
        "--region",
        "east",
        "--masters",
        "master-1,master-2,master-3",
    ])?;
    doctor.run(&["cell", "create", "/lone", "--region", "north"])?;
    // The cell still reports, but never receives the request to seal itself.
    for from in ["east", "west"] {
        doctor.run(&["link", "cut", from, "north", "--one-way"])?;
    }
    let mut remove = doctor.cluster.mooseng(&["cell", "remove", "/lone"]);
    let mut removal = remove.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    let pending = doctor.expect("CELL_PENDING", "/lone");
    removal.kill()?;
    removal.wait()?;
    pending?;
    doctor.run(&["link", "cut", "north"])?;
    doctor.expect("CELL_NO_LEADER", "/team")?;
    doctor.expect("CELL_VOTER_DOWN", "master-3")
}

/// An isolated master has no majority to correct its clock.
fn conflict_with_wrong_clock(doctor: &mut Doctor, team: &SharedDir, proxy: (&str, &str)) -> Result<()> {
    doctor.cluster.kill("master-3")?;
    clocks::restart_ahead_with(doctor, "master-3", &[proxy])?;
    for region in ["east", "north"] {
        eventually("a write", || write_synced(&team.directory(region).join("plan"), region.as_bytes()))?;
    }
    doctor.run(&["link", "restore"])?;
    doctor.expect("MEMBER_CLOCK_AHEAD", "from north")?;
    doctor.expect("CONFLICTS_UNRESOLVED", "/team")
}

fn isolate_primary(doctor: &mut Doctor) -> Result<()> {
    doctor.run(&["link", "cut", "east"])?;
    doctor.expect("MIRROR_BEHIND", "/mirrored")?;
    doctor.expect("MEMBER_BEHIND", "behind east")
}
