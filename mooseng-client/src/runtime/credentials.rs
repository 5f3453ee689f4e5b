//! The client's key and certificate, which the connections of all cells share, and the agent that keeps them current.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mooseng_env::nonce;
use mooseng_protocol::handshake::{Caller, Endpoint};
use mooseng_protocol::pb;
use mooseng_protocol::principal::PrincipalKey;
use mooseng_protocol::tls::NodeTls;
use mooseng_protocol::transport::Agent;
use parking_lot::Mutex;

use super::failure::{Failure, PanicGuard};
use super::lockout::Lockout;
use super::remembered::SavedMasters;
use crate::common::config::ClientOptions;
use crate::{ClientError, Result};

/// What authenticates a client.
#[derive(Debug)]
pub(crate) struct Credentials {
    key: Option<PrincipalKey>,
    endpoint: Arc<Endpoint>,
    pub(crate) lockout: Lockout,
    pub(crate) remembered: SavedMasters,
    masters: Arc<Mutex<KnownMasters>>,
    agent: OnceLock<Agent>,
}

/// Where the agent renews the certificate.
#[derive(Debug, Default)]
struct KnownMasters {
    root_leader: Option<String>,
    /// The last leader of any cell that replied. It is reachable even if the root cell is not.
    any_leader: Option<String>,
    configured: Vec<String>,
}

impl KnownMasters {
    fn list(&self) -> Vec<String> {
        let mut list: Vec<String> = Vec::new();
        for address in self.root_leader.iter().chain(&self.any_leader).chain(&self.configured) {
            if !list.contains(address) {
                list.push(address.clone());
            }
        }
        list
    }
}

impl Credentials {
    /// Reads the certificate and the trust anchors. Without `key`, there must be a certificate.
    pub(crate) fn open(options: &ClientOptions, key: Option<PrincipalKey>) -> Result<Arc<Self>> {
        let node = options
            .open_certificate(key.is_some())
            .map_err(|error| ClientError::Rejected { what: "configuration", message: error.to_string() })?;
        // A client whose certificate confines it to an export (0 is none) drops the key. With the key, it would replace
        // an expired certificate by one for the whole namespace.
        let key = match key {
            Some(key) if node.identity().is_none_or(|own| own.subject.export == 0) => Some(key),
            _ => None,
        };
        let masters = KnownMasters { configured: options.config.masters.clone(), ..KnownMasters::default() };
        Ok(Arc::new(Self {
            key,
            endpoint: Endpoint::new(node),
            lockout: Lockout::default(),
            remembered: SavedMasters::new(options),
            masters: Arc::new(Mutex::new(masters)),
            agent: OnceLock::new(),
        }))
    }

    /// Returns the certificate and the policy.
    pub(crate) fn node(&self) -> &NodeTls {
        self.endpoint.node()
    }

    pub(crate) fn caller(&self, hello: pb::Hello) -> Caller {
        Caller::with_endpoint(hello, self.key.clone(), Arc::clone(&self.endpoint), nonce)
    }

    /// Starts the agent, which ends with the last reference to this.
    pub(crate) fn start_agent(&self, caller: Caller, failure: &Arc<Failure>) -> std::io::Result<()> {
        let masters = Arc::clone(&self.masters);
        // The agent's thread owns this function, so any panic there drops the guard.
        let guard = PanicGuard::new(Arc::clone(failure));
        let list = move || if guard.has_failed() { Vec::new() } else { masters.lock().list() };
        // If an agent is already running, the new one is dropped, which stops it.
        drop(self.agent.set(Agent::start(caller, list)?));
        Ok(())
    }

    /// Records a leader's reply to a keep-alive.
    pub(crate) fn leader_replied(&self, leader: &str, is_root: bool, policy: Option<pb::PolicyVersion>) {
        let mut masters = self.masters.lock();
        let known = if is_root { &mut masters.root_leader } else { &mut masters.any_leader };
        *known = Some(leader.to_owned());
        drop(masters);
        self.lockout.admitted();
        self.endpoint.policy_seen(policy);
    }

    /// Records that the presumed leader has refused the credential, and looks for a new certificate in the file.
    pub(crate) fn refused(&self, now: Duration, reason: &str) {
        if self.lockout.refused(now, reason) {
            tracing::error!(
                reason,
                "the masters refuse this client; calls fail with EACCES, and unwritten data is kept. Restore its \
                 access or put a valid certificate into certificate_file, or else unmount"
            );
        }
        if let Err(error) = self.node().reload() {
            tracing::debug!(%error, "failed to read certificate_file again");
        }
    }
}
