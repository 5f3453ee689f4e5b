//! Serves the socket on which root and the server's own user change its disks (`local.rs`).
//!
//! A *retired* disk is removed and no longer in the configuration. It only keeps its place in the server's lists until
//! the next start.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mooseng_env::{FsDisk, Threads, restart};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use parking_lot::Mutex;

use crate::config::Config;
use crate::local::{self, Action, Reply, Request, SOCKET};
use crate::per_disk::DISKS_MAX;
use crate::runtime::connection::Service;
use crate::runtime::io_pool::IoPool;
use crate::runtime::master_link::LinkContext;
use crate::service::disk_admin::listed_disks;
use crate::service::disk_changes::rejection;
use crate::store::{ChunkDisk, DiskState};

/// The most requests in progress. Each has a thread, because it may block on its disk.
const REQUESTS_MAX: usize = 16;
/// The limit for receiving a request, and for sending its reply.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed accept, whose likely cause is a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// The listening socket.
#[derive(Debug)]
pub(crate) struct LocalAdmin {
    listener: UnixListener,
    context: Arc<LinkContext>,
    config: Config,
    requests: AtomicUsize,
    /// Held while the lists of disks grow.
    growing: Mutex<()>,
}

impl LocalAdmin {
    /// Creates the socket; the caller has locked the data directory. The server also works without one.
    pub(crate) fn bind(config: &Config, context: &Arc<LinkContext>) -> Option<Arc<Self>> {
        let bound = local::at_socket(&config.data, |path| {
            // A killed server leaves its socket behind. If it cannot be removed, `bind` reports the failure.
            drop(fs::remove_file(&path));
            let listener = UnixListener::bind(&path)?;
            fs::set_permissions(&path, Permissions::from_mode(0o600)).map(|()| listener)
        });
        let listener = bound
            .inspect_err(
                |error| tracing::warn!(%error, "failed to create {SOCKET}; adding a disk needs a restart"),
            )
            .ok()?;
        let context = Arc::clone(context);
        let config = config.clone();
        Some(Arc::new(Self { listener, context, config, requests: 0.into(), growing: Mutex::default() }))
    }

    /// Serves requests until the server stops.
    pub(crate) fn run(self: &Arc<Self>) {
        let threads = Threads::default();
        let events = &self.service().events;
        while !events.stopping() {
            let Ok((stream, _)) = self.listener.accept() else {
                events.wait_for_stop(ACCEPT_PAUSE);
                continue;
            };
            let this = Arc::clone(self);
            let serve = move || {
                if let Err(error) = this.serve(&stream) {
                    tracing::info!(%error, "a connection to {SOCKET} ended early");
                }
                this.requests.fetch_sub(1, Ordering::Relaxed);
            };
            // A connection that is over the limit, or gets no thread, is closed without a reply.
            let in_progress = self.requests.fetch_add(1, Ordering::Relaxed);
            let is_started = in_progress < REQUESTS_MAX && threads.spawn("local-request", serve).is_ok();
            if !is_started {
                self.requests.fetch_sub(1, Ordering::Relaxed);
            }
        }
        threads.join();
    }

    /// Wakes [`Self::run`] once the server is stopping, and removes the socket.
    pub(crate) fn stop(&self) {
        let woken =
            rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both).map_err(io::Error::from);
        if let Err(error) = woken.and_then(|()| fs::remove_file(self.config.data.join(SOCKET))) {
            tracing::debug!(%error, "failed to remove {SOCKET}; the next start replaces it");
        }
    }

    fn service(&self) -> &Service {
        self.context.dispatcher.service()
    }

    fn serve(&self, stream: &UnixStream) -> io::Result<()> {
        let user = rustix::net::sockopt::socket_peercred(stream)?.uid;
        if !user.is_root() && user != rustix::process::geteuid() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        stream.set_read_timeout(Some(TRANSFER_TIMEOUT))?;
        stream.set_write_timeout(Some(TRANSFER_TIMEOUT))?;
        let request: Request = local::receive(stream)?;
        let reporter = &self.context.reporter;
        let refusal = match self.execute(&request) {
            Ok(done) => {
                let how = if request.force { " by force" } else { "" };
                self.service().audit.record(done.map(|done| pb::AdminAction {
                    subject: reporter.name.clone(),
                    message: format!("{}: disk {} was {done}{how}", reporter.name, request.disk),
                    actor: format!("user {} on {}", user.as_raw(), reporter.name),
                }));
                None
            }
            Err(CallError::Rejected { message }) => Some(message),
            Err(error) => Some(error.to_string()),
        };
        // Only a request that names the running instance restarts the process, so 0 merely asks for the status.
        let process = restart::request(0);
        let reply = Reply {
            refusal,
            instance: process.as_ref().map_or(0, |process| process.instance),
            restart_refusal: process.map(|process| process.refusal).unwrap_or_default(),
            server: reporter.number.load(Ordering::Relaxed),
            name: reporter.name.clone(),
            uuid: reporter.uuid.to_vec(),
            disks: listed_disks(&reporter.store, &reporter.scrubbers),
        };
        local::send(stream, &reply)
    }

    /// Returns what has happened to the disk, if anything.
    fn execute(&self, request: &Request) -> Result<Option<&'static str>, CallError> {
        let root = Path::new(&request.disk);
        let changes = self.service().disk_changes();
        let known =
            || self.find(root).ok_or_else(|| rejection(format!("this server has no disk {}", request.disk)));
        let unknown = |_| rejection("the chunkserver runs an earlier release: restart it");
        match Action::try_from(request.action).map_err(unknown)? {
            Action::List => Ok(None),
            Action::Check => self.check(request).map(|()| None),
            Action::Add => {
                self.check(request)?;
                self.service().disk_set.adopt(root).map_err(rejection)?;
                let disk = self.find_or_append(root)?;
                let added = changes.set(disk, DiskState::ReadWrite, request.force);
                // A retired disk stays so only if it has not come into service.
                disk.set_retired(disk.is_retired() && disk.failed());
                added.map(|()| Some("added"))
            }
            Action::Drain => changes.set(known()?, DiskState::Draining, false).map(|()| Some("set to drain")),
            Action::Retire => {
                changes.set(known()?, DiskState::Removed, request.force)?;
                known()?.set_retired(true);
                Ok(Some("retired"))
            }
            Action::Restart => {
                // The first call learns the running instance, and the second restarts it.
                let requested = restart::request(0).and_then(|process| restart::request(process.instance));
                requested.map(|_| None).ok_or_else(|| rejection("this chunkserver cannot restart on request"))
            }
        }
    }

    fn find(&self, root: &Path) -> Option<&Arc<ChunkDisk>> {
        self.service().store.disks().iter().find(|disk| disk.root() == root)
    }

    /// Fails unless the directory of the request may be added as a disk.
    fn check(&self, request: &Request) -> Result<(), CallError> {
        let root = Path::new(&request.disk);
        let shown = &request.disk;
        if !root.is_absolute() || shown.contains(char::is_control) {
            return Err(rejection("give an absolute path without control characters"));
        }
        let unreachable = |error| {
            rejection(format!(
                "the chunkserver cannot reach {shown}: {error}: let its user search the parent directories"
            ))
        };
        let (found, real) =
            root.metadata().and_then(|metadata| Ok((metadata, root.canonicalize()?))).map_err(unreachable)?;
        // The caller sends the device and inode that it sees at the path. If they differ, the server sees another
        // mount.
        if request.seen_as != [found.dev(), found.ino()] {
            return Err(rejection(format!(
                "the mount of {shown} has not reached the chunkserver's mount namespace: restart the chunkserver, and repeat this command"
            )));
        }
        let others =
            self.service().store.disks().iter().filter(|other| !other.is_retired() && other.root() != root);
        let overlaps = |other: &&Path| {
            [root, &real].iter().any(|path| path.starts_with(other) || other.starts_with(path))
        };
        // A new disk must neither contain nor lie within another, and must not contain the data directory.
        let data = self.config.data.starts_with(&real).then_some(self.config.data.as_path());
        if self.find(root).is_none()
            && let Some(other) = others.map(|other| other.root()).find(overlaps).or(data)
        {
            return Err(rejection(format!(
                "{shown} overlaps {}: give a separate directory",
                other.display()
            )));
        }
        self.service().disk_set.check_mounted(root, request.force).map_err(rejection)
    }

    /// Returns the disk with this directory. A new one begins as retired.
    fn find_or_append(&self, root: &Path) -> Result<&Arc<ChunkDisk>, CallError> {
        let _growing = self.growing.lock();
        let Service { store, pools, replies, scrubbers, .. } = self.service();
        let config = &self.config;
        let number = store.disks().len();
        match self.find(root) {
            Some(disk) => return Ok(disk),
            None if number < DISKS_MAX => {}
            None => {
                return Err(rejection(format!(
                    "a server has at most {DISKS_MAX} disks: retire one, and restart the server"
                )));
            }
        }
        let sizes = self.service().machine.disk_at(root, number + 1, config);
        let pool = IoPool::start(&format!("disk{number}"), sizes);
        pools.push(pool.map_err(|error| rejection(format!("failed to start the disk's threads: {error}")))?);
        replies.push(Default::default());
        scrubbers.append(config.scrub_period());
        // The store comes last, because the other lists are indexed by its numbers.
        store.append_disk(Arc::new(FsDisk), root.to_owned(), config.reserve_bytes);
        Ok(&store.disks()[number])
    }
}
