//! Makes and removes the bind mounts of pods.
//!
//! A bind mount gets its restrictions while it is detached. A later change of its flags would not reach the mount
//! namespaces to which it has propagated, whereas this way it appears everywhere complete or not at all.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;

use mooseng_env::mount_table::{self, Entry};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, Statx, StatxAttributes, StatxFlags};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags};
use tonic::Status;

use crate::mount_flags;
use crate::request::Restrictions;
use crate::status::{During as _, unless};

const DIRECTORY: OFlags =
    OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// The root of a mount. Opening it sends no request to a daemon, which may be dead or waiting for the masters.
struct Mounted {
    root: OwnedFd,
    entry: Entry,
}

impl Mounted {
    fn at(path: &Path) -> io::Result<Option<Self>> {
        let opened = rustix::fs::open(path, DIRECTORY, Mode::empty()).map_err(io::Error::from);
        let Some(root) = unless(&[ErrorKind::NotFound], opened)? else { return Ok(None) };
        if !cached_status(&root)?.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
            return Ok(None);
        }
        let entry =
            mount_table::of(root.as_fd())?.ok_or_else(|| io::Error::other("the mount table has changed"))?;
        Ok(Some(Self { root, entry }))
    }

    /// Like [`Mounted::at`], but refuses another kind of file system.
    fn ours(path: &Path) -> Result<Option<Self>, Status> {
        match Self::at(path).during(format_args!("examine {path:?}"))? {
            Some(mounted) if !mounted.entry.is_mooseng => {
                Err(Status::failed_precondition(format!("another file system is mounted at {path:?}")))
            }
            found => Ok(found),
        }
    }

    /// Opens the node's shared mount, and fails if it is missing or dead. Without the mount, pods would write to the
    /// node's own disk. A dead one needs its own check, because it still resolves the names in its cache.
    fn shared(path: &Path) -> Result<Self, Status> {
        match Self::ours(path)? {
            Some(mounted) if !mooseng_client::is_dead_mount(path) => Ok(mounted),
            _ => Err(Status::unavailable(
                "the node's shared mount is not ready: see the log of this node's mount pod",
            )),
        }
    }

    /// Whether this is a bind mount of that directory.
    fn shows(&self, directory: &OwnedFd) -> Result<bool, Status> {
        let identity = |file| {
            cached_status(file).map(|status| (status.stx_dev_major, status.stx_dev_minor, status.stx_ino))
        };
        identity(&self.root).and_then(|own| Ok(own == identity(directory)?)).during("examine the volume")
    }

    fn restrictions(&self) -> Restrictions {
        let has = |option| self.entry.options.split(',').any(|word| word == option);
        Restrictions { read_only: has("ro"), no_exec: has("noexec") }
    }
}

fn cached_status(file: &OwnedFd) -> io::Result<Statx> {
    Ok(rustix::fs::statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?)
}

/// Binds the directory at `path` within the mount at `shared` to `target`.
pub(super) fn publish(shared: &Path, path: &str, target: &Path, wanted: Restrictions) -> Result<(), Status> {
    let shared = Mounted::shared(shared)?;
    let source = open_below(&shared.root, path)?;
    // A bind mount cannot have fewer restrictions than its source.
    let inherited = shared.restrictions();
    let wanted = Restrictions {
        read_only: wanted.read_only || inherited.read_only,
        no_exec: wanted.no_exec || inherited.no_exec,
    };
    match Mounted::ours(target)? {
        None => {}
        // The target is a bind mount of an earlier shared mount, which has ended.
        Some(old) if old.entry.device != shared.entry.device && mooseng_client::is_dead_mount(target) => {
            let detached = rustix::mount::unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
            detached.map_err(io::Error::from).during(format_args!("detach the dead mount at {target:?}"))?;
        }
        Some(old) if old.shows(&source)? && old.restrictions() == wanted => return Ok(()),
        Some(_) => {
            return Err(Status::already_exists(format!("{target:?} has another volume, or other options")));
        }
    }
    unless(&[ErrorKind::AlreadyExists], std::fs::create_dir(target))
        .during(format_args!("create {target:?}"))?;
    attach(&source, target, wanted).map_err(|error| {
        Status::internal(format!("mount {target:?}: {error}; this needs Linux 5.12 and CAP_SYS_ADMIN"))
    })?;
    tracing::info!(path, ?target, "published a volume");
    Ok(())
}

/// A pod may have put a symbolic link on the way to a static volume, so none is followed.
fn open_below(root: &OwnedFd, path: &str) -> Result<OwnedFd, Status> {
    let flags = DIRECTORY - OFlags::NOFOLLOW;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    match rustix::fs::openat2(root, format!(".{path}"), flags, Mode::empty(), resolve) {
        Err(Errno::LOOP) => {
            Err(Status::invalid_argument(format!("{path:?} contains a symbolic link: give its target")))
        }
        opened => opened.map_err(io::Error::from).during(format_args!("open {path:?} in the export")),
    }
}

fn attach(source: &OwnedFd, target: &Path, restrictions: Restrictions) -> io::Result<()> {
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let detached = rustix::mount::open_tree(source, "", flags)?;
    restrict(&detached, restrictions)?;
    Ok(rustix::mount::move_mount(&detached, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Also makes the mount private, so that what is mounted below it reaches no other pod.
fn restrict(mount: &OwnedFd, Restrictions { read_only, no_exec }: Restrictions) -> io::Result<()> {
    let flags = [(read_only, libc::MOUNT_ATTR_RDONLY), (no_exec, libc::MOUNT_ATTR_NOEXEC)];
    let attr_set = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).sum();
    let change = libc::mount_attr { attr_set, attr_clr: 0, propagation: libc::MS_PRIVATE, userns_fd: 0 };
    mount_flags::change(mount, change)
}

/// Unmounts and removes a target. That works during an outage, and after the end of the shared mount.
pub(super) fn unpublish(target: &Path) -> Result<(), Status> {
    while Mounted::ours(target)?.is_some() {
        // The unmount is lazy, because a query for the usage may be waiting in the mount and keep it busy.
        let detached = rustix::mount::unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        detached.map_err(io::Error::from).during(format_args!("unmount {target:?}"))?;
        tracing::info!(?target, "unpublished a volume");
    }
    unless(&[ErrorKind::NotFound], std::fs::remove_dir(target))
        .map(drop)
        .during(format_args!("remove {target:?}"))
}

/// Opens a volume that is published at `target`.
pub(super) fn published(shared: &Path, path: &str, target: &Path) -> Result<OwnedFd, Status> {
    let absent = || Status::not_found(format!("the volume is not published at {target:?}"));
    let mounted = Mounted::at(target).during(format_args!("examine {target:?}"))?.ok_or_else(absent)?;
    let volume = open_below(&Mounted::shared(shared)?.root, path)?;
    if mounted.shows(&volume)? { Ok(volume) } else { Err(absent()) }
}
