//! Common daemon setup: logging, systemd notification, the data directory lock and kernel settings.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::disable_transparent_huge_pages;
use tracing_subscriber::EnvFilter;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::keep_pages_small;

/// Sends log lines to standard error: text for people at a terminal, JSON with `json`. `MOOSENG_LOG` sets the filter
/// ("info", "mooseng_master=debug"), `info` by default. A second call changes nothing.
pub fn start_logging(json: bool) {
    let filter = EnvFilter::try_from_env("MOOSENG_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    // The S3 library `s3s` is silenced: it logs each missing object as an error, and signatures at the detailed levels.
    let filter = "s3s=off".parse().into_iter().fold(filter, EnvFilter::add_directive);
    let builder =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(io::stderr).with_target(false);
    // Reporting a failed write to standard error would panic, so a full log disk would stop the daemon.
    let builder = builder.log_internal_errors(false);
    let started = if json { builder.json().try_init() } else { builder.with_ansi(false).try_init() };
    drop(started);
}

/// Notifies the service manager of a state change, `READY=1` or `STOPPING=1` (`sd_notify(3)`). Does nothing if no
/// service manager asked for it.
pub fn notify(state: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send_notification(&name, state) {
        tracing::warn!(%error, "failed to notify the service manager; continuing");
    }
}

/// Sends the state. A name that begins with `@` is an abstract socket (`unix(7)`).
fn send_notification(name: &OsStr, state: &str) -> io::Result<()> {
    let address = match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address)?;
    Ok(())
}

/// The open file limit that servers request, for chunks or many groups' store tables, and for connections.
const OPEN_FILES: u64 = 65_536;

/// Raises the open file limit from the usual 1024, as far as the machine allows.
pub fn raise_open_files() {
    let now = getrlimit(Resource::Nofile);
    let hard_limit = now.maximum.unwrap_or(OPEN_FILES);
    let wanted = Rlimit { current: Some(OPEN_FILES.min(hard_limit)), maximum: now.maximum };
    if now.current.is_some_and(|current| current < OPEN_FILES)
        && let Err(error) = setrlimit(Resource::Nofile, wanted)
    {
        tracing::warn!(%error, "failed to raise the open file limit; keeping the current limit");
    }
}

/// The number of descriptors that this process may have open (the soft `RLIMIT_NOFILE`).
#[must_use]
pub fn open_files_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Disables transparent huge pages. With many mostly idle threads, each would otherwise keep 2 MiB resident instead of
/// a few pages.
pub fn disable_huge_pages() {
    if let Err(error) = disable_transparent_huge_pages(true) {
        tracing::warn!(%error, "failed to disable transparent huge pages; continuing with them enabled");
    }
}

/// A lock on a data directory, released however the process ends.
#[derive(Debug)]
pub struct DirLock {
    file: File,
}

impl DirLock {
    /// Takes the lock of `dir`; fails at once with `WouldBlock` if another process has it.
    pub fn take(dir: &Path) -> io::Result<Self> {
        let path = dir.join("lock");
        let mut file = OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
        file.try_lock()?;
        match file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id())) {
            // The pid only informs people. A full disk must still be opened, to read and to delete its files.
            Err(error)
                if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {}
            written => written?,
        }
        Ok(Self { file })
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // A child process that is being started shares the descriptor until its `exec`, so closing alone would leave
        // the lock held.
        drop(self.file.unlock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_file_limit_is_raised_to_hard_limit() {
        let before = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: Some(512), ..before }).unwrap();
        raise_open_files();
        let wanted = OPEN_FILES.min(before.maximum.unwrap_or(OPEN_FILES));
        assert_eq!(getrlimit(Resource::Nofile).current, Some(wanted));
    }

    #[test]
    fn data_directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirLock::take(dir.path()).unwrap();
        assert_eq!(DirLock::take(dir.path()).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(first);
        DirLock::take(dir.path()).unwrap();
    }

    #[test]
    fn notify_accepts_path_and_abstract_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let name = format!("mooseng-notify-{}", dir.path().display());
        let by_path = UnixDatagram::bind(&path).unwrap();
        let by_name = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        for (socket, address) in [(by_path, path.into_os_string()), (by_name, format!("@{name}").into())] {
            send_notification(&address, "READY=1").unwrap();
            let mut word = [0; 32];
            let length = socket.recv(&mut word).unwrap();
            assert_eq!(&word[..length], b"READY=1");
        }
        assert_eq!(
            send_notification(OsStr::new("@no such socket"), "").unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
    }
}
