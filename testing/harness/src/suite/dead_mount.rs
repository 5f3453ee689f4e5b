//! Checks that a stuck or dying mount leaves no dead mount point, that the next start removes a leftover one, and that
//! mount options reach the kernel.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;

use super::{Context, Outcome};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::{mounts, shell, wait};

const QUERY_LIMIT: Duration = Duration::from_secs(30);
const DETACHED: &str = "detached a dead mount";

pub(super) fn run(context: &Context) -> Result<Outcome> {
    let mut cluster = context.cluster()?;
    options(&cluster)?;
    let mut file = File::create(cluster.mount_point().join("file"))?;
    file.write_all(b"content")?;
    // Data that is only closed may be lost with the mount.
    file.sync_all()?;
    drop(file);

    // `up` must kill the mount, and a clean stop must leave nothing mounted.
    shell::signal(cluster.pid("mount")?, Signal::STOP);
    cluster.stop().context("with a stuck mount")?;
    ensure!(cluster.output()?.contains(DETACHED), "after a stuck mount `up` printed: {}", cluster.output()?);

    cluster.launch()?;
    cluster.kill("mount")?;
    cluster.stop().context("with a dead mount")?;

    cluster.launch()?;
    // The kernel now holds the attributes of the dead mount's root, and `up` must not be misled by them.
    fs::metadata(cluster.mount_point())?;
    cluster.crash();
    ensure!(mounts::is_mounted(cluster.mount_point()), "the crash left no dead mount");
    cluster.launch().context("on a dead mount")?;
    ensure!(
        cluster.output()?.contains(DETACHED),
        "at its start on a dead mount `up` printed: {}",
        cluster.output()?
    );
    ensure!(fs::read(cluster.mount_point().join("file"))? == b"content", "the content differs");

    dies_during_probe(&mut cluster)?;
    second_up(&cluster)?;
    cluster.stop()?;
    Ok(Outcome::Passed)
}

/// Checks that `up` treats a mount as dead if it dies while not answering the liveness probe.
fn dies_during_probe(cluster: &mut Cluster) -> Result<()> {
    let mount = cluster.pid("mount")?;
    cluster.crash_but(&["mount"]);
    // Stop it only after the crash, since the kernel ends an orphaned process group that has a stopped member.
    shell::signal(mount, Signal::STOP);
    // `up` does not count a dying mount as running, but its kernel connection may still exist.
    fs::remove_file(cluster.data().join("run/mount.pid"))?;
    let pid_file = cluster.up_pid_file();
    fs::remove_file(&pid_file)?;
    let is_probing = || {
        let Ok(pid) = fs::read_to_string(&pid_file) else { return Ok(false) };
        let call = fs::read_to_string(format!("/proc/{pid}/syscall")).unwrap_or_default();
        Ok(call.split(' ').next() == Some(&libc::SYS_statfs.to_string()))
    };
    std::thread::scope(|scope| {
        let killer = scope.spawn(|| {
            let probed = wait::until(QUERY_LIMIT, "`up` to probe the mount", is_probing);
            shell::signal(mount, Signal::KILL);
            probed
        });
        let launched = cluster.launch();
        let probed = killer.join().map_err(|_| anyhow!("the killer panicked"))?;
        launched.and(probed)
    })?;
    ensure!(cluster.output()?.contains(DETACHED), "over a dying mount `up` printed: {}", cluster.output()?);
    ensure!(fs::read(cluster.mount_point().join("file"))? == b"content", "the content differs");
    Ok(())
}

/// Checks that a second `up` does not mistake the first one's mount for its own.
fn second_up(cluster: &Cluster) -> Result<()> {
    let data = cluster.data().with_file_name("second");
    let words = ["up", "--masters", "1", "--chunkservers", "1", "--mount"];
    let output = cluster.mooseng_elsewhere(&data, &words).arg(cluster.mount_point()).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success() && stderr.contains("is in use"), "a second `up` printed: {stderr}");
    Ok(())
}

fn options(cluster: &Cluster) -> Result<()> {
    let usual = flags(cluster.mount_point());
    for flag in ["rw", "nodev", "nosuid", "noatime"] {
        ensure!(usual.iter().any(|have| have == flag), "without {flag}: {usual:?}");
    }
    if !rustix::process::geteuid().is_root() {
        crate::skip::note("the options dev and suid need root");
        return Ok(());
    }
    let mount =
        ExtraMount::start(cluster, "mount-options", "options = [\"dev\", \"suid\", \"ro\", \"noexec\"]")?;
    let all = flags(mount.point());
    for flag in ["ro", "noexec"] {
        ensure!(all.iter().any(|have| have == flag), "without {flag}: {all:?}");
    }
    for flag in ["nodev", "nosuid", "noatime"] {
        ensure!(all.iter().all(|have| have != flag), "with {flag}: {all:?}");
    }
    mount.stop()
}

/// The options of the mount at `point`.
fn flags(point: &Path) -> Vec<String> {
    let mount = mounts::table(point).into_iter().find(|mount| mount.point == point);
    mount.map(|mount| mount.options).unwrap_or_default()
}
