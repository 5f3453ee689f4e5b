//! A mount that is made before its cluster answers, so that a boot goes on and no program uses the bare mount point.

use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use anyhow::{Context as _, Result};
use mooseng_env::{Clock as _, SystemClock, Threads};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::cluster::{ConnectedCluster, NoLeader, Target};
use super::place::Place;
use super::{RECONNECT_PAUSE, kernel, stop};
use crate::ClientError;
use crate::fuse::succession::{Negotiator, Protocol, StartupServer};

/// How long the mount command waits for the cluster, so that it can report a wrong key or directory itself. After that,
/// only the log and the programs' calls can report such an error.
const CALLER_WAIT: Duration = Duration::from_secs(3);
/// The pause after the masters have refused the mount. They log each attempt.
const REFUSED_PAUSE: Duration = Duration::from_secs(10);
/// How often the log repeats the same kind of failure.
const LOG_INTERVAL: Duration = Duration::from_secs(300);

/// A thread that tries to reach the cluster until it succeeds, or until its receiver is dropped.
pub(super) struct Search {
    outcomes: Receiver<Result<ConnectedCluster>>,
    _threads: Threads,
}

impl Search {
    pub(super) fn start(target: Target) -> Result<Self> {
        let (sender, outcomes) = sync_channel(0);
        let threads = Threads::default();
        threads.spawn("search", move || {
            loop {
                let outcome = target.reach(Duration::ZERO);
                let pause = match &outcome {
                    Ok(_) => return drop(sender.send(outcome)),
                    Err(error) if refusal(error).is_some() => REFUSED_PAUSE,
                    Err(_) => RECONNECT_PAUSE,
                };
                if sender.send(outcome).is_err() {
                    return;
                }
                SystemClock::default().sleep(pause);
            }
        })?;
        Ok(Self { outcomes, _threads: threads })
    }

    /// Returns the cluster if it answers at once, and an error if it refuses the mount.
    pub(super) fn prompt_outcome(&self) -> Result<Option<ConnectedCluster>> {
        match self.outcomes.recv_timeout(CALLER_WAIT) {
            Ok(Ok(reached)) => Ok(Some(reached)),
            Ok(Err(error)) if refusal(&error).is_some() => Err(error),
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }
}

/// Returns the error that programs get after a failed attempt. In an outage they get none, and wait.
fn refusal(error: &anyhow::Error) -> Option<i32> {
    match error.downcast_ref() {
        Some(ClientError::GaveUp { .. }) => None,
        Some(ClientError::Denied { .. }) => Some(libc::EACCES),
        _ if error.is::<NoLeader>() => None,
        // Programs would take `ENOENT` for an empty file system.
        _ => Some(libc::EIO),
    }
}

/// A file system that the kernel has mounted, and that nothing serves yet.
pub(super) struct EarlyMount {
    pub(super) device: OwnedFd,
    pub(super) protocol: Protocol,
    pub(super) place: Place,
    pub(super) kernel_checks: bool,
    is_signalled: Arc<AtomicBool>,
}

impl EarlyMount {
    pub(super) fn new(target: &Target) -> Result<Self> {
        let is_signalled = Arc::default();
        for signal in [SIGTERM, SIGINT] {
            signal_hook::flag::register(signal, Arc::clone(&is_signalled)).context("watch signals")?;
        }
        let config = &target.options.config;
        let kernel_checks = !target.expects_all_squash;
        let negotiator = Negotiator::new(&target.options, kernel_checks);
        let offer = Arc::clone(&negotiator.offer);
        let session = kernel::mount(negotiator, config, &target.source, kernel_checks)?;
        let offer = offer.get().context("the kernel has not initialised the mount")?;
        let protocol = offer.accepted(&target.options, kernel_checks)?;
        let device = session.as_fd().try_clone_to_owned()?;
        // Its destructor unmounts the path, where another file system may be by then.
        std::mem::forget(session);
        Ok(Self { device, protocol, place: kernel::locate_and_tune(config), kernel_checks, is_signalled })
    }

    /// Whether a signal to stop has arrived.
    pub(super) fn is_signalled(&self) -> bool {
        self.is_signalled.load(Ordering::Relaxed)
    }

    /// Keeps programs waiting until the cluster is reached. Returns `None` if the mount has ended before.
    pub(super) fn wait(&self, target: &Target, search: &Search) -> Result<Option<ConnectedCluster>> {
        let clock = SystemClock::default();
        let mut server = StartupServer::new(self.device.as_fd(), &target.options)?;
        let mut last_refusal = None;
        let mut next_log = Duration::ZERO;
        while !self.is_signalled() {
            let now = clock.monotonic();
            if server.step(now).is_err() {
                tracing::info!("unmounted before the cluster was reached");
                return Ok(None);
            }
            let error = match search.outcomes.try_recv() {
                Ok(Ok(reached)) => {
                    server.release(self.protocol)?;
                    return Ok(Some(reached));
                }
                Ok(Err(error)) => error,
                Err(_) => continue,
            };
            // The mount stays after a refusal, because programs would write into the bare mount point.
            let refusal = refusal(&error);
            server.set_refusal(refusal);
            if refusal != last_refusal || now >= next_log {
                match refusal {
                    Some(_) => tracing::error!("{error:#}; calls on the mount fail until that is corrected"),
                    None => tracing::warn!("{error:#}; calls on the mount wait"),
                }
                last_refusal = refusal;
                next_log = now + LOG_INTERVAL;
            }
        }
        tracing::info!("received a signal before the cluster was reached; unmounting");
        stop::detach(&self.place);
        Ok(None)
    }
}
