//! `mooseng lock list` and `mooseng lock break`.

use std::path::Path;

use anyhow::{Result, ensure};
use serde::Deserialize;

use super::process::{LIMIT, Process};
use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::{shell, wait};

#[derive(Debug, Deserialize)]
struct Listed {
    locks: Vec<Lock>,
}

#[derive(Debug, Deserialize)]
struct Lock {
    client: String,
    state: String,
    mode: Option<String>,
    pid: Option<u32>,
}

fn list(cluster: &Cluster, selection: &[&str]) -> Result<Vec<Lock>> {
    let output = shell::stdout(cluster.mooseng(&["lock", "list", "--json"]).args(selection))?;
    Ok(serde_json::from_str::<Listed>(&output)?.locks)
}

pub(super) fn await_waiters(cluster: &Cluster, inode: u64, count: usize) -> Result<()> {
    wait::until(LIMIT, &format!("{count} waiters"), || {
        let locks = list(cluster, &["--inode", &inode.to_string()])?;
        Ok(locks.iter().filter(|lock| lock.state == "waiting").count() == count)
    })
}

/// Whether the masters have an exclusive lock of this mount.
pub(super) fn holds_exclusive(cluster: &Cluster, mount: &ExtraMount) -> Result<bool> {
    let point = mount.point().to_string_lossy();
    let is_it = |lock: &Lock| lock.client.contains(&*point) && lock.mode.as_deref() == Some("write");
    Ok(list(cluster, &[])?.iter().any(is_it))
}

/// Breaks a lock under a delegation, and one at the masters.
pub(super) fn run(cluster: &Cluster, a: &Path, b: &Path) -> Result<()> {
    for (name, is_shared) in [("broken-delegated", false), ("broken-shared", true)] {
        let mut next = Process::with_file(b, name)?;
        // It would lose its own queued names.
        next.run("sync f")?;
        let mut holder = Process::with_file(a, name)?;
        holder.run("try f posix exclusive 0 0")?;
        if is_shared {
            next.fails("try f posix shared 0 0", libc::EAGAIN)?;
        }
        let path = b.join(name).to_string_lossy().into_owned();
        let locks = list(cluster, &[&path])?;
        let is_listed =
            matches!(&locks[..], [lock] if lock.state == "held" && lock.pid == Some(holder.pid()));
        ensure!(is_listed, "lock list shows {locks:?}");
        shell::stdout(&mut cluster.mooseng(&["lock", "break", "--yes", &path]))?;
        next.run("wait f posix exclusive 0 0")?;
        let eio = format!("errno {}", libc::EIO);
        wait::until(LIMIT, "the holder to get EIO", || Ok(holder.ask("get f posix shared 0 0")? == eio))?;
        holder.fails("write f stale", libc::EIO)?;
        holder.run(&format!("open f rw {name}"))?;
        holder.fails("try f posix shared 0 0", libc::EAGAIN)?;
    }
    Ok(())
}
