//! The master's TLS state, which follows its own copy of the root cell. Nothing here waits for Raft or for another master.

use std::sync::Arc;

use anyhow::Context as _;
use mooseng_protocol::handshake::{Endpoint, Registrar, Verifier};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Keyring;
use mooseng_protocol::tls::{self, NodeOptions, NodeTls, Update};
use mooseng_protocol::token::TokenKey;

use super::Server;
use crate::config::Config;
use crate::core::MasterCore;

#[derive(Debug)]
pub(super) struct Security {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) keys: Keyring,
    pub(super) registrar: Registrar,
    name: String,
    /// The host that this master announces.
    host: String,
    /// The version of the core's policy when it was last read.
    loaded: Option<pb::PolicyVersion>,
    /// The generation of the TLS state against which the open connections were last checked.
    swept: u64,
    /// Whether the last attempt to issue this master's certificate failed, which is logged once.
    has_failed: bool,
}

impl Security {
    /// Reads the identity file, if there is one.
    pub(super) fn open(config: &Config) -> anyhow::Result<Self> {
        let node = NodeTls::open(NodeOptions {
            file: Some(config.identity_file()),
            ca_file: None,
            region: config.region.clone(),
            has_cluster_key: true,
            accept_revoked_keys: config.accept_revoked_keys,
        });
        let node = node
            .context("read certificate_file; if it is damaged, remove it and the master issues a new one")?;
        if let Some(own) = node.identity().filter(|own| own.subject.cluster != config.cluster) {
            let path = config.identity_file();
            let cluster = own.subject.cluster;
            anyhow::bail!(
                "{} belongs to the cluster {cluster}: remove it, or correct cluster_id",
                path.display()
            );
        }
        node.set_cluster(config.cluster);
        if config.accept_revoked_keys {
            tracing::warn!("accept_revoked_keys is set: this master accepts shared keys that are revoked");
        }
        Ok(Self {
            endpoint: Endpoint::new(node),
            keys: Keyring::derive(config.secret.bytes()),
            registrar: Registrar {
                cluster: config.cluster,
                authority: None,
                lifetime: std::time::Duration::ZERO,
                token_key: TokenKey::new(config.secret.bytes()),
            },
            name: config.name.clone(),
            host: config.announced_host(),
            loaded: None,
            swept: 0,
            has_failed: false,
        })
    }

    pub(super) fn node(&self) -> &Arc<NodeTls> {
        self.endpoint.node()
    }

    pub(super) fn verifier(&self) -> Verifier<'_> {
        Verifier { keys: Some(&self.keys), endpoint: &self.endpoint, region: self.node().region() }
    }

    /// Adopts the core's policy and CA if they have changed. The node keeps a newer policy from another master.
    pub(super) fn load(&mut self, core: &mut MasterCore) {
        let version = core.policy_version();
        if self.loaded == version {
            return;
        }
        self.loaded = version;
        let policy = core.recorded_policy(tls::now());
        let has_authority = policy.as_ref().is_some_and(|policy| !policy.authorities.is_empty());
        self.registrar.lifetime = core.certificate_lifetime();
        // A cluster that has no CA yet has no issuer either, so the error is logged only if the policy lists a CA.
        self.registrar.authority = core
            .issuer()
            .inspect_err(|error| {
                if has_authority {
                    tracing::error!(%error, "this master cannot issue certificates");
                }
            })
            .ok();
        if let Err(error) = self.node().adopt(Update { policy, ..Update::default() }) {
            tracing::error!(%error, "failed to adopt the security policy");
        }
        self.renew(core);
    }

    /// Issues this master's certificate if that is due.
    pub(super) fn renew(&mut self, core: &mut MasterCore) {
        let renewed = self.registrar.renew_own(self.node(), &self.name, &self.host, tls::now());
        match (&renewed, self.node().identity()) {
            // `true` means that a new certificate was issued.
            (Ok(true), Some(own)) => core.certificate_seen(&own),
            (Err(error), _) if !self.has_failed => {
                tracing::error!(%error, "failed to issue this master's certificate")
            }
            _ => {}
        }
        self.has_failed = renewed.is_err();
    }
}

impl Server {
    /// Follows the core's security policy, and closes the connections that it no longer admits.
    pub(super) fn follow_policy(&mut self) {
        self.security.load(&mut self.core);
        let node = Arc::clone(self.security.node());
        let generation = node.generation();
        if self.security.swept == generation {
            return;
        }
        self.security.swept = generation;
        self.heartbeats.peers().sweep(&node, self.poll.registry());
        let refused = self.connections.no_longer_admitted(&node);
        if let Some((_, example)) = refused.first() {
            let closed = refused.len();
            tracing::info!(closed, %example, "closed connections that the security policy no longer admits");
        }
        for (token, _) in refused {
            self.close(token);
        }
    }
}
