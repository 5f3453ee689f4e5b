//! Syncs and unmounts a mount from another process. The daemon's side is `fuse/requests/control.rs`.
//!
//! Opening a directory makes the kernel ask for its permissions, which needs the masters. `O_PATH` descriptors do not, so
//! a mount without open files and unsaved data is unmounted even in an outage.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use mooseng_env::{Clock as _, SystemClock, mount_table};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::mount::{OpenTreeFlags, UnmountFlags};

use crate::fuse::BACKGROUND_MAX;
use crate::fuse::control::{BACKUP, STATUS, SYNC, SYNCED, Status, UPGRADE, UPGRADED, VALUE_MAX};

/// How often a mount with a long queue of requests is checked.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// Why a mount could not be synced or unmounted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ControlError {
    /// The path is on another kind of file system.
    #[error("not on a MooseNG mount")]
    NotMooseng,
    /// The path is below the mount point, which is given.
    #[error("not a mount point; the file system is mounted at {}", .0.display())]
    NotMountPoint(PathBuf),
    /// The daemon is from an earlier release.
    #[error("the mount daemon is too old for this command; stop it with SIGTERM, which saves its data")]
    Unsupported,
    /// The daemon has died or is exiting.
    #[error("the mount daemon is not running; data that it had not synced may be lost")]
    Disconnected,
    /// Programs are using the mount.
    #[error("the mount is busy; close the programs that use it (`fuser -vm DIR` lists them)")]
    Busy,
    /// Some data is not durable, for the given reason.
    #[error("written data was lost or could not be saved: {0}; the mount's log names the files")]
    NotSaved(String),
    /// A system call has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The mount goes on with its old program, for the given reason.
    #[error("{0}")]
    NotUpgraded(String),
}

impl From<Errno> for ControlError {
    fn from(errno: Errno) -> Self {
        match errno {
            Errno::NOTCONN | Errno::CONNABORTED => Self::Disconnected,
            Errno::BUSY => Self::Busy,
            other => Self::Io(other.into()),
        }
    }
}

type Result<T> = std::result::Result<T, ControlError>;

/// Makes everything written through the mount that holds `path` durable, and returns its mount point.
///
/// If `path` is below a junction inside the mount, only that cell is synced. A loss is reported once.
pub fn sync_mount(path: &Path) -> Result<PathBuf> {
    let (resolved, point) = locate(path)?;
    // The nearest directory that the caller may read tells the daemon which cell is meant.
    let mut directory = Err(ControlError::NotMooseng);
    for candidate in resolved.ancestors().take_while(|candidate| candidate.starts_with(&point)) {
        directory = if candidate == point { open_path(candidate) } else { open_directory(candidate) };
        if directory.is_ok() {
            break;
        }
    }
    sync(&directory.or_else(|_| open_path(&point))?)?;
    Ok(point)
}

/// Like [`sync_mount`], for a readable directory that is known to be on a mount. That mount may be detached.
#[doc(hidden)]
pub fn sync_mount_at(directory: &Path) -> Result<()> {
    sync(&open_directory(directory)?)
}

/// Syncs and unmounts the file system at `path`, and returns its mount point.
///
/// It stays mounted if it is busy or the first sync fails. A mount without a daemon is detached, and reported as an
/// error.
pub fn unmount(path: &Path) -> Result<PathBuf> {
    let (resolved, point) = locate(path)?;
    if resolved != point {
        return Err(ControlError::NotMountPoint(point));
    }
    match open_path(&point).and_then(|root| sync_daemon(&root)) {
        Err(ControlError::Disconnected) => {
            detach(&point)?;
            return Err(ControlError::Disconnected);
        }
        synced => synced?,
    }
    // Programs may write until the unmount, so a descriptor has to outlive it for a second sync.
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let root = if let Ok(clone) = rustix::mount::open_tree(CWD, &point, flags) {
        // A descriptor on a private clone does not make the mount itself busy.
        rustix::mount::unmount(&point, UnmountFlags::empty())?;
        clone
    } else {
        // Without a clone, this descriptor makes the mount busy, so it can only be detached. That would also succeed
        // while programs use it, so the daemon is asked for their open files.
        let root = open_path(&point)?;
        if status(&root)?.open_files > 0 {
            return Err(ControlError::Busy);
        }
        detach(&point)?;
        root
    };
    sync(&root)?;
    Ok(point)
}

/// How [`unmount_unsynced`] treats a mount that is in use.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, Default)]
pub struct UnmountMode {
    /// Detaches it, and lets programs go on using it.
    pub lazy: bool,
    /// Fails the calls in progress.
    pub force: bool,
}

/// Unmounts without asking the daemon, which then saves the data that it has received.
#[doc(hidden)]
pub fn unmount_unsynced(path: &Path, mode: UnmountMode) -> Result<()> {
    let (resolved, point) = locate(path)?;
    if resolved != point {
        return Err(ControlError::NotMountPoint(point));
    }
    let mut flags = UnmountFlags::empty();
    flags.set(UnmountFlags::DETACH, mode.lazy);
    flags.set(UnmountFlags::FORCE, mode.force);
    unmount_with(&point, flags)
}

/// Returns the source and the canonical path of the MooseNG mount at `path`, without a request to its daemon.
#[doc(hidden)]
#[must_use]
pub fn mount_source(path: &Path) -> Option<(OsString, PathBuf)> {
    let (resolved, point) = locate(path).ok()?;
    let entry = mount_table::at(&point).filter(|entry| entry.is_mooseng && resolved == point)?;
    Some((entry.source, point))
}

/// Whether a daemon answers for the mount at `path`. It does so without the masters.
pub(super) fn is_served(path: &Path) -> bool {
    open_path(path).and_then(|root| status(&root)).is_ok()
}

/// Moves the mount that holds `path` to the installed program, and returns the version of that.
#[doc(hidden)]
pub fn upgrade_mount(path: &Path) -> Result<String> {
    let (_, point) = locate(path)?;
    let outcome = match read_attribute(&open_path(&point)?, UPGRADE) {
        Err(ControlError::Unsupported) => {
            "this daemon cannot hand its mount over; unmount and mount it again".into()
        }
        outcome => outcome?,
    };
    outcome.strip_prefix(UPGRADED).map(str::to_owned).ok_or(ControlError::NotUpgraded(outcome))
}

/// Returns one mount point of each MooseNG file system.
#[doc(hidden)]
pub fn mount_points() -> Result<Vec<PathBuf>> {
    let entries = mount_table::read()?;
    let mut devices = std::collections::BTreeSet::new();
    let is_on_top =
        |entry: &mount_table::Entry| entries.iter().rfind(|other| other.point == entry.point) == Some(entry);
    let mut points = Vec::new();
    for entry in entries.iter().filter(|entry| entry.is_mooseng && is_on_top(entry)) {
        let is_new_device = devices.insert(&entry.device);
        if is_new_device {
            points.push(entry.point.clone());
        }
    }
    Ok(points)
}

/// The canonical form of `path`, and its mount point.
pub(super) fn locate(path: &Path) -> Result<(PathBuf, PathBuf)> {
    let file = open_path(path)?;
    let entry =
        mount_table::of(file.as_fd())?.filter(|entry| entry.is_mooseng).ok_or(ControlError::NotMooseng)?;
    Ok((std::fs::read_link(descriptor_path(&file))?, entry.point))
}

fn descriptor_path(file: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn open_path(path: &Path) -> Result<OwnedFd> {
    Ok(retry_on_intr(|| rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()))?)
}

fn open_directory(path: &Path) -> Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(retry_on_intr(|| rustix::fs::open(path, flags, Mode::empty()))?)
}

fn sync(directory: &OwnedFd) -> Result<()> {
    let mut before = status(directory)?;
    // Only open files, which include mapped ones, have dirty pages in the kernel.
    if before.open_files == 0 || before.writes_pages_back {
        return sync_daemon(directory);
    }
    // This queues a write for each dirty page of the kernel, but does not wait for the replies.
    let queued = rustix::fs::syncfs(open_directory(&descriptor_path(directory))?);
    // The daemon must have all those writes before it syncs. The kernel passes on requests in order, except that it
    // keeps writes back while its background queue is full. So this waits for a status request that was sent while few
    // others were outstanding: the queue was not full then, and that request has overtaken no write.
    loop {
        let after = status(directory)?;
        let outstanding = after.received.saturating_sub(before.received) + before.in_progress;
        if outstanding < u64::from(BACKGROUND_MAX / 2) {
            break;
        }
        SystemClock::default().sleep(PROBE_INTERVAL);
        before = status(directory)?;
    }
    sync_daemon(directory)?;
    queued.map_err(|errno| ControlError::NotSaved(format!("the kernel's write-back failed: {errno}")))
}

/// Makes what the daemon has received durable.
fn sync_daemon(directory: &OwnedFd) -> Result<()> {
    match read_attribute(directory, SYNC) {
        Ok(outcome) if outcome == SYNCED => Ok(()),
        Ok(outcome) => Err(ControlError::NotSaved(outcome)),
        Err(ControlError::Io(error))
            if error.kind() == io::ErrorKind::PermissionDenied && status(directory).is_ok() =>
        {
            let message = "the masters refuse this mount, which has unsaved data; restore its access, or stop its \
                           daemon with SIGTERM to give the data up";
            Err(io::Error::new(error.kind(), message).into())
        }
        Err(error) => Err(error),
    }
}

/// Whether a path is on a backup mount, whose inode numbers are those of other objects.
pub fn is_on_backup_mount(path: &Path) -> bool {
    retry_on_intr(|| rustix::fs::getxattr(path, BACKUP, &mut [0u8; 1][..])).is_ok()
}

fn status(directory: &OwnedFd) -> Result<Status> {
    Status::decode(&read_attribute(directory, STATUS)?).ok_or(ControlError::Unsupported)
}

fn read_attribute(directory: &OwnedFd, name: &str) -> Result<String> {
    let mut value = [0; VALUE_MAX];
    match retry_on_intr(|| rustix::fs::getxattr(descriptor_path(directory), name, &mut value[..])) {
        Ok(length) => Ok(String::from_utf8_lossy(&value[..length]).into_owned()),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Err(ControlError::Unsupported),
        Err(errno) => Err(errno.into()),
    }
}

/// Unmounts lazily.
pub(super) fn detach(point: &Path) -> Result<()> {
    unmount_with(point, UnmountFlags::DETACH)
}

fn unmount_with(point: &Path, flags: UnmountFlags) -> Result<()> {
    match rustix::mount::unmount(point, flags) {
        // An unprivileged user needs the set-user-ID helper.
        Err(Errno::PERM) => {}
        detached => return Ok(detached?),
    }
    let how = if flags.contains(UnmountFlags::DETACH) { "-uz" } else { "-u" };
    let run = |program| Command::new(program).args([how, "--"]).arg(point).stdin(Stdio::null()).output();
    let output = run("fusermount3").or_else(|_| run("/bin/fusermount3")).or_else(|_| run("fusermount"));
    let output = output.map_err(|error| io::Error::other(format!("run fusermount3: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()).into())
}
