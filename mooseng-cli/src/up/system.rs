//! Checks the prerequisites of a mount: `/dev/fuse` and `fusermount3`. As root, missing ones are fixed; otherwise the
//! error gives the command to run.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use rustix::fs::{Mode, OFlags};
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
    let opened = File::options().read(true).write(true).open("/dev/fuse");
    if opened.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
        fix(root, "this user cannot access /dev/fuse", "chmod 666 /dev/fuse")?;
    }
    if !in_path("fusermount3") {
        let command = if in_path("apt-get") {
            "apt-get update -q && apt-get install -qy --no-install-recommends fuse3"
        } else if in_path("dnf") {
            "dnf install -y fuse3"
        } else {
            bail!("fusermount3 is missing: install the package fuse3");
        };
        // Two clusters may be started at once on a fresh machine, and package managers do not wait for each other.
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
    let table = fs::read_to_string("/proc/self/mountinfo").context("read /proc/self/mountinfo")?;
    Ok(table.lines().any(|line| is_mooseng_mount(line, &mount)))
}

/// Resolves symbolic links without querying the mounted file system, which may be stuck.
fn resolved(path: &Path) -> Option<PathBuf> {
    let place = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    fs::read_link(format!("/proc/self/fd/{}", place.as_raw_fd())).ok()
}

/// Field 5 is the mount point with blanks as `\040`; the type follows the ` - ` (`proc(5)`).
fn is_mooseng_mount(line: &str, mount: &Path) -> bool {
    let escaped = mount.to_string_lossy().replace('\\', "\\134").replace(' ', "\\040").replace('\t', "\\011");
    let point = line.split(' ').nth(4) == Some(&escaped);
    // A mount by root without fusermount3 has no subtype, so the source identifies it.
    let ours = |rest: &str| rest.starts_with("fuse.mooseng ") || rest.starts_with("fuse mooseng ");
    point && line.split_once(" - ").is_some_and(|(_, rest)| ours(rest))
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
    fn mount_is_identified_by_point_and_type() {
        let line = "36 35 0:52 / /mnt/a\\040b rw,nosuid - fuse.mooseng mooseng rw,user_id=0";
        assert!(is_mooseng_mount(line, Path::new("/mnt/a b")));
        assert!(!is_mooseng_mount(line, Path::new("/mnt/a")));
        assert!(is_mooseng_mount(&line.replace("fuse.mooseng", "fuse"), Path::new("/mnt/a b")));
        assert!(!is_mooseng_mount(&line.replace("fuse.mooseng", "ext4"), Path::new("/mnt/a b")));
    }
}
