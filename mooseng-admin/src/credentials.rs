//! The key or certificate with which calls authenticate, and the renewal of a certificate.

use std::path::Path;
use std::time::Duration;

use mooseng_env::{Clock as _, SystemClock, nonce};
use mooseng_protocol::handshake::{Caller, Endpoint};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{PrincipalKey, Role};
use mooseng_protocol::tls::{self, NodeOptions, NodeTls};
use mooseng_protocol::transport::FrameStream;
use mooseng_types::format_version::SUPPORTED;
use parking_lot::Mutex;

use crate::error::{Error, Result, with_causes};
use crate::transport::CONNECT_TIMEOUT;

/// The pause after a request for a certificate that brought none, as in a cluster without a CA.
const ENROL_AGAIN: Duration = Duration::from_secs(10);

/// The identity of an administrator, or of a client, which may make only some calls.
#[derive(Clone, Debug)]
pub struct Credentials(pub(crate) Caller);

impl Credentials {
    /// Uses a role's shared key. A certificate, if one is ever needed, lives in memory.
    pub fn key(role: Role, key: PrincipalKey) -> Self {
        Self(Caller::with_endpoint(hello(role), Some(key), Endpoint::new(NodeTls::in_memory()), nonce))
    }

    /// Uses the certificate in a file, and renews it there. `key` is that of `key_role`; it replaces a missing or
    /// expired certificate.
    pub fn certificate(path: &Path, key_role: Role, key: Option<PrincipalKey>) -> Result<Self> {
        let node = NodeTls::open(NodeOptions { file: Some(path.to_owned()), ..NodeOptions::default() })
            .map_err(|error| Error::Credentials(with_causes(&error)))?;
        let own = node.identity();
        let role = own.as_ref().map_or(key_role, |own| own.subject.role);
        // The key does not stand in for a certificate that has another role, or that is confined to an export.
        let key_applies = role == key_role && own.as_ref().is_none_or(|own| own.subject.export == 0);
        let key = if key_applies { key } else { None };
        let unusable = |problem: &str| Err(Error::Credentials(format!("{} {problem}", path.display())));
        match own {
            _ if !matches!(role, Role::Admin | Role::Client) => {
                unusable(&format!("is for the role {role}: use an administrator's certificate"))
            }
            None if key.is_none() => unusable(&format!(
                "holds no certificate: have an administrator create one with `mooseng cert issue NAME --role {role} --output FILE`"
            )),
            Some(own) if key.is_none() && own.is_expired(tls::now()) => {
                let remedy = tls::expiry_remedy(path, &own.subject);
                unusable(&format!("has expired: check this machine's clock, pass --key-file, or {remedy}"))
            }
            _ => Ok(Self(Caller::with_endpoint(hello(role), key, Endpoint::new(node), nonce))),
        }
    }
}

fn hello(role: Role) -> pb::Hello {
    pb::Hello::new(role.into(), "mooseng", None, SUPPORTED)
}

/// Enrols or renews before a call. No thread does that, because most callers end within a second.
#[derive(Debug, Default)]
pub(crate) struct Enrolment {
    clock: SystemClock,
    /// The monotonic time before which no certificate is requested again. Its lock admits one request at a time.
    not_before: Mutex<Duration>,
}

impl Enrolment {
    /// Renews a certificate that is due. With `is_needed`, a caller that has none also gets its first. That is for
    /// calls to a chunkserver, which may lack the cluster key and then admits only certificates. A failure is not
    /// reported here, because the call itself may still succeed, and otherwise reports it.
    pub(crate) fn prepare(&self, caller: &Caller, masters: &[String], is_needed: bool) {
        let Some(node) = caller.endpoint().map(|endpoint| endpoint.node()) else { return };
        let is_due = || (is_needed || node.identity().is_some()) && node.renewal_due(tls::now());
        if !is_due() {
            return;
        }
        let mut not_before = self.not_before.lock();
        // Another thread or process may have renewed the certificate. If the file cannot be read, the one in memory
        // decides.
        drop(node.reload());
        if !is_due() || self.clock.monotonic() < *not_before {
            return;
        }
        let root = caller.with_hello(pb::Hello { cell: 0, ..caller.hello.clone() });
        let enrolling = root.to(Role::Master).enrolling("");
        // The handshake itself obtains the certificate, so the connection is not used.
        for master in masters {
            if FrameStream::connect(master, &enrolling, CONNECT_TIMEOUT).is_ok() {
                break;
            }
        }
        if is_due() {
            *not_before = self.clock.monotonic() + ENROL_AGAIN;
        }
    }
}
