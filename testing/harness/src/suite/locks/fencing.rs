//! Pauses a mount beyond its session timeout. Locks that another mount wants are revoked and their changes fenced; the
//! others survive.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use super::process::Process;
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;

/// The last changes have to be still on the client when it stops.
const LONGEST_DELAYS: &str = "name_delay_ms = 500\ndirty_expire_ms = 60000";

pub(super) fn run(cluster: &Cluster) -> Result<()> {
    let paused = ExtraMount::start(cluster, "mount-paused", LONGEST_DELAYS)?;
    let other = ExtraMount::start(cluster, "mount-taker", "")?;
    scenario(&paused, &other).context("revocation")?;
    // The paused mount would report its losses when it stops.
    other.stop()
}

fn scenario(paused: &ExtraMount, other: &ExtraMount) -> Result<()> {
    let [a, b] = [paused, other].map(|mount| mount.point().join("fencing"));
    fs::create_dir(&a)?;
    fs::write(a.join("large"), vec![b'.'; 100_000])?;
    fs::write(a.join("journal"), "")?;
    fs::File::open(&a)?.sync_all()?;
    let start = |name: &str, text: &str| -> Result<Process> {
        let mut process = Process::with_file(&a, name)?;
        process.run("sync f")?;
        process.run("try f posix exclusive 0 0")?;
        process.run(&format!("write f {text}")).map(|()| process)
    };
    let mut holders = [start("small", "stale")?, start("large", "stale")?];
    let (mut gone, mut uncontested) = (start("unlocked", "stale")?, start("uncontested", "kept")?);
    gone.run("try f posix unlock 0 0")?;
    holders[0].run("unlink journal")?;
    uncontested.run("open g rw unrelated")?;
    paused.signal(Signal::STOP);
    let taken = ["small", "large", "unlocked"].map(|name| {
        let mut taker = Process::with_file(&b, name)?;
        ["wait f posix exclusive 0 0", "write f newer", "close f"].iter().try_for_each(|step| taker.run(step))
    });
    // The removal is still queued, unless the machine was too slow to stop the mount in time.
    let had_journal = b.join("journal").exists();
    paused.signal(Signal::CONT);
    taken.into_iter().collect::<Result<()>>()?;
    for holder in &mut holders {
        for call in ["sync f", "write f later", "try f posix unlock 0 0", "unlink uncontested"] {
            holder.fails(call, libc::EIO)?;
        }
    }
    gone.fails("sync f", libc::EIO)?;
    uncontested.run("sync g")?;
    ensure!(b.join("unrelated").exists(), "the queued file of another program was dropped");
    let mut reader = Process::with_file(&b, "uncontested")?;
    reader.fails("try f posix shared 0 0", libc::EAGAIN)?;
    uncontested.run("try f posix unlock 0 0")?;
    reader.run("wait f posix shared 0 0")?;
    reader.expect("read f", "ok kept")?;
    ensure!(fs::File::open(&a)?.sync_all().is_err() || !had_journal, "the loss of a name was not reported");
    for mount in [&a, &b] {
        ensure!(mount.join("journal").exists() == had_journal, "a queued removal was replayed");
        for name in ["small", "large", "unlocked"] {
            ensure!(fs::read(mount.join(name))?.starts_with(b"newer"), "stale data overwrote {name}");
        }
    }
    holders[0].run("open f rw small")?;
    holders[0].run("try f posix exclusive 0 0")?;
    holders[0].run("write f again")
}
