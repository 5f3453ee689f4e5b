//! A cell whose only master is stopped blocks its own callers, and no others.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::suite::locks::process::Process;
use crate::suite::testbed::{LIMIT, write_tree};
use crate::{shell, wait};

/// The smallest budget for dirty data, which the writers in the stalled cell exceed together and alone.
const SETTINGS: &str = "write_buffer_bytes = 4194304";
const WRITERS: usize = 4;
const WRITE_BYTES: usize = 6 << 20;

/// Starts a shell that runs `prepare`, waits for a line, runs `block` and prints the outcome. They are processes,
/// because a thread's open files would block every later `fork` and `exec` of this process.
fn caller(path: &Path, prepare: &str, block: &str) -> Result<Process> {
    let script = format!("{prepare} && echo ok && read go && echo ok && {block} && echo ok || echo failed");
    let mut process = Process::spawn(Command::new("sh").args(["-c", &script]).arg(path))?;
    process.succeeds(prepare)?;
    Ok(process)
}

/// Continues a stopped process when dropped.
struct Stopped(u32);

impl Drop for Stopped {
    fn drop(&mut self) {
        shell::signal(self.0, Signal::CONT);
    }
}

/// The junction of the stalled cell can be listed, and shows the cell's permissions.
fn list_parent(top: &Path, expected: &fs::Permissions) -> Result<()> {
    let listing = Command::new("ls").arg("-l").arg(top).output()?;
    ensure!(listing.status.success(), "the parent cannot be listed: {listing:?}");
    let shown = fs::metadata(top.join("solo"))?.permissions();
    ensure!(shown == *expected, "the junction has {shown:?} instead of {expected:?}");
    Ok(())
}

pub(super) fn run(cluster: &Cluster, callers: usize, seed: u64) -> Result<()> {
    let permissions = fs::metadata(cluster.mount_point().join("solo"))?.permissions();
    let unused = ExtraMount::start(cluster, "mount-unused", "")?;
    let mount = ExtraMount::start(cluster, "mount-stall", SETTINGS)?;
    let (top, stalled) = (mount.point(), mount.point().join("solo/stall"));
    // Each caller has its own directory, since the kernel serialises the calls in one. Another mount makes them, so
    // that this one has no delegation under which it could answer.
    for number in 0..callers {
        fs::create_dir_all(cluster.mount_point().join(format!("solo/stall/{number}")))?;
    }
    fs::create_dir(top.join("unstalled"))?;
    let write = format!("head -c {WRITE_BYTES} /dev/zero >&3 && sync \"$0/file\"");
    let start = |number: usize| match number {
        ..WRITERS => caller(&stalled.join(number.to_string()), "exec 3>\"$0/file\"", &write),
        // Both a path from the root of the mount, and a working directory in the cell.
        _ if number.is_multiple_of(2) => caller(
            &stalled.join(number.to_string()),
            "true",
            "sync \"$0\" && : >\"$0/file\" && sync \"$0/file\"",
        ),
        _ => caller(&stalled.join(number.to_string()), "cd \"$0\"", ": >file && sync file"),
    };
    let mut blocked = (0..callers).map(start).collect::<Result<Vec<_>>>()?;

    let stopped = Stopped(cluster.pid("master-1")?);
    shell::signal(stopped.0, Signal::STOP);
    blocked.iter_mut().try_for_each(|caller| caller.run("go"))?;
    let work = || {
        // The mount has not used the second cell before.
        for name in ["unstalled", "trio/unstalled"] {
            write_tree(&top.join(name), 30, seed)?;
            crate::suite::testbed::write_synced(&top.join(name).join("stream"), &vec![9; WRITE_BYTES])?;
        }
        [top, unused.point()].into_iter().try_for_each(|top| list_parent(top, &permissions))
    };
    std::thread::scope(|scope| {
        let worker = scope.spawn(work);
        let waited = wait::until(LIMIT, "calls to the other cells", || Ok(worker.is_finished()));
        let early = blocked.iter_mut().find_map(Process::poll);
        drop(stopped);
        waited?;
        ensure!(early.is_none(), "a call to the stalled cell ended: {early:?}");
        worker.join().ok().context("the worker panicked")?
    })?;

    blocked.iter_mut().try_for_each(|caller| caller.succeeds("a call to the cell that was stalled"))?;
    for number in 0..WRITERS {
        let content = fs::read(cluster.mount_point().join(format!("solo/stall/{number}/file")))?;
        ensure!(content == vec![0; WRITE_BYTES], "a file that was written during the stall differs");
    }
    drop(blocked);
    unused.stop()?;
    mount.stop()
}
