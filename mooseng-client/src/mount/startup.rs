//! The first process of a mount, from the kernel's mount to serving it. Once that mount exists, it lets the *caller*,
//! the command that has started it, return.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use anyhow::Result;
use fuser::Session;
use mooseng_env::daemon;
use mooseng_env::metrics::{Daemon, Endpoint};
use mooseng_types::InodeId;
use prost::Message as _;

use super::channel::{Channel, Kind, Message};
use super::cluster::{ConnectedCluster, Target};
use super::early::{EarlyMount, Search};
use super::place::Place;
use super::server::Server;
use super::setup::Setup;
use super::{background, kernel, stop, warn_of_no_successor};
use crate::fuse::succession::Protocol;
use crate::fuse::{Adapter, Mounted};
use crate::library::posix::Root;

pub(super) struct Startup<'a> {
    target: &'a Target,
    supervisor: Option<&'a Arc<Channel>>,
    log: Option<File>,
    detach: bool,
    stop_limits: stop::Limits,
    endpoint: Option<Endpoint>,
}

/// A mounted file system and its server, which does not read requests yet.
struct Prepared {
    server: Server,
    session: Session<Adapter>,
    device: OwnedFd,
    place: Place,
    mounted: Mounted,
    /// The terms on which another process can read the device.
    protocol: Option<Protocol>,
}

impl<'a> Startup<'a> {
    pub(super) fn new(
        target: &'a Target,
        supervisor: Option<&'a Arc<Channel>>,
        log: Option<File>,
        detach: bool,
        stop_limits: stop::Limits,
    ) -> Self {
        // The endpoint logs its address, so it waits until a log file is in use.
        let endpoint = if log.is_none() { Some(start_endpoint(target)) } else { None };
        Self { target, supervisor, log, detach, stop_limits, endpoint }
    }

    /// Mounts a cluster that has been reached, and returns when the mount has ended.
    pub(super) fn mount(self, reached: &ConnectedCluster) -> Result<()> {
        let prepared = self.prepare(reached).inspect_err(|_| reached.namespace.abort_start())?;
        if let Err(error) = self.leave_caller() {
            tracing::error!(%error, "failed to go to the background; unmounting");
            prepared.server.stop();
        }
        self.serve(prepared)
    }

    fn prepare(&self, reached: &ConnectedCluster) -> Result<Prepared> {
        let ConnectedCluster { namespace, mounted } = reached;
        let server = Server::new(namespace, *mounted, self.supervisor)?;
        let mut config = namespace.config().clone();
        config.read_only |= namespace.export().is_some_and(|export| export.read_only);
        let adapter = Adapter::new(Arc::clone(&server.router));
        let mut session = kernel::mount(adapter, &config, &self.target.source, mounted.kernel_checks)?;
        let device = session.as_fd().try_clone_to_owned()?;
        let mut protocol = None;
        if let Some(offer) = server.router.offer.get()
            && self.supervisor.is_some()
        {
            let accepted = offer.accepted(&self.target.options, mounted.kernel_checks);
            match accepted.and_then(|terms| terms.attach(&mut session, device.as_fd()).map(|()| terms)) {
                Ok(terms) => protocol = Some(terms),
                Err(error) => warn_of_no_successor(&error.into()),
            }
        }
        Ok(Prepared {
            server,
            session,
            device,
            place: kernel::locate_and_tune(&config),
            mounted: *mounted,
            protocol,
        })
    }

    /// Releases the caller, and serves an early mount once the cluster is reached. Returns when the mount has ended.
    pub(super) fn wait_for_cluster(self, early: &EarlyMount, search: &Search) -> Result<()> {
        tracing::warn!(
            "no leader among {} answers yet; mounted, and programs that use the mount wait until one does",
            self.target.options.config.masters.join(", ")
        );
        self.leave_caller()?;
        // The supervisor reads only the settings and the place from this setup, because no ledger comes with it.
        let unknown =
            Mounted { root: Root(InodeId::ROOT), junction_of_root: None, kernel_checks: early.kernel_checks };
        let setup = Setup::new(&self.target.options, None, [0; 16], &early.place, unknown, early.protocol);
        self.report_mounted(setup.ok(), &[]);
        let Some(reached) = early.wait(self.target, search)? else { return Ok(()) };
        let prepared = self.resume(early, &reached).inspect_err(|_| reached.namespace.abort_start())?;
        if early.is_signalled() {
            // The signal may have arrived before the server watched for it.
            prepared.server.stop();
        }
        self.serve(prepared)
    }

    fn resume(&self, early: &EarlyMount, reached: &ConnectedCluster) -> Result<Prepared> {
        if early.kernel_checks && !reached.mounted.kernel_checks {
            tracing::warn!(
                "the export squashes all users, but the kernel checks their own permissions too: add the option x-all-squash, and mount again"
            );
        }
        let mounted = Mounted { kernel_checks: early.kernel_checks, ..reached.mounted };
        let server = Server::new(&reached.namespace, mounted, self.supervisor)?;
        let device = early.device.try_clone()?;
        let session = server.resume(early.protocol, device.as_fd())?;
        Ok(Prepared {
            server,
            session,
            device,
            place: early.place.clone(),
            mounted,
            protocol: Some(early.protocol),
        })
    }

    /// Leaves the caller's terminal, and switches to the log.
    fn leave_caller(&self) -> io::Result<()> {
        // Only an unsupervised daemon reports its success to the caller itself.
        let leave = if self.supervisor.is_some() { background::leave_caller } else { background::detach };
        let detached = if self.detach { leave() } else { Ok(()) };
        if let Some(log) = &self.log {
            background::redirect_log(log)?;
        }
        detached
    }

    fn serve(mut self, prepared: Prepared) -> Result<()> {
        let Prepared { server, session, device, place, mounted, protocol } = prepared;
        let Target { options, key, source, .. } = self.target;
        let endpoint = self.endpoint.take().unwrap_or_else(|| start_endpoint(self.target));
        let name = source.name(&server.namespace.config().masters);
        tracing::info!(source = name, mount_point = %place.point.display(), "mounted");
        let ledger = server.namespace.ledger();
        let mut setup = None;
        if let Some(protocol) = protocol {
            let client_id = ledger.client_id().unwrap_or_default();
            let made = Setup::new(options, key.as_ref(), client_id, &place, mounted, protocol);
            setup = made.inspect_err(warn_of_no_successor).ok();
        }
        let mut files = vec![device.as_fd()];
        files.extend(ledger.files().into_iter().flatten());
        self.report_mounted(setup, &files);
        server
            .start(session, device.as_fd(), String::new())
            .inspect_err(|_| server.namespace.abort_start())?;
        drop(device);
        server.wait(place, &endpoint, self.stop_limits)
    }

    /// Gives the supervisor the log, and the setup with the descriptors that a successor needs.
    fn report_mounted(&self, setup: Option<Setup>, inherited: &[BorrowedFd<'_>]) {
        let Some(supervisor) = self.supervisor else { return daemon::notify("READY=1") };
        let log = io::stderr();
        let mut message = Message::new(Kind::Mounted, "");
        let mut files = vec![log.as_fd()];
        if let Some(setup) = setup {
            message.setup = setup.encode_to_vec();
            files.extend(inherited);
        }
        supervisor.send(&message, &files);
    }
}

fn start_endpoint(target: &Target) -> Endpoint {
    Endpoint::start(Daemon::Mount, &target.options.config.name, &target.options.metrics_listen)
}
