//! A node's side of all its connections: its TLS state, its paths to the servers, the connections that a new policy may
//! close, and the signal that wakes its agent.
//!
//! The *agent* (`transport::Agent`) is the thread that keeps the node's certificate and security policy current.

use std::net::Shutdown;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::net::Socket;
use crate::paths::Paths;
use crate::pb;
use crate::principal::Role;
use crate::tls::{NodeTls, Peer, Policy, PolicyVersion, Refusal};

/// The list of connections is pruned of closed ones when it has doubled, but not below this length.
const PRUNE_MIN: usize = 64;

/// The authenticated peer of an open connection, in either direction.
#[derive(Clone, Debug)]
pub struct Admitted {
    /// The peer.
    pub peer: Peer,
    /// The policy under which the two sides chose the connection's protection. The caller may not have it yet.
    pub(super) agreed: PolicyVersion,
    /// Whether this node is the caller, and so knows that it can use TLS.
    pub(super) is_outgoing: bool,
    /// This node's policy during the handshake.
    pub(super) policy: Option<Arc<Policy>>,
}

impl Admitted {
    /// A caller that was admitted by other means than the handshake.
    #[must_use]
    pub fn incoming(peer: Peer) -> Self {
        Self { peer, agreed: PolicyVersion::default(), is_outgoing: false, policy: None }
    }

    /// Fails if the connection must be closed under the node's current policy.
    pub fn check(&self, node: &NodeTls) -> Result<(), Refusal> {
        // This node opened the connection without TLS, and its policy has turned TLS on.
        if self.is_outgoing && !self.peer.tls && node.mode().is_some_and(|mode| mode != pb::TlsMode::Off) {
            return Err(Refusal::MustEncrypt);
        }
        // A peer without a certificate has no node id to look up among the revoked ones: it may have connected before
        // it had its certificate. Any change of that list therefore closes the connection. The peer presents its
        // certificate when it connects again.
        if self.peer.certificate.is_none() && self.peer.role != Role::Admin {
            fn revoked(policy: Option<&Policy>) -> &[Bytes] {
                policy.map_or(&[], |policy| &policy.message().revoked_nodes)
            }
            if revoked(self.policy.as_deref()) != revoked(node.policy().as_deref()) {
                return Err(Refusal::Unidentified);
            }
        }
        // Only a policy newer than the agreed one can demand another protection, which `readmit` also checks.
        if node.policy_version() > self.agreed { node.readmit(&self.peer) } else { node.admit(&self.peer) }
    }
}

/// What the connections of one node share.
#[derive(Debug)]
pub struct Endpoint {
    node: Arc<NodeTls>,
    paths: Arc<Paths>,
    open: Mutex<Open>,
    /// Whether a peer has reported a newer policy since the agent last looked.
    stale: Mutex<bool>,
    woken: Condvar,
}

#[derive(Debug, Default)]
struct Open {
    connections: Vec<(Weak<Socket>, Admitted)>,
    /// The length of `connections` at which the closed ones are next removed.
    prune_at: usize,
}

impl Endpoint {
    /// Creates the endpoint of a node.
    #[must_use]
    pub fn new(node: Arc<NodeTls>) -> Arc<Self> {
        let endpoint = Arc::new(Self {
            node,
            paths: Arc::default(),
            open: Mutex::default(),
            stale: Mutex::default(),
            woken: Condvar::new(),
        });
        let weak = Arc::downgrade(&endpoint);
        // The subscription ends when the subscriber returns false, which it does once the endpoint is gone.
        endpoint.node.on_change(Box::new(move || {
            let Some(endpoint) = weak.upgrade() else { return false };
            endpoint.sweep();
            true
        }));
        endpoint
    }

    /// Returns the node's TLS state.
    #[must_use]
    pub fn node(&self) -> &Arc<NodeTls> {
        &self.node
    }

    /// Returns the node's view of the network.
    #[doc(hidden)]
    #[must_use]
    pub fn paths(&self) -> &Arc<Paths> {
        &self.paths
    }

    /// Notes the policy version that an authenticated peer reports. A newer one wakes the agent.
    pub fn policy_seen(&self, version: Option<pb::PolicyVersion>) {
        if version.is_some_and(|version| PolicyVersion::from(version) > self.node.policy_version()) {
            self.wake();
        }
    }

    pub(crate) fn wake(&self) {
        *self.stale.lock() = true;
        self.woken.notify_all();
    }

    /// Waits up to `timeout` for [`Endpoint::wake`]. Returns whether it was called since the last wait.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let mut stale = self.stale.lock();
        self.woken.wait_while_for(&mut stale, |stale| !*stale, timeout);
        std::mem::take(&mut *stale)
    }

    /// Remembers a connection, and shuts it down as soon as the policy no longer admits it.
    pub(crate) fn track(&self, socket: &Arc<Socket>, admitted: Admitted) -> Result<(), Refusal> {
        let mut open = self.open.lock();
        // The policy may have changed since the handshake, and the `sweep` for that change has missed this connection.
        // The check runs under the lock, so that the sweep for any later change finds it.
        admitted.check(&self.node)?;
        if open.connections.len() >= open.prune_at {
            open.connections.retain(|(socket, _)| socket.strong_count() > 0);
            open.prune_at = PRUNE_MIN.max(2 * open.connections.len());
        }
        open.connections.push((Arc::downgrade(socket), admitted));
        Ok(())
    }

    /// Shuts down the connections that the current policy no longer admits, and forgets those that have ended.
    fn sweep(&self) {
        let mut closed = 0;
        let mut example = None;
        self.open.lock().connections.retain(|(socket, admitted)| {
            let Some(socket) = socket.upgrade() else { return false };
            let Err(refusal) = admitted.check(&self.node) else { return true };
            // This fails only if the connection has already ended.
            drop(socket.shutdown(Shutdown::Both));
            closed += 1;
            example = Some(refusal);
            false
        });
        if let Some(example) = example {
            tracing::info!(closed, %example, "closed connections that the security policy no longer admits");
        }
    }
}
