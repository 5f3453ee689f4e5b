//! The TLS state of one node: its key, its certificate, the policy, and the configurations that follow from them.
//!
//! Readers take an immutable snapshot. A change builds a new one, stores the identity file and notifies subscribers.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use mooseng_types::{ClusterId, TimeNs};
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ServerConfig};

use super::admission::{self, Peer};
use super::anchor::Anchor;
use super::certificate::Chain;
use super::config;
use super::error::{PkiError, invalid};
use super::file::{IdentityFile, read_authorities};
use super::identity::Identity;
use super::key::NodeKey;
use super::policy::{Policy, PolicyVersion};
use super::refusal::Refusal;
use super::trust::Trust;
use crate::net::{ALPN_FRAMES, ALPN_GRPC};
use crate::pb;
use crate::role::Role;
use crate::token::TokenKey;

/// The configuration of a [`NodeTls`].
#[derive(Clone, Debug, Default)]
pub struct NodeOptions {
    /// The identity file. Without one, the state lives in memory.
    pub file: Option<PathBuf>,
    /// CA certificates, to one of which every server's chain must lead.
    pub ca_file: Option<PathBuf>,
    /// The node's region; empty for none.
    pub region: String,
    /// The node holds the cluster key, and accepts a server that proves it in place of a certificate.
    pub has_cluster_key: bool,
    /// The node ignores the revocation of shared keys.
    pub accept_revoked_keys: bool,
}

/// What a master sent.
#[derive(Clone, Debug, Default)]
pub struct Update {
    /// A certificate for the node's key; empty for none.
    pub chain: Chain,
    /// A policy.
    pub policy: Option<pb::SecurityPolicy>,
    /// The key that verifies chunk tokens.
    pub token_key: Option<TokenKey>,
}

#[derive(Clone)]
struct State {
    key: NodeKey,
    chain: Chain,
    identity: Option<Arc<Identity>>,
    token_key: Option<TokenKey>,
    trust: Trust,
}

/// A state and its configurations, which are built on first use.
struct Snapshot {
    state: State,
    server: OnceLock<Arc<ServerConfig>>,
    /// By the server's role, by protocol, and by whether the certificate is offered.
    clients: [[[OnceLock<Arc<ClientConfig>>; 2]; 2]; Role::ALL.len()],
}

type Subscriber = Box<dyn Fn() -> bool + Send + Sync>;

/// The TLS state that all connections of a node share.
pub struct NodeTls {
    options: NodeOptions,
    current: RwLock<Arc<Snapshot>>,
    generation: AtomicU64,
    /// Serializes changes. It is separate from `current`, so that readers never wait for the disk. The value is true
    /// while the identity file lacks a change, because writing it has failed.
    changing: Mutex<bool>,
    subscribers: Mutex<Vec<Subscriber>>,
    /// Set by `expect_host`: the certificate with which the node started if that is for another host, and otherwise
    /// `None`.
    misnamed: OnceLock<Option<Chain>>,
}

impl NodeTls {
    /// Reads the node's files. If the identity file does not exist, the node gets a new key.
    pub fn open(options: NodeOptions) -> Result<Arc<Self>, PkiError> {
        let pinned = options.ca_file.as_deref().map(read_authorities).transpose()?.unwrap_or_default();
        let trust = Trust {
            pinned: pinned.iter().filter_map(|der| Anchor::new(der)).collect(),
            has_cluster_key: options.has_cluster_key,
            accept_revoked_keys: options.accept_revoked_keys,
            ..Trust::default()
        };
        let stored = options.file.as_deref().map(IdentityFile::load).transpose()?.flatten();
        let key = stored.as_ref().map_or_else(NodeKey::generate, |file| Ok(file.key.clone()))?;
        let mut state = State { key, chain: Chain::new(), identity: None, token_key: None, trust };
        if let Some(IdentityFile { chain, policy, token_key, .. }) = stored {
            state.apply(Update { chain, policy, token_key }, super::now())?;
        }
        Ok(Arc::new(Self {
            options,
            current: RwLock::new(Snapshot::new(state)),
            generation: AtomicU64::new(0),
            changing: Mutex::new(false),
            subscribers: Mutex::default(),
            misnamed: OnceLock::new(),
        }))
    }

    /// A node with a new key, and without files, a region or the cluster key.
    ///
    /// # Panics
    ///
    /// If the operating system provides no random numbers, as `HashMap::new` does.
    #[must_use]
    pub fn in_memory() -> Arc<Self> {
        match Self::open(NodeOptions::default()) {
            Ok(node) => node,
            Err(error) => panic!("{error}"),
        }
    }

    fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.current.read())
    }

    /// The options with which it was opened.
    #[must_use]
    pub fn options(&self) -> &NodeOptions {
        &self.options
    }

    /// The node's region; empty for none.
    #[must_use]
    pub fn region(&self) -> &str {
        &self.options.region
    }

    /// Whether a CA file pins the servers' CAs. Such a node must not fall back to a handshake without TLS.
    #[must_use]
    pub fn is_pinned(&self) -> bool {
        self.options.ca_file.is_some()
    }

    /// The node's key pair.
    #[must_use]
    pub fn key(&self) -> NodeKey {
        self.snapshot().state.key.clone()
    }

    /// The node's certificate, even if it has expired.
    #[must_use]
    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.snapshot().state.identity.clone()
    }

    /// The node's certificate, unless it has expired.
    #[must_use]
    pub fn valid_identity(&self, now: TimeNs) -> Option<Arc<Identity>> {
        self.identity().filter(|identity| !identity.is_expired(now))
    }

    /// The node's chain; empty until it has enrolled.
    #[must_use]
    pub fn chain(&self) -> Chain {
        self.snapshot().state.chain.clone()
    }

    /// The newest policy that the node knows.
    #[must_use]
    pub fn policy(&self) -> Option<Arc<Policy>> {
        self.snapshot().state.trust.policy.clone()
    }

    /// The policy's version; the default without one.
    #[must_use]
    pub fn policy_version(&self) -> PolicyVersion {
        self.policy().map(|policy| policy.version()).unwrap_or_default()
    }

    /// The policy's mode.
    #[must_use]
    pub fn mode(&self) -> Option<pb::TlsMode> {
        self.policy().map(|policy| policy.mode())
    }

    /// The key that verifies chunk tokens.
    #[must_use]
    pub fn token_key(&self) -> Option<TokenKey> {
        self.snapshot().state.token_key.clone()
    }

    /// Whether the node should ask for a certificate.
    #[must_use]
    pub fn renewal_due(&self, now: TimeNs) -> bool {
        let state = &self.snapshot().state;
        state
            .identity
            .as_ref()
            .is_none_or(|identity| identity.renewal_due(state.trust.policy.as_deref(), now))
            || self.is_misnamed()
    }

    /// Makes renewal due if the certificate does not name this host. Only the first call counts, because the CA's name
    /// constraints may exclude the host.
    pub(crate) fn expect_host(&self, host: &str) {
        self.misnamed.get_or_init(|| {
            let chain = self.chain();
            let lacks_host = chain.first().is_some_and(|own| super::x509::names_host(own, host) == Ok(false));
            lacks_host.then_some(chain)
        });
    }

    /// Whether the certificate is still that of the node's former address.
    pub(crate) fn is_misnamed(&self) -> bool {
        self.misnamed.get().and_then(Option::as_ref).is_some_and(|old| *old == self.snapshot().state.chain)
    }

    /// A number that increases after every change. Reading it takes no lock.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Calls `subscriber` after every change, on the changing thread, until it returns false. It may read this state,
    /// but not change it or subscribe.
    pub fn on_change(&self, subscriber: Subscriber) {
        self.subscribers.lock().push(subscriber);
    }

    /// Sets the cluster that peers must belong to. The default is that of the node's certificate.
    pub fn set_cluster(&self, cluster: ClusterId) {
        // The edit returns whether the cluster has changed. It never fails and nothing is stored, so there is no error.
        let set = |state: &mut State| Ok(state.trust.cluster.replace(cluster) != Some(cluster));
        self.change(false, set).ok();
    }

    /// Adopts the parts of `update` that are newer, and returns whether there were any. If the identity file cannot be
    /// written, the node warns and continues from memory.
    pub fn adopt(&self, update: Update) -> Result<bool, PkiError> {
        self.change(true, |state| state.apply(update, super::now()))
    }

    /// Adopts what another process wrote to the identity file: a renewal, a newer policy, or a replacement with
    /// another key for the same cluster, role and export.
    pub fn reload(&self) -> Result<bool, PkiError> {
        let Some(path) = &self.options.file else { return Ok(false) };
        self.change(false, |state| {
            IdentityFile::load(path)?.map_or(Ok(false), |file| state.merge(file, super::now()))
        })
    }

    /// Writes the identity file if the last attempt failed, for example because the disk was full.
    pub fn store_again(&self) {
        let mut is_unstored = self.changing.lock();
        if let Some(path) = &self.options.file
            && *is_unstored
        {
            *is_unstored = self.snapshot().state.store(path, super::now()).is_err();
        }
    }

    /// Runs `edit` on a copy of the state. If `edit` returns true, for "changed", publishes the copy, after writing it
    /// to the identity file if `store` is set. Returns what `edit` returned.
    fn change(
        &self,
        store: bool,
        edit: impl FnOnce(&mut State) -> Result<bool, PkiError>,
    ) -> Result<bool, PkiError> {
        let mut is_unstored = self.changing.lock();
        let mut state = self.snapshot().state.clone();
        if !edit(&mut state)? {
            return Ok(false);
        }
        if let Some(path) = &self.options.file
            && store
        {
            let stored = state.store(path, super::now()).inspect_err(|error| {
                tracing::warn!(
                    "{error}; the certificate and the security policy are current only until a restart"
                );
            });
            *is_unstored = stored.is_err();
        }
        *self.current.write() = Snapshot::new(state);
        self.generation.fetch_add(1, Ordering::Release);
        drop(is_unstored);
        self.subscribers.lock().retain(|subscriber| subscriber());
        Ok(true)
    }

    /// The configuration for the next accepted connection.
    #[must_use]
    pub fn server_config(&self) -> Arc<ServerConfig> {
        let Snapshot { state, server, .. } = &*self.snapshot();
        Arc::clone(server.get_or_init(|| config::server(state.trust.clone(), &state.key, &state.chain)))
    }

    /// The configuration for the next framed connection to a server of this role.
    #[must_use]
    pub fn client_config(&self, server: Role, offer_certificate: bool) -> Arc<ClientConfig> {
        self.snapshot().client(server, false, offer_certificate)
    }

    /// The configuration for the next gRPC connection to a server of this role.
    #[must_use]
    pub fn grpc_client_config(&self, server: Role, offer_certificate: bool) -> Arc<ClientConfig> {
        self.snapshot().client(server, true, offer_certificate)
    }

    /// Verifies a caller's chain after the TLS handshake, which may have been resumed. `None` means that the caller is
    /// not authenticated: it has no certificate, or this node has no trust anchors.
    pub fn verify_client(
        &self,
        chain: &[CertificateDer<'_>],
        now: TimeNs,
    ) -> Result<Option<Arc<Identity>>, Refusal> {
        Ok(self.snapshot().state.trust.client(chain, now)?.map(Arc::new))
    }

    /// Verifies a server's chain after the TLS handshake. `None` means that the server is not authenticated, and must
    /// prove a shared key.
    pub fn verify_server(
        &self,
        chain: &[CertificateDer<'_>],
        role: Role,
        now: TimeNs,
    ) -> Result<Option<Arc<Identity>>, Refusal> {
        Ok(self.snapshot().state.trust.server(chain, role, now)?.map(Arc::new))
    }

    /// Applies [`admit`](super::admit) with the current policy.
    pub fn admit(&self, peer: &Peer) -> Result<(), Refusal> {
        admission::admit(self.policy().as_deref(), peer, self.options.accept_revoked_keys)
    }

    /// Applies [`readmit`](super::readmit) with the current policy.
    pub fn readmit(&self, peer: &Peer) -> Result<(), Refusal> {
        admission::readmit(self.policy().as_deref(), self.region(), peer, self.options.accept_revoked_keys)
    }

    /// Applies [`continues_in_plaintext`](super::continues_in_plaintext) with the current policy.
    #[must_use]
    pub fn continues_in_plaintext(&self, peer: &Peer) -> bool {
        admission::continues_in_plaintext(self.policy().as_deref(), self.region(), peer)
    }
}

impl fmt::Debug for NodeTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeTls({})", self.key().node())
    }
}

impl Snapshot {
    fn new(state: State) -> Arc<Self> {
        Arc::new(Self { state, server: OnceLock::new(), clients: Default::default() })
    }

    fn client(&self, server: Role, grpc: bool, offer: bool) -> Arc<ClientConfig> {
        let State { key, chain, trust, .. } = &self.state;
        Arc::clone(self.clients[server as usize][usize::from(grpc)][usize::from(offer)].get_or_init(|| {
            let own = (offer && !chain.is_empty()).then(|| config::certified(key, chain));
            config::client(trust.clone(), server, own, if grpc { ALPN_GRPC } else { ALPN_FRAMES })
        }))
    }
}

impl State {
    /// Adopts the parts of `update` that are newer. Returns whether the state has changed.
    fn apply(&mut self, update: Update, now: TimeNs) -> Result<bool, PkiError> {
        let mut changed = false;
        if let Some(policy) = update.policy {
            let version = policy.version.map(PolicyVersion::from).unwrap_or_default();
            // Of two policies with the same version, one with a record replaces one without.
            let rank = (version, !policy.record.is_empty());
            if self
                .trust
                .policy
                .as_ref()
                .is_none_or(|own| (own.version(), !own.message().record.is_empty()) < rank)
            {
                self.trust.policy = Some(Arc::new(Policy::new(policy)));
                changed = true;
            }
        }
        if let Some(key) = update.token_key
            && self.token_key.as_ref().is_none_or(|own| own.derived() != key.derived())
        {
            self.token_key = Some(key);
            changed = true;
        }
        if update.chain.is_empty() || update.chain == self.chain {
            return Ok(changed);
        }
        let new = Identity::of(&update.chain)?;
        if new.node != self.key.node() {
            return Err(invalid("the issued certificate is for another key"));
        }
        // Unless the cluster is set, the first certificate sets it. The certificate that `open` loads thus always
        // passes.
        let cluster = *self.trust.cluster.get_or_insert(new.subject.cluster);
        if cluster != new.subject.cluster {
            return Err(invalid("the issued certificate is for another cluster"));
        }
        if self.identity.as_ref().is_none_or(|own| self.rank(&new, now) >= self.rank(own, now)) {
            self.chain = update.chain;
            self.identity = Some(Arc::new(new));
            changed = true;
        }
        Ok(changed)
    }

    /// Orders certificates by preference: first by being valid now, then by coming from the issuing CA, then by being
    /// newer. The age alone would not do, because a master that lags may issue one from a former CA.
    fn rank(&self, identity: &Identity, now: TimeNs) -> (bool, bool, TimeNs) {
        let issuer = self.trust.policy.as_ref().and_then(|policy| policy.issuer());
        (
            !identity.is_expired(now) && !identity.is_premature(now),
            issuer == Some(identity.authority),
            identity.issued,
        )
    }

    /// Adopts what is newer in the identity file. A file with another key replaces this node's identity only if its
    /// certificate has not expired and has the same scope. Returns whether the state has changed.
    fn merge(&mut self, file: IdentityFile, now: TimeNs) -> Result<bool, PkiError> {
        let IdentityFile { key, chain, policy, token_key } = file;
        let replaced = key.node() != self.key.node();
        if replaced {
            let Ok(new) = Identity::of(&chain) else { return Ok(false) };
            let scope = |identity: &Identity| {
                (identity.subject.cluster, identity.subject.role, identity.subject.export)
            };
            if new.is_expired(now) || self.identity.as_deref().is_some_and(|own| scope(own) != scope(&new)) {
                return Ok(false);
            }
            self.key = key;
            self.chain = Chain::new();
            self.identity = None;
        }
        // The file's token key replaces the one in memory only together with the identity.
        let token_key = if replaced || self.token_key.is_none() { token_key } else { None };
        self.apply(Update { chain, policy, token_key }, now)
    }

    /// Writes the file, without undoing what another process wrote.
    fn store(&self, path: &Path, now: TimeNs) -> Result<(), PkiError> {
        let mut newest = self.clone();
        if let Some(file) = IdentityFile::load(path)? {
            if file.key.node() == self.key.node() {
                // A file of another cluster does not merge, and is overwritten. Of two certificates of equal rank, such
                // as two from the same second, the one applied last wins, so this node's own is applied again after the
                // merge.
                let own = Update { chain: self.chain.clone(), ..Update::default() };
                if newest.merge(file, now).and_then(|_| newest.apply(own, now)).is_err() {
                    newest = self.clone();
                }
            } else if !file.chain.is_empty() {
                // Another process has replaced the identity by one with another key, which must stay.
                return Ok(());
            }
        }
        let policy = newest.trust.policy.map(|policy| policy.message().clone());
        IdentityFile { key: newest.key, chain: newest.chain, policy, token_key: newest.token_key }.store(path)
    }
}
