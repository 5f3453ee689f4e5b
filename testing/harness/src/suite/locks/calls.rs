//! Directed cases for the lock calls: conflicts, waits, signals, closes, deadlocks, caches and the limit.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use mooseng_types::lock::FILE_LOCKS_MAX;

use super::admin::await_waiters;
use super::process::{LIMIT, Process};
use crate::cluster::Cluster;
use crate::{shell, wait};

/// More than a mount has threads for requests.
const WAITERS: usize = 24;

pub(super) fn run(cluster: &Cluster, a: &Path, b: &Path) -> Result<()> {
    conflicts(a, b).context("conflicts")?;
    publishes(a, b, "plain").context("publication")?;
    for (name, other) in [("local", a), ("remote", b)] {
        waits(cluster, a, other, &format!("waits-{name}")).with_context(|| format!("{name} waits"))?;
        closes(a, other, name).with_context(|| format!("{name} closes"))?;
        deadlock(cluster, a, other, name).with_context(|| format!("{name} deadlock"))?;
    }
    let mut agent = Process::with_file(a, "limit")?;
    agent.expect(
        &format!("fill f {}", 2 * FILE_LOCKS_MAX),
        &format!("ok {FILE_LOCKS_MAX} {}", libc::ENOLCK),
    )?;
    // All of them move to the masters.
    Process::with_file(b, "limit")?
        .fails(&format!("try f posix shared {} 0", 2 * FILE_LOCKS_MAX - 2), libc::EAGAIN)
}

fn conflicts(a: &Path, b: &Path) -> Result<()> {
    let mut holder = Process::with_file(a, "conflicts")?;
    holder.run("try f posix exclusive 10 5")?;
    let (mut near, mut far) = (Process::with_file(a, "conflicts")?, Process::with_file(b, "conflicts")?);
    near.expect("get f posix shared 0 0", &format!("ok exclusive 10 5 {}", holder.pid()))?;
    far.expect("get f posix shared 0 0", "ok exclusive 10 5 0")?;
    far.fails("try f ofd shared 14 1", libc::EAGAIN)?;
    far.run("try f posix exclusive 15 0")?;
    far.run("try f flock exclusive 0 0")?;
    holder.fails("try f flock shared 0 0", libc::EAGAIN)?;
    holder.expect("get f posix shared 0 0", "ok exclusive 15 0 0")
}

/// What the holder has written, to the file and to its directory, is there for the next holder.
pub(super) fn publishes(a: &Path, b: &Path, name: &str) -> Result<()> {
    let journal = format!("{name}-journal");
    let (mut writer, mut reader) = (Process::with_file(a, name)?, Process::with_file(b, name)?);
    for text in ["one", "longer", "longest"] {
        writer.run("wait f posix exclusive 0 0")?;
        writer.run(&format!("open j rw {journal}"))?;
        writer.run(&format!("write f {text}"))?;
        writer.run("try f posix shared 0 0")?;
        reader.run("wait f posix shared 0 0")?;
        reader.expect("read f", &format!("ok {text}"))?;
        reader.run(&format!("open j ro {journal}"))?;
        reader.run("try f posix unlock 0 0")?;
        writer.run("wait f posix exclusive 0 0")?;
        writer.run(&format!("unlink {journal}"))?;
        writer.run("try f posix unlock 0 0")?;
        reader.run("wait f posix shared 0 0")?;
        reader.fails(&format!("open j ro {journal}"), libc::ENOENT)?;
        reader.run("try f posix unlock 0 0")?;
    }
    Ok(())
}

/// Waiters are served in order, block nothing else, and leave on a signal.
fn waits(cluster: &Cluster, a: &Path, b: &Path, name: &str) -> Result<()> {
    let mut holder = Process::with_file(a, name)?;
    holder.run("try f flock exclusive 0 0")?;
    let inode = inode(a, name)?;
    let mut waiters = (0..WAITERS).map(|_| Process::with_file(b, name)).collect::<Result<Vec<_>>>()?;
    for (number, waiter) in waiters.iter_mut().enumerate() {
        waiter.send("wait f flock exclusive 0 0")?;
        if number < 3 || number == WAITERS - 1 {
            await_waiters(cluster, inode, number + 1)?;
        }
    }
    fs::write(b.join(format!("{name}-beside")), "served")?;
    // This tool ends its wait with a signal that it handles.
    let timed = shell::finish(Command::new("flock").args(["-w", "0.1", name, "true"]).current_dir(b), LIMIT)?;
    ensure!(timed.status.code() == Some(1), "flock -w: {} {}", timed.status, timed.stderr);
    waiters.truncate(3);
    await_waiters(cluster, inode, 3)?;
    holder.run("try f flock unlock 0 0")?;
    while !waiters.is_empty() {
        waiters[0].succeeds("the first waiter")?;
        ensure!(
            waiters[1..].iter_mut().all(|later| later.poll().is_none()),
            "a later waiter has the lock too"
        );
        // Its death releases the lock.
        drop(waiters.remove(0));
    }
    Ok(())
}

/// A lock is gone when its close has returned, although the kernel reports that close late or not at all.
fn closes(a: &Path, b: &Path, name: &str) -> Result<()> {
    for (number, (class, end)) in
        [("posix", "close f"), ("posix", "dup"), ("posix", "exit"), ("ofd", "close f"), ("flock", "exit")]
            .into_iter()
            .enumerate()
    {
        let name = format!("closes-{name}-{number}");
        let (mut other, mut holder) = (Process::with_file(b, &name)?, Process::agent(a)?);
        holder.run(&format!("open f ro {name}"))?;
        holder.run(&format!("try f {class} shared 0 0"))?;
        let take = format!("try f {class} exclusive 0 0");
        other.fails(&take, libc::EAGAIN)?;
        match end {
            "exit" => drop(holder),
            // Another descriptor keeps the handle open. Only root can always watch the closed one.
            "dup" if rustix::process::geteuid().is_root() => {
                holder.run("dup f g").and(holder.run("close f"))?
            }
            _ => holder.run("close f")?,
        }
        other.run(&take).with_context(|| format!("a {class} lock after {end}"))?;
    }
    let mut users = [Process::agent(a)?, Process::agent(b)?];
    for turn in 0..20 {
        let open = format!("open f rw closes-{name}");
        let steps = [open.as_str(), "try f flock exclusive 0 0", "close f"];
        steps.iter().try_for_each(|step| users[turn % 2].run(step))?;
    }
    Ok(())
}

/// Each of two processes wants the file that the other has locked.
fn deadlock(cluster: &Cluster, a: &Path, b: &Path, name: &str) -> Result<()> {
    let [x, y] = ["x", "y"].map(|file| format!("deadlock-{name}-{file}"));
    let (mut first, mut second) = (Process::with_file(a, &x)?, Process::with_file(b, &y)?);
    for (process, other) in [(&mut first, &y), (&mut second, &x)] {
        process.run("try f posix exclusive 0 0")?;
        process.run(&format!("open g rw {other}"))?;
    }
    first.send("wait g posix exclusive 0 0")?;
    await_waiters(cluster, inode(b, &y)?, 1)?;
    second.send("wait g posix exclusive 0 0")?;
    // While a delegation is being returned, either request may be the one that closes the cycle.
    let (mut pair, mut refused) = ([first, second], None);
    wait::until(LIMIT, "one of the calls to end", || {
        refused = (0..2).find_map(|at| Some((at, pair[at].poll()?)));
        Ok(refused.is_some())
    })?;
    let (at, reply) = refused.context("no reply")?;
    ensure!(reply == format!("errno {}", libc::EDEADLK), "the call returned `{reply}`");
    pair[at].run("close f")?;
    pair[1 - at].succeeds("the other process")
}

pub(super) fn inode(mount: &Path, name: &str) -> Result<u64> {
    // The masters list a new file's locks once they have the file.
    fs::File::open(mount)?.sync_all()?;
    Ok(rustix::fs::stat(mount.join(name))?.st_ino)
}
