//! The daemon's side of going to the background.
//!
//! `mooseng mount` starts the daemon with a pipe as its standard error, and reads errors from it until [`MOUNTED`]. Up
//! to then the daemon stays in its caller's process group: Ctrl-C must reach it, and autofs lets only that group see
//! the mount point.

use std::fmt::Write as _;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::Context as _;

use crate::common::config::discovery::users_directory;

/// The byte that a daemon started with `--detach` writes to standard error once it has mounted.
#[doc(hidden)]
pub const MOUNTED: u8 = 0;
const SYSTEM_LOGS: &str = "/var/log/mooseng";
/// The most bytes of a mount point in the name of its log, which leaves room for a suffix within `NAME_MAX`.
const LOG_NAME_MAX: usize = 200;

/// Opens a log for appending. It names files, so other users cannot read it.
pub(super) fn open_log(path: &Path) -> anyhow::Result<File> {
    let opened = OpenOptions::new().append(true).create(true).mode(0o640).open(path);
    opened.with_context(|| format!("open the log {}", path.display()))
}

/// Opens the default log of a mount point. A machine without a writable log directory can still mount.
pub(super) fn open_default_log(mount_point: &Path) -> anyhow::Result<File> {
    let directory = users_directory("XDG_STATE_HOME", ".local/state").unwrap_or_else(|| SYSTEM_LOGS.into());
    let created = fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()));
    created.and_then(|()| open_log(&directory.join(log_name(mount_point)))).or_else(|error| {
        tracing::warn!("{error:#}; this mount keeps no log (name one with -o log_file=FILE)");
        open_log(Path::new("/dev/null"))
    })
}

fn log_name(mount_point: &Path) -> String {
    let mut name = String::from("mount");
    for &byte in mount_point.as_os_str().as_bytes() {
        match byte {
            b'/' => name.push('-'),
            _ if byte.is_ascii_alphanumeric() || b"._-".contains(&byte) => name.push(byte.into()),
            _ => write!(name, "%{byte:02x}").unwrap_or_default(),
        }
    }
    name.truncate(LOG_NAME_MAX);
    name + ".log"
}

/// Leaves the caller's session and directory.
pub(super) fn leave_caller() -> io::Result<()> {
    rustix::process::setsid()?;
    std::env::set_current_dir("/")
}

/// Leaves the caller, and reports success. Fails if the caller has stopped waiting.
pub(super) fn detach() -> io::Result<()> {
    leave_caller()?;
    io::stderr().write_all(&[MOUNTED])
}

/// Makes `log` the standard error of this process.
#[expect(unsafe_code, reason = "the standard library cannot replace a standard stream")]
pub(super) fn redirect_log(log: &File) -> io::Result<()> {
    // SAFETY: `log` is open, and no object owns the descriptor that is atomically replaced.
    let result = unsafe { libc::dup2(log.as_raw_fd(), libc::STDERR_FILENO) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_named_after_mount_point() {
        assert_eq!(log_name(Path::new("/mnt/my data")), "mount-mnt-my%20data.log");
        assert!(log_name(Path::new(&"/é".repeat(500))).len() < 255);
    }
}
