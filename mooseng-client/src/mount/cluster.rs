//! Reaches the cluster and the directory that a new mount is to show.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use mooseng_env::{Clock as _, Entropy as _, SystemClock, SystemEntropy};
use mooseng_protocol::principal::PrincipalKey;

use super::source::Source;
use super::{RECONNECT_PAUSE, warn_of_no_successor};
use crate::common::config::ClientOptions;
use crate::common::error::ClientError;
use crate::common::ledger::{Ledger, Memory};
use crate::fuse::Mounted;
use crate::library::namespace::Namespace;
use crate::library::posix::Root;

/// No leader was found while mounting.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NoLeader(String);

/// What to mount, and as whom.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) options: ClientOptions,
    pub(super) key: Option<PrincipalKey>,
    pub(super) source: Source,
    /// Whether the mount needs a ledger.
    pub(super) is_supervised: bool,
    /// See [`super::options::Options::expects_all_squash`].
    pub(super) expects_all_squash: bool,
}

/// A cluster in which the mount has a session and a root.
pub(super) struct ConnectedCluster {
    pub(super) namespace: Arc<Namespace>,
    pub(super) mounted: Mounted,
}

impl Target {
    /// Connects, and tries again until `timeout` while there is no leader.
    pub(super) fn reach(&self, timeout: Duration) -> Result<ConnectedCluster> {
        let mut ledger = Ledger::default();
        if self.is_supervised {
            ledger = new_ledger().inspect_err(warn_of_no_successor).unwrap_or_default();
        }
        let namespace = connect(&self.options, self.key.as_ref(), timeout, &ledger)?;
        let mounted = self.find_root(&namespace).inspect_err(|_| namespace.abort_start())?;
        Ok(ConnectedCluster { namespace, mounted })
    }

    fn find_root(&self, namespace: &Namespace) -> Result<Mounted> {
        let mounted = Mounted::new(namespace, Root(self.source.resolve(namespace)?));
        // With that option the kernel may be set up to check no permissions, which only such an export allows.
        ensure!(
            !(self.expects_all_squash && mounted.kernel_checks),
            "the option x-all-squash needs an export that squashes all users; remove the option"
        );
        Ok(mounted)
    }
}

fn new_ledger() -> Result<Ledger> {
    let mut client_id = [0; 16];
    SystemEntropy.fill(&mut client_id);
    Ok(Ledger::adopt(Memory::create().context("create shared memory")?, client_id, 0)?)
}

/// Connects, and tries again until `timeout` while there is no leader.
pub(super) fn connect(
    options: &ClientOptions,
    key: Option<&PrincipalKey>,
    timeout: Duration,
    ledger: &Ledger,
) -> Result<Arc<Namespace>> {
    let clock = SystemClock::default();
    let deadline = clock.monotonic().saturating_add(timeout);
    loop {
        let error = match Namespace::connect_with_ledger(options.clone(), key.cloned(), ledger.clone()) {
            Ok(namespace) => return Ok(namespace),
            Err(error @ ClientError::Denied { .. }) => return Err(error.into()),
            Err(error) => error,
        };
        let masters = options.config.masters.join(", ");
        let message = format!("{error}; start the masters, or correct `masters` (now {masters})");
        if !matches!(error, ClientError::GaveUp { .. }) {
            return Err(anyhow!(message));
        }
        if clock.monotonic() >= deadline {
            return Err(NoLeader(message).into());
        }
        tracing::warn!(%error, "found no leader; trying again");
        clock.sleep(RECONNECT_PAUSE);
    }
}
