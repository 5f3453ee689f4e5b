//! What authenticates a chunkserver: the cluster key, a certificate, or both.

use std::sync::Arc;

use mooseng_env::config::ConfigError;
use mooseng_env::nonce;
use mooseng_protocol::handshake::{Caller, Endpoint};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{Keyring, Principal, Role};
use mooseng_protocol::tls::{self, NodeOptions, NodeTls};
use mooseng_protocol::token::TokenKey;

use crate::config::Config;

/// The keys, the certificate and the policy.
#[derive(Debug)]
pub(crate) struct Credentials {
    /// `None` without the cluster key. Only callers with a certificate are admitted then.
    pub(crate) keys: Option<Keyring>,
    /// Keys that are derived from the token key, and admit only masters. A master that is being restored reads the
    /// backups with them: it can have no certificate yet, because the CA is in the backup.
    pub(crate) restore_keys: Keyring,
    pub(crate) token_key: TokenKey,
    pub(crate) endpoint: Arc<Endpoint>,
}

impl Credentials {
    /// Reads the files, and changes none. The key file may be missing if there is a certificate.
    /// The servers of one process share the certificate, which is then given as `shared`.
    pub(crate) fn open(config: &Config, shared: Option<Arc<NodeTls>>) -> Result<Self, ConfigError> {
        let path = config.certificate_path();
        let bad = |problem: String| ConfigError::value("certificate_file", problem);
        // If neither file exists, reading the key gives the error.
        let uses_key = config.key_file.exists() || !path.exists();
        let secret = if uses_key { Some(config.read_key()?) } else { None };
        let options = NodeOptions {
            file: Some(path.clone()),
            region: config.region.clone(),
            has_cluster_key: secret.is_some(),
            ..NodeOptions::default()
        };
        let node = match shared {
            Some(node) => node,
            None => NodeTls::open(options).map_err(|error| bad(error.to_string()))?,
        };
        let path = path.display();
        if let Some(own) = node.identity().filter(|own| own.subject.role != Role::Chunkserver) {
            return Err(bad(format!("{path} is for the role {}: use a chunkserver's", own.subject.role)));
        }
        let token_key =
            secret.as_ref().map(|secret| TokenKey::new(secret.bytes())).or_else(|| node.token_key());
        let token_key = token_key.ok_or_else(|| {
            bad(format!(
                "{path} has no token key: get one with `mooseng join --renew TOKEN`, or provide key_file"
            ))
        })?;
        let keys = secret.map(|secret| Keyring::derive(secret.bytes()));
        Ok(Self {
            keys,
            restore_keys: Keyring::for_restore(token_key.derived()),
            token_key,
            endpoint: Endpoint::new(node),
        })
    }

    /// Fails if the certificate has expired and cannot be replaced with the key.
    pub(crate) fn check_expiry(&self) -> Result<(), ConfigError> {
        if self.keys.is_none() && self.endpoint.node().valid_identity(tls::now()).is_none() {
            let problem = "the certificate has expired: check this machine's clock, or get a token on a master with \
                `mooseng cluster token --role chunkserver`, and run `mooseng join --renew TOKEN` here as root; a machine \
                that has not joined needs a file from `mooseng cert issue NAME --role chunkserver --output FILE`";
            return Err(ConfigError::value("certificate_file", problem));
        }
        Ok(())
    }

    /// Returns a caller that accepts only servers of `role`.
    pub(crate) fn caller(&self, hello: pb::Hello, role: Role) -> Caller {
        let key = self.keys.as_ref().map(|keys| keys.of(Role::Chunkserver).clone());
        Caller::with_endpoint(hello, key, Arc::clone(&self.endpoint), nonce).to(role)
    }

    /// Whether a peer's export lets it change chunks. A peer that is confined to no export may; one whose export is
    /// read-only, or unknown to the policy, may not.
    pub(crate) fn may_change(&self, principal: &Principal) -> bool {
        principal.export().is_none_or(|id| {
            let policy = self.endpoint.node().policy();
            policy.is_some_and(|policy| policy.export(id).is_some_and(|export| !export.read_only))
        })
    }
}
