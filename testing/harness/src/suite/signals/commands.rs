//! Checks that data covered by `mooseng sync` and `mooseng umount` survives the death of the mount daemon.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use super::{HANG, Outage, Unsynced};
use crate::cluster::Cluster;
use crate::extra_mount::{EXCLUSIVE, ExtraMount};
use crate::{mounts, shell, skip, wait};

/// After this much of an outage, a mount answers nothing from its cache.
const READ_LEASES_END: Duration = Duration::from_secs(4);

pub(super) fn run(cluster: &Cluster) -> Result<()> {
    for (name, settings) in [("sync", ""), ("sync-exclusive", EXCLUSIVE)] {
        let mut mount = ExtraMount::start(cluster, name, settings)?;
        let unsynced = Unsynced::write(&mount.point().join(name))?;
        succeeds(cluster, "sync", &mount.point().join(name).join("open"))?;
        mount.signal(Signal::KILL);
        mount.wait()?;
        drop(unsynced);
        Unsynced::verify(cluster, name)?;
        fails(cluster, "sync", mount.point(), "not running")?;
        fails(cluster, "umount", mount.point(), "not running")?;
        ensure!(!mounts::is_mounted(mount.point()), "umount has left a dead mount");
    }

    let mount = ExtraMount::start(cluster, "umount", "")?;
    let unsynced = Unsynced::write(&mount.point().join("busy"))?;
    fails(cluster, "umount", mount.point(), "busy")?;
    fails(cluster, "umount", &mount.point().join("busy"), "not a mount point")?;
    ensure!(mounts::is_mounted(mount.point()), "a failed umount has unmounted");
    drop(unsynced);
    drop(Unsynced::write(&mount.point().join("umount"))?);
    succeeds(cluster, "umount", mount.point())?;
    mount.signal(Signal::KILL);
    ensure!(!mounts::is_mounted(mount.point()), "still mounted after umount");
    Unsynced::verify(cluster, "umount")?;

    let idle = ExtraMount::start(cluster, "umount-idle", "relatime = true")?;
    std::fs::read(idle.point().join("umount/small"))?;
    let plain = ExtraMount::start(cluster, "umount-plain", "")?;
    let outage = Outage::begin(cluster, "master");
    wait::sleep(READ_LEASES_END)?;
    succeeds(cluster, "umount", idle.point())?;
    if rustix::process::geteuid().is_root() {
        let done = shell::finish(Command::new("umount").arg("-i").arg(plain.point()), HANG)?;
        ensure!(done.status.success(), "umount(8) in an outage: {}", done.stderr);
    } else {
        skip::note("signals: umount(8) in an outage needs root");
    }
    drop(outage);

    for command in ["sync", "umount"] {
        fails(cluster, command, cluster.data(), "not on a MooseNG mount")?;
        fails(cluster, command, &cluster.data().join("missing"), "No such file")?;
    }
    println!("signals: sync and umount make closed, open and mapped files durable");
    Ok(())
}

/// Runs a command without the cluster's addresses and keys. Returns its report and its messages.
fn mooseng(cluster: &Cluster, command: &str, path: &Path) -> Result<(serde_json::Value, String)> {
    let mut command = cluster.mooseng_elsewhere(&cluster.data().join("missing"), &[command, "--json"]);
    let done = shell::finish(command.arg(path), HANG)?;
    let report: serde_json::Value = serde_json::from_str(&done.stdout)?;
    ensure!(report["ok"] == done.status.success(), "{}, but the report is {report}", done.status);
    Ok((report, done.stderr))
}

fn succeeds(cluster: &Cluster, command: &str, path: &Path) -> Result<()> {
    let (report, messages) = mooseng(cluster, command, path)?;
    ensure!(report["ok"] == true && messages.is_empty(), "{command}: {messages}");
    Ok(())
}

fn fails(cluster: &Cluster, command: &str, path: &Path, message: &str) -> Result<()> {
    let (report, messages) = mooseng(cluster, command, path)?;
    ensure!(
        report["ok"] == false && messages.contains(message),
        "{command}: expected {message:?}: {messages}"
    );
    Ok(())
}
