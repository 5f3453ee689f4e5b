//! Mount point checks, with one-line errors that include a remedy.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context as _, anyhow, bail};
use mooseng_env::mount_table;
use rustix::fs::Access;
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};

use super::control;

/// The first kernel that is known to pass on a long `read` as one request. Earlier ones split it at their read-ahead.
const LONG_READS_SINCE: (u32, u32) = (7, 3);
/// The read-ahead of those earlier kernels in KiB, instead of 128. Each page fault of a mapping fetches as much.
const READ_AHEAD_KB: &str = "512";

/// Checks that `path` can be mounted on, and returns its canonical form. As root, removes a dead mount first.
pub(super) fn check(path: &Path) -> anyhow::Result<PathBuf> {
    if !Path::new("/dev/fuse").exists() {
        bail!("/dev/fuse is missing: load the module (modprobe fuse), or give the container the device");
    }
    let shown = path.display();
    // The other checks would wait as long as a running mount waits for its cluster.
    if let Some((source, _)) = control::mount_source(path)
        && control::is_served(path)
    {
        return Err(in_use(path, &source));
    }
    if is_dead_mount(path) {
        if !rustix::process::geteuid().is_root() {
            bail!("{shown} is the mount of a process that is gone: run fusermount3 -u {shown}");
        }
        unmount(path, UnmountFlags::DETACH)
            .with_context(|| format!("{shown} is a dead mount; run fusermount3 -u {shown}"))?;
        tracing::warn!(mount_point = %shown, "detached a dead mount");
    }
    let metadata = fs::metadata(path)
        .with_context(|| format!("{shown} cannot be used; create it (mkdir -p {shown})"))?;
    if !metadata.is_dir() {
        bail!("{shown} is not a directory: name one to mount at");
    }
    let resolved = path.canonicalize().with_context(|| format!("resolve {shown}"))?;
    if let Some(entry) = mount_table::at(&resolved).filter(|entry| !entry.is_automount) {
        return Err(in_use(path, &entry.source));
    }
    if !rustix::process::geteuid().is_root() {
        if !has_fusermount() {
            bail!("fusermount3 is missing: install the package fuse3, or mount as root");
        }
        if rustix::fs::access("/dev/fuse", Access::READ_OK | Access::WRITE_OK).is_err() {
            bail!(
                "this user may not open /dev/fuse: ask for access to it (usually mode 0666), or mount as root"
            );
        }
    }
    Ok(resolved)
}

fn in_use(path: &Path, source: &OsStr) -> anyhow::Error {
    anyhow!(
        "{} is in use: {} is mounted there; unmount it, or name another directory",
        path.display(),
        source.display()
    )
}

/// Whether the path is a mount whose daemon has died.
pub fn is_dead_mount(path: &Path) -> bool {
    // This uses statfs(2), because stat(2) would be served from the kernel's cache for a second after the daemon has
    // died. A request in flight at that moment fails with ECONNABORTED, later ones with ENOTCONN.
    matches!(rustix::fs::statfs(path), Err(Errno::NOTCONN | Errno::CONNABORTED))
}

fn has_fusermount() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // mount(8) removes `PATH` from a user's environment.
    std::env::split_paths(&path)
        .chain(["/bin".into()])
        .any(|dir| dir.join("fusermount3").exists() || dir.join("fusermount").exists())
}

/// Adds advice to the error of a failed mount.
pub(super) fn explain(path: &Path, error: &io::Error, wants_allow_other: bool) -> anyhow::Error {
    let shown = path.display();
    let advice = match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) if wants_allow_other => {
            "; allow_other needs the line user_allow_other in /etc/fuse.conf"
        }
        Some(libc::EPERM | libc::EACCES) => "; mount as root, or give the container CAP_SYS_ADMIN",
        _ if wants_allow_other => "; is user_allow_other in /etc/fuse.conf?",
        _ => "",
    };
    anyhow!("mount at {shown}: {error}{advice}")
}

/// Raises the read-ahead of a kernel that splits long reads. This needs root and is optional.
pub(super) fn raise_read_ahead(device: &str, kernel: (u32, u32)) {
    if kernel >= LONG_READS_SINCE {
        return;
    }
    let knob = format!("/sys/class/bdi/{device}/read_ahead_kb");
    if let Err(error) = fs::write(knob, READ_AHEAD_KB) {
        tracing::debug!(%error, "failed to raise the kernel's read-ahead; keeping the default");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_point_errors_include_remedy_needs_fuse() {
        assert!(Path::new("/dev/fuse").exists(), "this test needs /dev/fuse");
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, b"").unwrap();
        assert!(check(&file).unwrap_err().to_string().contains("not a directory"));
        let missing = format!("{:#}", check(&dir.path().join("missing")).unwrap_err());
        assert!(missing.contains("mkdir -p"), "{missing}");
        assert!(check(Path::new("/proc")).unwrap_err().to_string().contains("in use"));
    }
}
