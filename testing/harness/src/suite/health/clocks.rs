//! Gives daemons wrong clocks: most of them 61 days ahead, which is more than two scrub periods.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::SERVERS;
use super::doctor::{Doctor, LIMIT};
use crate::extra_mount::ExtraMount;
use crate::{shell, wait};

fn faketime_library() -> Result<String> {
    let library = shell::stdout(Command::new("faketime").args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]))?;
    Ok(library.trim().to_owned())
}

fn restart_ahead(doctor: &mut Doctor, name: &str) -> Result<()> {
    restart_ahead_with(doctor, name, &[])
}

/// Starts a stopped daemon with its clock ahead. `faketime` itself would stay between the harness and the daemon.
pub(super) fn restart_ahead_with(doctor: &mut Doctor, name: &str, variables: &[(&str, &str)]) -> Result<()> {
    let library = faketime_library()?;
    let environment =
        [("LD_PRELOAD", &*library), ("FAKETIME", "+61d"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
    doctor.cluster.restart_with(name, &[&environment, variables].concat())
}

/// Writes and syncs a file in another process, which can be killed if the write stalls.
fn write(path: &Path) -> Result<()> {
    let output = format!("of={}", path.display());
    let mut command = Command::new("dd");
    shell::stdout_within(command.args(["if=/dev/urandom", "bs=64k", "count=1", "conv=fsync", &output]), LIMIT)
        .map(drop)
}

/// Lowers a file's goal, so that one of its copies will be quarantined.
pub(super) fn make_surplus_copy(doctor: &Doctor, directory: &Path) -> Result<()> {
    let surplus = directory.join("surplus");
    write(&surplus)?;
    doctor.run(&["file", "class", "--set", "default", &surplus.to_string_lossy()]).map(drop)
}

/// A mount whose clock is an hour ahead is named, until it ends.
pub(super) fn skew_client(doctor: &mut Doctor) -> Result<()> {
    let library = faketime_library()?;
    let environment = [("LD_PRELOAD", &*library), ("FAKETIME", "+1h"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
    let mount = ExtraMount::start_with_environment(&doctor.cluster, "hasty", &environment)?;
    doctor.expect("CLOCK_SKEW", "mnt.hasty")?;
    mount.stop()?;
    doctor.wait_healthy()
}

/// A leader whose clock jumps past the expiry of all certificates gives way, and is named until the clock is corrected.
pub(super) fn step_leader(doctor: &mut Doctor) -> Result<()> {
    const MASTER: &str = "master-2";
    let offset = doctor.cluster.data().with_extension("offset");
    fs::write(&offset, "+0")?;
    let library = faketime_library()?;
    let offset_path = offset.to_string_lossy();
    let environment = [
        ("LD_PRELOAD", &*library),
        ("FAKETIME_TIMESTAMP_FILE", &*offset_path),
        ("FAKETIME_CACHE_DURATION", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    doctor.cluster.stop_one(MASTER)?;
    doctor.cluster.restart_with(MASTER, &environment)?;
    doctor.wait_healthy()?;
    wait::until(LIMIT, "the transfer", || Ok(doctor.run(&["cluster", "transfer-leader", MASTER]).is_ok()))?;

    fs::write(&offset, "+200d")?;
    doctor.expect("MASTER_CANNOT_SERVE", MASTER)?;
    wait::until(LIMIT, "another master to lead", || {
        let status = doctor.json(&["cluster", "status"]).unwrap_or_default();
        Ok(status["leader"].as_str().is_some_and(|leader| leader != MASTER))
    })?;
    write(&doctor.cluster.mount_point().join("after-step"))?;
    fs::write(&offset, "+0")?;
    doctor.wait_healthy()
}

/// Chunkservers with a wrong clock keep their quarantine, and accept the masters' tokens.
pub(super) fn skew_chunkservers(doctor: &mut Doctor, directory: &Path) -> Result<()> {
    let quarantined = |doctor: &Doctor| -> Result<u64> {
        let disks = doctor.json(&["disk", "list"])?;
        Ok(disks["disks"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|it| it["quarantine_copies"].as_u64())
            .sum())
    };
    wait::until(LIMIT, "the surplus copy to be quarantined", || Ok(quarantined(doctor)? > 0))?;
    for name in SERVERS {
        doctor.cluster.stop_one(name)?;
        restart_ahead(doctor, name)?;
    }
    SERVERS.into_iter().try_for_each(|name| doctor.expect("CLOCK_SKEW", name))?;
    let kept = directory.join("kept");
    write(&kept)?;
    wait::until(LIMIT, "the new file to have three copies", || {
        Ok(doctor.run(&["file", "check", &kept.to_string_lossy()]).is_ok())
    })?;
    ensure!(quarantined(doctor)? > 0, "a server has purged its quarantine by its own clock");
    Ok(())
}

/// Replaces the masters one by one. When all have the later time, the paused scrubs are overdue.
pub(super) fn skew_masters(doctor: &mut Doctor) -> Result<()> {
    doctor.run(&["scrub", "pause"])?;
    let log = doctor.cluster.data().with_extension("followed");
    let mut follow = doctor.cluster.mooseng(&["events", "--follow", "--json", "--kind", "master,leader"]);
    let mut follower =
        follow.stdin(Stdio::null()).stdout(File::create(&log)?).stderr(Stdio::null()).spawn()?;
    let wait_for_elections = |count| {
        wait::until(LIMIT, "--follow to show an election", || {
            Ok(fs::read_to_string(&log)?.matches("leads in term").count() >= count)
        })
    };
    let followed =
        wait_for_elections(1).and_then(|()| replace_masters(doctor)).and_then(|()| wait_for_elections(3));
    follower.kill()?;
    follower.wait()?;
    followed?;
    doctor.expect("SCRUB_OVERDUE", SERVERS[0])?;
    let scrubs = doctor.json(&["scrub", "status", SERVERS[0]])?;
    let disk = &scrubs["disks"][0];
    ensure!(disk["state"] == "paused" && disk["overdue"] == true, "the scrub status is {scrubs}");
    Ok(())
}

fn replace_masters(doctor: &mut Doctor) -> Result<()> {
    let status = doctor.json(&["cluster", "status"])?;
    let leader = status["leader"].as_str().context("no leader")?;
    doctor.cluster.kill(leader)?;
    doctor.expect("MASTER_DOWN", leader)?;
    doctor.wait_event("master", leader, "is down")?;
    restart_ahead(doctor, leader)?;
    doctor.expect("CLOCK_SKEW", leader)?;

    let others: Vec<&str> =
        ["master-1", "master-2", "master-3"].into_iter().filter(|it| *it != leader).collect();
    others.iter().try_for_each(|name| doctor.cluster.kill(name))?;
    doctor.expect("NO_LEADER", "1 of 3")?;
    let stale = shell::finish(&mut doctor.cluster.mooseng(&["events"]), LIMIT)?;
    ensure!(stale.stdout.contains("leads in term"), "no events without a leader: {}", stale.stderr);
    others.iter().try_for_each(|name| restart_ahead(doctor, name))
}
