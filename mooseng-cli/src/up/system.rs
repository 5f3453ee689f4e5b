//! Checks the prerequisites of a mount: `/dev/fuse` and `fusermount3`. As root, missing ones are fixed; otherwise the
//! error gives the command to run.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use mooseng_env::mount_table;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};

use crate::output;

/// The lock file held while installing packages.
const INSTALL_LOCK: &str = "/run/lock/mooseng-installs";

/// Checks the prerequisites of a mount.
pub(crate) fn check() -> anyhow::Result<()> {
    let root = rustix::process::geteuid().is_root();
    if !Path::new("/dev/fuse").exists() {
        fix(root, "/dev/fuse is missing", "modprobe fuse || mknod -m 666 /dev/fuse c 10 229")?;
    }
    if let Err(error) = File::options().read(true).write(true).open("/dev/fuse") {
        // Only EACCES comes from the mode. A container that forbids the device gives EPERM.
        let is_denied_by_mode = !root && Errno::from_io_error(&error) == Some(Errno::ACCESS);
        ensure!(!is_denied_by_mode, "this user cannot access /dev/fuse: as root, run  chmod 666 /dev/fuse");
        bail!("cannot open /dev/fuse: {error}");
    }
    if !in_path("fusermount3") {
        let command = if in_path("apt-get") {
            "apt-get update -q && apt-get install -qy --no-install-recommends fuse3"
        } else if in_path("dnf") {
            "dnf install -y fuse3"
        } else {
            bail!("fusermount3 is missing: install the package fuse3");
        };
        // Two clusters may be started at once on a fresh machine, and package managers do not wait for each other. The
        // other start may have installed the package while this one waited for the lock.
        let lock = if root {
            File::create(INSTALL_LOCK).and_then(|file| file.lock().map(|()| file)).ok()
        } else {
            None
        };
        if !in_path("fusermount3") {
            fix(root, "fusermount3 is missing", command)?;
        }
        drop(lock);
    }
    Ok(())
}

/// Returns the error message if the log of a failed mount shows that `mount(2)` is forbidden.
///
/// Only an attempt tells, because capabilities, seccomp and security modules all have a say. `fusermount3` reports the
/// errno only as text, which it does not translate.
pub(super) fn refusal(log: &str) -> Option<&'static str> {
    let is_about_the_call = |line: &&str| line.contains("mount failed: ") || line.contains("calling mount()");
    let line = log.lines().find(is_about_the_call)?;
    ["Operation not permitted", "Permission denied"].into_iter().find(|words| line.contains(words))
}

fn fix(root: bool, what: &str, command: &str) -> anyhow::Result<()> {
    if !root {
        bail!("{what}: as root, run  {command}");
    }
    output::note(&format!("{what}: running  {command}"));
    let status = Command::new("sh")
        .args(["-c", command])
        .env("DEBIAN_FRONTEND", "noninteractive")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .with_context(|| format!("run  {command}"))?;
    if !status.success() {
        bail!("{what}, and this command failed:  {command}");
    }
    Ok(())
}

fn in_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

/// Whether MooseNG is mounted at `mount`, alive or not.
pub(crate) fn is_mounted(mount: &Path) -> anyhow::Result<bool> {
    let mount = resolved(mount).unwrap_or_else(|| mount.to_owned());
    let table = mount_table::read().context("read /proc/self/mountinfo")?;
    Ok(table.iter().any(|entry| entry.is_mooseng && entry.point == mount))
}

/// Resolves symbolic links without querying the mounted file system, which may be stuck.
fn resolved(path: &Path) -> Option<PathBuf> {
    let place = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    fs::read_link(format!("/proc/self/fd/{}", place.as_raw_fd())).ok()
}

/// Detaches a MooseNG mount whose process is gone and reports that. Other mounts are left alone.
pub(crate) fn clear_dead_mount(mount: &Path) -> anyhow::Result<()> {
    if !is_mounted(mount)? || !mooseng_client::is_dead_mount(mount) {
        return Ok(());
    }
    let shown = mount.display();
    detach(mount).with_context(|| format!("{shown} is a dead mount: run  fusermount3 -u -z {shown}"))?;
    output::note(&format!("{shown}: detached a dead mount"));
    Ok(())
}

/// Unmounts lazily, because programs may still have files open there.
fn detach(mount: &Path) -> anyhow::Result<()> {
    if rustix::process::geteuid().is_root() {
        return Ok(unmount(mount, UnmountFlags::DETACH)?);
    }
    let status = Command::new("fusermount3").args(["-u", "-z"]).arg(mount).stdin(Stdio::null()).status()?;
    ensure!(status.success(), "fusermount3: {status}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_mount_point_is_no_refusal() {
        for (log, is_refusal) in [
            ("fusermount3: mount failed: Operation not permitted", true),
            ("Error calling mount() at \"/m\": EACCES: Permission denied", true),
            ("fusermount3: mount failed: Invalid argument", false),
            ("fusermount3: failed to access mountpoint /m: Permission denied", false),
        ] {
            assert_eq!(refusal(log).is_some(), is_refusal, "{log}");
        }
    }
}
