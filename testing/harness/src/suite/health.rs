//! Provokes health conditions with real processes, and checks that every condition has a test that provokes it. Also
//! checks eviction, the event log, wrong clocks and the capacity of a shared disk.

mod cells;
mod certificates;
mod clocks;
mod doctor;
mod sessions;

use std::fs::{self, File};
use std::io::Read as _;
use std::process::Command;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;

use self::doctor::Doctor;
use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::shell;

const SERVERS: [&str; 3] = ["chunkserver-1", "chunkserver-2", "chunkserver-3"];
/// The master whose disk is small.
const SMALL: &str = "master-3";
/// The tests that provoke conditions in the master's core.
const CORE_TESTS: [&str; 8] = [
    "worker/tests/spread/hosts.rs",
    "worker/tests/restore.rs",
    "core/tests/health.rs",
    "service/security/tests.rs",
    "worker/tests/clones.rs",
    "worker/tests/health.rs",
    "worker/tests/regions.rs",
    "worker/tests/stuck.rs",
];

pub(super) fn run(context: &Context) -> Result<Outcome> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Outcome::Skipped("mounting a small disk needs root".to_owned()));
    }
    if !shell::has_program("faketime") {
        return Ok(Outcome::Skipped("faketime is not installed".to_owned()));
    }
    let options = context.options();
    let small = options.data.join(SMALL);
    fs::create_dir_all(&small)?;
    shell::stdout(Command::new("mount").args(["-t", "tmpfs", "-o", "size=256m", "tmpfs"]).arg(&small))?;
    let mut doctor = Doctor::new(Cluster::start(&options)?);
    let (checked, in_cells) = std::thread::scope(|scope| {
        // The programs that this thread starts would otherwise flush the files that the other keeps dirty.
        let in_cells = super::syscall::spawn_scoped_with_own_descriptors(scope, || cells::provoke(context));
        (check(&mut doctor), in_cells.join())
    });
    checked.with_context(|| doctor.cluster.log_tails())?;
    doctor.provoked.extend(in_cells.map_err(|_| anyhow!("the test of cells panicked"))???);
    check_coverage(context, &doctor)?;
    doctor.cluster.stop()?;
    Ok(Outcome::Passed)
}

fn check(doctor: &mut Doctor) -> Result<()> {
    doctor.wait_healthy()?;
    check_capacity(doctor)?;
    clocks::skew_client(doctor)?;
    clocks::step_leader(doctor)?;
    certificates::audit_a_chunkserver(doctor)?;
    certificates::let_one_expire(doctor)?;
    // Three copies put one on every server.
    doctor.run(&["class", "create", "triple", "--keep", "3"])?;
    let directory = doctor.cluster.mount_point().join("triple");
    fs::create_dir(&directory)?;
    doctor.run(&["file", "class", "--set", "triple", &directory.to_string_lossy()])?;
    clocks::make_surplus_copy(doctor, &directory)?;
    sessions::evict_a_writer(doctor)?;
    fill_metadata_disk(doctor)?;
    fail_backups(doctor)?;
    clocks::skew_chunkservers(doctor, &directory)?;
    freeze_servers(doctor)?;
    lose_disk(doctor)?;
    clocks::skew_masters(doctor)?;
    check_events(doctor)
}

/// The three chunkservers share one file system, and each chunk has two copies.
fn check_capacity(doctor: &Doctor) -> Result<()> {
    let size = |path| rustix::fs::statvfs(path).map(|stat| stat.f_blocks * stat.f_frsize);
    let (disk, shown) = (size(doctor.cluster.data())?, size(doctor.cluster.mount_point())?);
    ensure!(shown.abs_diff(disk / 2) < disk / 100, "df shows {shown} bytes for a disk of {disk}");
    let total = doctor.json(&["cluster", "status"])?["total_bytes"].as_u64().context("no total_bytes")?;
    ensure!(total.abs_diff(disk) < disk / 100, "the status shows {total} bytes for a disk of {disk}");
    Ok(())
}

fn fill_metadata_disk(doctor: &mut Doctor) -> Result<()> {
    let ballast = doctor.cluster.data().join(SMALL).join("ballast");
    let stat = rustix::fs::statvfs(doctor.cluster.data().join(SMALL))?;
    let bytes = (stat.f_bavail * stat.f_frsize).saturating_sub(24 << 20);
    std::io::copy(&mut std::io::repeat(1).take(bytes), &mut File::create(&ballast)?)?;
    doctor.expect("METADATA_DISK_FULL", SMALL)?;
    fs::remove_file(ballast)?;
    doctor.wait_healthy()
}

fn fail_backups(doctor: &mut Doctor) -> Result<()> {
    let set_disks = |doctor: &Doctor, verb: &str| {
        SERVERS.iter().try_for_each(|server| {
            let disk = doctor.cluster.data().join(server).join("disk");
            doctor.run(&["disk", verb, server, &disk.to_string_lossy()]).map(drop)
        })
    };
    set_disks(doctor, "readonly")?;
    doctor.run(&["config", "set", "backup_interval", "1s"])?;
    doctor.expect("BACKUP_OVERDUE", "")?;
    set_disks(doctor, "enable")?;
    doctor.wait_healthy()?;
    doctor.run(&["config", "set", "backup_interval", "default"]).map(drop)
}

fn freeze_servers(doctor: &mut Doctor) -> Result<()> {
    let pids = SERVERS.iter().map(|name| doctor.cluster.pid(name)).collect::<Result<Vec<_>>>()?;
    let stages = ["CHUNKS_UNDER_GOAL", "CHUNKS_ENDANGERED", "CHUNKS_MISSING"];
    let provoked = pids.iter().zip(SERVERS).zip(stages).try_for_each(|((pid, name), stage)| {
        shell::signal(*pid, Signal::STOP);
        doctor.expect("SERVER_DOWN", name)?;
        doctor.expect(stage, "")
    });
    let provoked = provoked.and_then(|()| doctor.expect("CLASS_UNFULFILLED", "triple"));
    pids.iter().for_each(|pid| shell::signal(*pid, Signal::CONT));
    provoked?;
    doctor.wait_event("server", "chunkserver-1", "is down")
}

fn lose_disk(doctor: &mut Doctor) -> Result<()> {
    let disks = doctor.json(&["disk", "list", SERVERS[2]])?;
    let disk = disks["disks"][0]["disk"].as_str().context("no disk")?;
    let (identity, aside) = (format!("{disk}/identity"), format!("{disk}.identity"));
    fs::rename(&identity, &aside)?;
    doctor.expect("DISK_FAILED", SERVERS[2])?;
    doctor.wait_event("disk", SERVERS[2], "has failed")?;
    fs::rename(&aside, &identity)?;
    doctor.run(&["disk", "enable", SERVERS[2], disk])?;
    doctor.wait_event("disk", SERVERS[2], "is in service")
}

/// The log has survived the failovers, and survives the death of every process.
fn check_events(doctor: &mut Doctor) -> Result<()> {
    let before = doctor.events(&[])?;
    ensure!(before.iter().zip(1_u64..).all(|(event, number)| event["number"] == number), "a gap: {before:?}");
    let class = doctor.events(&["--subject", "triple"])?;
    ensure!(
        class.len() == 2
            && class[0]["actor"]
                .as_str()
                .is_some_and(|it| it.starts_with("admin ") && it.contains(" at 127.")),
        "the class has the events {class:?}"
    );
    ensure!(doctor.events(&["--subject", "triple", "--since", "1d"])?.is_empty(), "it is 61 days old");
    doctor.cluster.kill_all();
    doctor.cluster.launch()?;
    ensure!(doctor.events(&[])?.starts_with(&before), "the restart has changed the log");
    Ok(())
}

/// Fails if a condition was provoked neither here nor by a test of the master's core.
fn check_coverage(context: &Context, doctor: &Doctor) -> Result<()> {
    let mut core = String::new();
    for file in CORE_TESTS {
        core.extend(
            fs::read_to_string(context.root.join("mooseng-master/src").join(file))?.split_whitespace(),
        );
    }
    let all = doctor.json(&["health", "explain"])?;
    let ids: Vec<&str> =
        all["conditions"].as_array().into_iter().flatten().filter_map(|it| it["id"].as_str()).collect();
    ensure!(
        doctor.provoked.iter().all(|id| ids.contains(id)),
        "`health explain` lacks one of {:?}",
        doctor.provoked
    );
    let is_tested =
        |id: &str| doctor.provoked.contains(id) || core.contains(&format!("assert_provoked(\"{id}\""));
    let untested: Vec<_> = ids.iter().filter(|id| !is_tested(id)).collect();
    ensure!(untested.is_empty(), "no test provokes {untested:?}");
    Ok(())
}
