//! The subject of a node's certificate: its cluster, role and export, which the certificate holds as a URI.

use mooseng_types::ClusterId;

use crate::pb::SharedKey;
use crate::role::Role;

const URI_SCHEME: &str = "mooseng://";
const SHARED_KEYS: [SharedKey; 4] = [SharedKey::None, SharedKey::Client, SharedKey::Admin, SharedKey::Server];

/// The shared key with which a node of this role authenticates.
#[must_use]
pub fn shared_key_of(role: Role) -> SharedKey {
    match role {
        Role::Client => SharedKey::Client,
        Role::Admin => SharedKey::Admin,
        Role::Master | Role::Chunkserver => SharedKey::Server,
    }
}

pub(super) fn key_name(key: SharedKey) -> &'static str {
    match key {
        SharedKey::None => "none",
        SharedKey::Client => "client",
        SharedKey::Admin => "admin",
        SharedKey::Server => "server",
    }
}

/// What the CA certifies about a node. Renewal copies it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subject {
    /// The cluster.
    pub cluster: ClusterId,
    /// The only role that the node may take.
    pub role: Role,
    /// A name for operators; not unique. A certificate holds its first 64 characters.
    pub name: String,
    /// The export to which a client or an administrator is confined, or 0.
    pub export: u32,
    /// The shared key with which the node obtained its first certificate.
    pub enrolled_with: SharedKey,
}

impl Subject {
    pub(super) fn uri(&self) -> String {
        let Self { cluster, role, export, .. } = self;
        format!("{URI_SCHEME}{cluster}/{role}?export={export}&key={}", key_name(self.enrolled_with))
    }

    /// An unknown parameter could restrict the node, so it makes the URI invalid.
    pub(super) fn from_uri(uri: &str, name: &str) -> Option<Self> {
        let (cluster, rest) = uri.strip_prefix(URI_SCHEME)?.split_once('/')?;
        let (role, rest) = rest.split_once("?export=")?;
        let (export, key) = rest.split_once("&key=")?;
        Some(Self {
            cluster: ClusterId::parse(cluster)?,
            role: Role::ALL.into_iter().find(|known| known.name() == role)?,
            name: name.to_owned(),
            export: export.parse().ok()?,
            enrolled_with: SHARED_KEYS.into_iter().find(|known| key_name(*known) == key)?,
        })
    }
}
