//! Serves a FUSE connection until the mount ends, or a successor takes over.

use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use anyhow::{Context as _, Result};
use fuser::Session;
use mooseng_env::Threads;
use mooseng_env::metrics::Endpoint;
use rustix::process::{Signal, getpid, kill_process};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};

use super::channel::{Channel, Kind};
use super::metrics::Monitor;
use super::place::Place;
use super::stop::{self, Event, Mount};
use super::{hazards, kernel};
use crate::fuse::succession::Protocol;
use crate::fuse::{Adapter, Mounted, Router};
use crate::library::namespace::Namespace;

/// The serving side of a mount.
pub(super) struct Server {
    pub(super) namespace: Arc<Namespace>,
    pub(super) router: Arc<Router>,
    supervisor: Option<Arc<Channel>>,
    threads: Threads,
    events: SyncSender<Event>,
    received: Receiver<Event>,
    signals: Handle,
}

impl Server {
    /// From here on, a signal stops the mount cleanly.
    pub(super) fn new(
        namespace: &Arc<Namespace>,
        mounted: Mounted,
        supervisor: Option<&Arc<Channel>>,
    ) -> Result<Self> {
        namespace.resources().failure.abort_on_panic();
        let threads = Threads::default();
        let (events, received) = sync_channel(stop::EVENTS_MAX);
        let mut watched = Signals::new([SIGTERM, SIGINT]).context("watch signals")?;
        let signals = watched.handle();
        let sender = events.clone();
        // If the queue is full, enough signals are already pending.
        threads
            .spawn("signals", move || watched.forever().for_each(|_| drop(sender.try_send(Event::Signal))))?;
        let router = Router::new(Arc::clone(namespace), mounted);
        let namespace = Arc::clone(namespace);
        Ok(Self { namespace, router, supervisor: supervisor.cloned(), threads, events, received, signals })
    }

    /// Returns a session that continues a connection which is already initialised.
    pub(super) fn resume(&self, protocol: Protocol, device: BorrowedFd<'_>) -> Result<Session<Adapter>> {
        let adapter = Adapter::new(Arc::clone(&self.router));
        let mut session = protocol.resume(adapter, kernel::session_config(self.namespace.config()))?;
        protocol.attach(&mut session, device)?;
        Ok(session)
    }

    /// Starts to read requests. `upgrade_answer` is for those who asked the predecessor for an upgrade.
    pub(super) fn start(
        &self,
        session: Session<Adapter>,
        device: BorrowedFd<'_>,
        upgrade_answer: String,
    ) -> Result<()> {
        self.router.connect(device, session.as_fd())?;
        if self.namespace.ledger().is_inherited() {
            self.router.restore()?;
        }
        if let Some(supervisor) = self.supervisor.clone() {
            let asked = Arc::clone(&supervisor);
            let router = Arc::clone(&self.router);
            router
                .succession
                .upgrades
                .connect(Box::new(move || asked.send_text(Kind::Upgrade, "")), upgrade_answer);
            supervisor.send_text(Kind::Serving, "");
            self.threads.spawn("supervised", move || follow_supervisor(&supervisor, &router))?;
        }
        let monitored = Arc::clone(&self.router);
        let router = Arc::clone(&self.router);
        let events = self.events.clone();
        self.threads.spawn("fuse-monitor", move || monitored.monitor())?;
        Ok(self.threads.spawn("fuse", move || {
            let outcome = session.run();
            router.stop();
            // The receiver may be gone after a stop signal.
            drop(events.send(Event::Unmounted(outcome)));
        })?)
    }

    /// Has the mount stop as after a signal.
    pub(super) fn stop(&self) {
        drop(self.events.try_send(Event::Signal));
    }

    /// Returns when the mount has ended.
    pub(super) fn wait(self, place: Place, endpoint: &Endpoint, stop_limits: stop::Limits) -> Result<()> {
        let Self { namespace, router, supervisor, .. } = self;
        let calls = router.calls();
        let kernel_features = router.kernel_features();
        log_features(&kernel_features);
        endpoint.attach(Arc::new(Monitor { namespace: Arc::clone(&namespace), calls, kernel_features }));
        let _watching = hazards::watch(&namespace, &place)
            .inspect_err(|error| tracing::warn!(%error, "failed to watch this machine's settings"));
        let mount =
            Mount { namespace, calls: router.calls(), unreported: router.unreported(), place, supervisor };
        let outcome = mount.wait_and_stop(&self.threads, self.events, &self.received, stop_limits);
        self.signals.close();
        outcome
    }
}

fn log_features(features: &[(&str, bool)]) {
    let names = |wanted: bool| -> Vec<&str> {
        features.iter().filter(|(_, is_on)| *is_on == wanted).map(|(name, _)| *name).collect()
    };
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    tracing::info!(release, on = names(true).join(","), off = names(false).join(","), "kernel features");
}

/// Obeys the supervisor. This never returns: once the channel closes, the process kills itself.
fn follow_supervisor(supervisor: &Channel, router: &Arc<Router>) {
    while let Some((message, _)) = supervisor.receive() {
        match message.kind() {
            Kind::Refused => router.succession.upgrades.refuse(&message.text),
            Kind::HandOver => match router.pause() {
                Ok(()) => {
                    supervisor.send_text(Kind::HandedOver, "");
                    // The kernel fails a request whose reader is killed while copying it. This process therefore stops
                    // itself, which lets the copies finish, and the supervisor then kills it.
                    kill_process(getpid(), Signal::STOP).ok();
                    // The stop may reach this thread last, so it waits here instead of going on to the kill below.
                    while supervisor.receive().is_some() {}
                    break;
                }
                Err(error) => supervisor.send_text(Kind::Refused, &format!("{error:#}")),
            },
            _ => {}
        }
    }
    // No destructor may answer a request, erase a record or unmount.
    kill_process(getpid(), Signal::KILL).ok();
}
