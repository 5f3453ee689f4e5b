//! The security options of `up` and `cluster init`, and the files that these commands and `cluster refresh` keep current.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use mooseng_env::{Clock as _, SystemClock, nonce};
use mooseng_protocol::handshake::{Caller, Endpoint};
use mooseng_protocol::pb;
use mooseng_protocol::pb::change_security_request::Change;
use mooseng_protocol::principal::Role;
use mooseng_protocol::tls::{self, Authority, Identity, IdentityFile, NodeKey, NodeOptions, NodeTls, Policy};
use mooseng_protocol::transport::FrameStream;
use mooseng_types::format_version::SUPPORTED;

use crate::admin::{self, Masters};
use crate::exit::Exit;
use crate::output;

/// How long the nodes may take to get a certificate or a policy.
const SETTLE_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit for the one handshake with each master, which may be in another region.
const TOKEN_KEY_TIMEOUT: Duration = Duration::from_secs(5);

/// The security options of a new cluster.
#[derive(Debug, Args)]
pub(crate) struct SecurityArgs {
    /// Issue certificates from this CA, given in PEM with its issuers [default: a generated CA]
    #[arg(long, value_name = "FILE", requires = "ca_key")]
    ca_cert: Option<PathBuf>,
    /// Private key of --ca-cert, in PEM and not encrypted
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    ca_key: Option<PathBuf>,
    /// Do not encrypt traffic within a region; nodes still authenticate with TLS
    #[arg(long)]
    plaintext: bool,
}

/// The options, with their files read and checked.
#[derive(Default)]
pub(crate) struct Choices {
    /// The CA to import, parsed and as the leader is sent it; `None` keeps the cluster's own.
    authority: Option<(Authority, pb::NewAuthority)>,
    plaintext: bool,
}

impl SecurityArgs {
    /// Reads the CA, so that a bad one is refused before anything is created.
    pub(crate) fn read(&self) -> anyhow::Result<Choices> {
        let import = |(certificate, key): (&PathBuf, &PathBuf)| {
            let certificate = tls::read_pem(certificate)?;
            let key = tls::read_pem(key)?;
            let authority = Authority::import(&certificate, &key, tls::now())?;
            Ok((
                authority,
                pb::NewAuthority { certificate_pem: certificate.to_string(), key_pem: key.to_string() },
            ))
        };
        let authority = self.ca_cert.as_ref().zip(self.ca_key.as_ref()).map(import).transpose();
        let unusable = |error: tls::PkiError| Exit::Usage.error(anyhow!("--ca-cert and --ca-key: {error}"));
        Ok(Choices { authority: authority.map_err(unusable)?, plaintext: self.plaintext })
    }
}

impl Choices {
    /// Applies the options to a running cluster, and issues the client certificates, each given by its file and its
    /// name, that are missing or unusable. Returns false if TLS is off, in which case nothing changes.
    pub(crate) fn apply(
        &self,
        masters: &Masters,
        regions: &[String],
        clients: &[(PathBuf, String)],
    ) -> anyhow::Result<bool> {
        let Some(mut policy) = settled_policy(masters)? else {
            if self.authority.is_some() {
                return Err(anyhow!(
                    "TLS is off in this cluster: omit --ca-cert, and run `mooseng tls set optional`"
                ));
            }
            return Ok(false);
        };
        let change = |change| {
            let request = pb::ChangeSecurityRequest { change: Some(change), force: false, dry_run: false };
            anyhow::Ok(admin::call_leader(masters, &request)?.policy.unwrap_or_default())
        };
        if let Some((authority, files)) = &self.authority
            && policy.authorities.first() != Some(authority.certificate())
        {
            policy = change(Change::RotateAuthority(files.clone())).context("import the CA")?;
        }
        for region in regions {
            if self.plaintext && !policy.plaintext_regions.contains(region) {
                policy = change(Change::AddPlaintextRegion(region.clone()))?;
            }
        }
        let policy = Policy::new(policy);
        for (path, name) in clients {
            issue_client(masters, &policy, path, name)?;
        }
        // After an import, the former CA is retired. The leader may refuse that at first, so the request is repeated.
        if self.authority.is_some()
            && policy.message().authorities.len() > 1
            && let Err(error) = poll(|| change(Change::RetireAuthorities(true)))
        {
            output::note(&format!(
                "the former CA is still trusted: {error:#}; then run `mooseng cert ca retire`"
            ));
        }
        Ok(true)
    }
}

/// Repeats `attempt` until it succeeds, for at most [`SETTLE_MAX`].
fn poll<T>(attempt: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let clock = SystemClock::default();
    loop {
        match attempt() {
            Err(_) if clock.monotonic() < SETTLE_MAX => clock.sleep(POLL_INTERVAL),
            done => return done,
        }
    }
}

/// Returns the policy once the cluster has a CA; `None` if TLS is off.
fn settled_policy(masters: &Masters) -> anyhow::Result<Option<pb::SecurityPolicy>> {
    poll(|| {
        let policy = admin::call_leader(masters, &pb::GetSecurityRequest {})?.policy;
        let policy = policy.filter(|policy| policy.mode() != pb::TlsMode::Off);
        ensure!(
            policy.as_ref().is_none_or(|policy| !policy.authorities.is_empty()),
            "the leader has not created a CA"
        );
        Ok(policy)
    })
}

/// Issues a client certificate that does not depend on the client key, unless the file has a current one.
fn issue_client(masters: &Masters, policy: &Policy, path: &Path, name: &str) -> anyhow::Result<()> {
    let stored = IdentityFile::load(path)?;
    let own = stored.as_ref().and_then(|file| Identity::of(&file.chain).ok());
    // A revoked certificate is not replaced, because that would undo the revocation.
    if own
        .as_ref()
        .is_some_and(|own| policy.is_revoked(own.node) || !own.renewal_due(Some(policy), tls::now()))
    {
        return Ok(());
    }
    let key = stored.map_or_else(NodeKey::generate, |file| Ok(file.key))?;
    // The name is cut to 64 bytes. An export of 0 means none, and a lifetime of 0 the cluster's setting.
    let request = pb::IssueCertificateRequest {
        request: Some(key.request("")?),
        name: name[..name.floor_char_boundary(64)].to_owned(),
        role: Role::Client.name().into(),
        export: own.map_or(0, |own| own.subject.export),
        lifetime_s: 0,
    };
    let issued =
        admin::call_leader(masters, &request).with_context(|| format!("issue {}", output::path(path)))?;
    Ok(IdentityFile { key, chain: issued.chain, policy: issued.policy, token_key: None }.store(path)?)
}

/// Writes the certificates of the trusted CAs, and returns whether the file has changed.
pub(crate) fn write_authorities(masters: &Masters, path: &Path) -> anyhow::Result<bool> {
    let trusted =
        admin::call_leader(masters, &pb::GetSecurityRequest {})?.policy.unwrap_or_default().authorities;
    if trusted.is_empty() || tls::read_authorities(path).is_ok_and(|stored| stored == trusted) {
        return Ok(false);
    }
    tls::write_authorities(path, &trusted)?;
    Ok(true)
}

/// Adds the token key to a chunkserver's identity file. A master sends it only in a chunkserver's handshake.
pub(crate) fn fetch_token_key(path: &Path, masters: &[String]) -> anyhow::Result<()> {
    let node = NodeTls::open(NodeOptions { file: Some(path.to_owned()), ..NodeOptions::default() })?;
    let hello = pb::Hello::new(Role::Chunkserver.into(), "mooseng", None, SUPPORTED);
    let caller = Caller::with_endpoint(hello, None, Endpoint::new(node), nonce).to(Role::Master);
    let is_stored = || matches!(IdentityFile::load(path), Ok(Some(file)) if file.token_key.is_some());
    let mut last_error = anyhow!("no master has sent it, or the file cannot be written");
    for master in masters {
        match FrameStream::connect(master, &caller, TOKEN_KEY_TIMEOUT) {
            Ok(_) if is_stored() => return Ok(()),
            Ok(_) => {}
            Err(error) => last_error = error.into(),
        }
    }
    Err(last_error
        .context(format!("{} lacks the token key; repeat the command with --force", output::path(path))))
}

/// Updates the policy in a client's identity file, and renews its certificate if that is due. Returns whether it has
/// renewed it.
pub(crate) fn renew_client(path: &Path, masters: &[String]) -> anyhow::Result<bool> {
    let node = NodeTls::open(NodeOptions { file: Some(path.to_owned()), ..NodeOptions::default() })?;
    let failed = || format!("cannot renew {}", output::path(path));
    let before = match node.identity() {
        Some(own) if own.is_expired(tls::now()) => {
            Err(anyhow!("the certificate has expired: {}", tls::expiry_remedy(path, &own.subject)))
        }
        Some(own) => Ok(own),
        None => Err(anyhow!("it holds no certificate: {}", tls::REPLACE)),
    };
    let before = before.with_context(failed)?;
    let hello = pb::Hello::new(Role::Client.into(), "mooseng", None, SUPPORTED);
    let caller = Caller::with_endpoint(hello, None, Endpoint::new(node.clone()), nonce);
    let caller = caller.to(Role::Master).enrolling("");
    let mut last_error = anyhow!("no master has issued a certificate");
    // The handshake itself renews the certificate. Each master gets two, because the first may bring the policy that
    // makes renewal due.
    for master in masters.iter().flat_map(|master| [master; 2]) {
        match FrameStream::connect(master, &caller, CALL_TIMEOUT) {
            Ok(_) if !node.renewal_due(tls::now()) => return Ok(node.identity() != Some(before)),
            Ok(_) => {}
            Err(error) => last_error = error.into(),
        }
    }
    Err(last_error.context(failed()))
}
