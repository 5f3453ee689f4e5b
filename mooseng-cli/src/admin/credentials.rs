//! Finds the key or certificate with which commands authenticate, and gets a certificate when one is needed.

use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use mooseng_env::secret::Secret;
use mooseng_env::{Clock as _, SystemClock, nonce};
use mooseng_protocol::handshake::{Caller, Endpoint};
use mooseng_protocol::pb;
use mooseng_protocol::principal::{PrincipalKey, Role};
use mooseng_protocol::tls::{self, NodeOptions, NodeTls};
use mooseng_protocol::transport::FrameStream;
use mooseng_types::format_version::SUPPORTED;
use parking_lot::Mutex;

use super::transport::CONNECT_TIMEOUT;
use crate::Target;
use crate::layout::ADMIN_KEY;
use crate::machine::Machine;

/// The pause after a request for a certificate that brought none, as in a cluster without a CA.
const ENROL_AGAIN: Duration = Duration::from_secs(10);

/// Reads the administrator's key that the command line names.
pub(crate) fn admin_key(target: &Target) -> anyhow::Result<PrincipalKey> {
    let in_data = target.data.as_ref().filter(|_| target.master.is_empty()).map(|data| data.join(ADMIN_KEY));
    let path = target.key_file.clone().or(in_data).unwrap_or_else(|| Machine::this().key(Role::Admin));
    let remedy = "run this command as root on a master, or pass the administrator key with --key-file or a certificate with --cert-file; `mooseng key admin` derives the key from the cluster key";
    Ok(PrincipalKey::new(Secret::load(&path, remedy)?.bytes()))
}

/// Returns the caller that the command line selects: with the named files, or else with this machine's.
pub(super) fn caller_of(target: &Target) -> anyhow::Result<Caller> {
    if let Some(path) = &target.cert_file {
        let key = target.key_file.is_some().then(|| admin_key(target)).transpose()?;
        return with_certificate(path, Role::Admin, key);
    }
    if target.key_file.is_none() && target.data.is_none() {
        let machine = Machine::this();
        for role in [Role::Admin, Role::Client] {
            let (key, certificate) = (machine.key(role), machine.certificate(role));
            let load =
                || Secret::load(&key, "run this command as root").map(|it| PrincipalKey::new(it.bytes()));
            match (key.exists(), certificate.exists()) {
                (has_key, true) => {
                    return with_certificate(&certificate, role, has_key.then(load).transpose()?);
                }
                (true, false) if role == Role::Client => return Ok(with_key(role, load()?)),
                (true, false) => break,
                (false, false) => {}
            }
        }
    }
    Ok(with_key(Role::Admin, admin_key(target)?))
}

fn hello(role: Role) -> pb::Hello {
    pb::Hello::new(role.into(), "mooseng", None, SUPPORTED)
}

/// Returns a caller whose certificate, if it ever needs one, lives in memory.
pub(super) fn with_key(role: Role, key: PrincipalKey) -> Caller {
    Caller::with_endpoint(hello(role), Some(key), Endpoint::new(NodeTls::in_memory()), nonce)
}

/// Returns a caller in the role of a certificate. `key` is that of `key_role`; it replaces a missing or expired one.
fn with_certificate(path: &Path, key_role: Role, key: Option<PrincipalKey>) -> anyhow::Result<Caller> {
    let node = NodeTls::open(NodeOptions { file: Some(path.to_owned()), ..NodeOptions::default() })?;
    let (own, path) = (node.identity(), path.display());
    let role = own.as_ref().map_or(key_role, |own| own.subject.role);
    let key = key.filter(|_| role == key_role && own.as_ref().is_none_or(|own| own.subject.export == 0));
    match own {
        _ if !matches!(role, Role::Admin | Role::Client) => {
            bail!("{path} is for the role {role}: use an administrator's certificate")
        }
        None if key.is_none() => bail!("{path} holds no certificate: create one with `mooseng cert issue`"),
        Some(own) if key.is_none() && own.is_expired(tls::now()) => bail!(
            "{path} has expired: check this machine's clock, pass --key-file, or get a new one with `mooseng cert issue`"
        ),
        _ => Ok(Caller::with_endpoint(hello(role), key, Endpoint::new(node), nonce)),
    }
}

/// Enrols or renews before a call. The command line has no agent, and most commands end within a second.
#[derive(Debug, Default)]
pub(super) struct Enrolment {
    clock: SystemClock,
    not_before: Mutex<Duration>,
}

impl Enrolment {
    /// Renews a certificate that is due. With `is_needed`, also gets the first one: a chunkserver may have no key with
    /// which to check the caller's. A failure is left for the call to report, which may well succeed.
    pub(super) fn prepare(&self, caller: &Caller, masters: &[String], is_needed: bool) {
        let Some(node) = caller.endpoint().map(|endpoint| endpoint.node()) else { return };
        let is_due = || (is_needed || node.identity().is_some()) && node.renewal_due(tls::now());
        if !is_due() {
            return;
        }
        let mut not_before = self.not_before.lock();
        // Another thread or process may have renewed it.
        drop(node.reload());
        if !is_due() || self.clock.monotonic() < *not_before {
            return;
        }
        let root = caller.with_hello(pb::Hello { cell: 0, ..caller.hello.clone() });
        let enrolling = root.to(Role::Master).enrolling("");
        masters.iter().any(|master| FrameStream::connect(master, &enrolling, CONNECT_TIMEOUT).is_ok());
        if is_due() {
            *not_before = self.clock.monotonic() + ENROL_AGAIN;
        }
    }
}
