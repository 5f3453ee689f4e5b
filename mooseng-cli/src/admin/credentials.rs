//! Finds the key or certificate with which commands authenticate.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mooseng_admin::Credentials;
use mooseng_env::secret::Secret;
use mooseng_protocol::principal::{Keyring, PrincipalKey, Role};

use crate::layout::{ADMIN_KEY, CLIENT_KEY, CLUSTER_KEY};
use crate::machine::Machine;
use crate::{Target, output};

/// Reads the administrator's key that the command line names.
pub(crate) fn admin_key(target: &Target) -> anyhow::Result<PrincipalKey> {
    let path = target.key_file.clone().unwrap_or_else(|| KeyFiles::of(target).admin);
    let remedy = if target.key_file.is_some() {
        "correct --key-file; on a master, `mooseng key admin --to FILE` writes the administrator's key".into()
    } else {
        KeyFiles::of(target).remedy()
    };
    Ok(PrincipalKey::new(Secret::load(&path, &remedy)?.bytes()))
}

/// Returns the advice for a command that needs an administrator, but has a client's credential.
pub(super) fn admin_remedy(target: &Target) -> String {
    if target.cert_file.is_some() {
        return "pass an administrator's certificate with --cert-file, or run this command on a master without that option".into();
    }
    KeyFiles::of(target).remedy()
}

/// Where the keys are by default: in the data directory of `up`, or else in this machine's configuration.
#[derive(Debug)]
struct KeyFiles {
    cluster: PathBuf,
    admin: PathBuf,
}

impl KeyFiles {
    fn of(target: &Target) -> Self {
        match &target.data {
            Some(data) if target.master.is_empty() => {
                Self { cluster: data.join(CLUSTER_KEY), admin: data.join(ADMIN_KEY) }
            }
            _ => {
                let machine = Machine::this();
                Self { cluster: machine.key(Role::Master), admin: machine.key(Role::Admin) }
            }
        }
    }

    /// Returns the advice for an administrator's key that is missing or unusable.
    fn remedy(&self) -> String {
        if !self.cluster.exists() {
            return "run this command on a master as root, or use --key-file or --cert-file".into();
        }
        // A key file that exists must be replaced with `--force`. One that cannot be opened probably only needs root.
        let force = match File::open(&self.admin) {
            Err(error) if error.kind() == ErrorKind::NotFound => "",
            Err(_) => return "run this command as root, or use --key-file or --cert-file".into(),
            Ok(_) => " --force",
        };
        let user = if File::open(&self.cluster).is_ok() { "" } else { "as root, " };
        let from = output::shell_word(&self.cluster);
        let to = output::shell_word(&self.admin);
        format!(
            "{user}restore the administrator's key with `mooseng key admin --from {from} --to {to}{force}`"
        )
    }
}

/// Returns the credentials that the command line selects: with the named files, or else with this machine's.
pub(super) fn of(target: &Target) -> anyhow::Result<Credentials> {
    if let Some(path) = &target.cert_file {
        let key = target.key_file.is_some().then(|| admin_key(target)).transpose()?;
        return Ok(Credentials::certificate(path, Role::Admin, key)?);
    }
    if target.key_file.is_none() && target.data.is_none() {
        let machine = Machine::this();
        // The machine's best credential is used: an administrator's before a client's, and a certificate before a key.
        for role in [Role::Admin, Role::Client] {
            let key = machine.key(role);
            let certificate = machine.certificate(role);
            let load = || {
                Secret::load(&key, "run this command as root").map(|secret| PrincipalKey::new(secret.bytes()))
            };
            match (key.exists(), certificate.exists()) {
                (has_key, true) => {
                    return Ok(Credentials::certificate(
                        &certificate,
                        role,
                        has_key.then(load).transpose()?,
                    )?);
                }
                (true, false) if role == Role::Client => return Ok(Credentials::key(role, load()?)),
                // The administrator's key is read below, where a failure gets its remedy.
                (true, false) => break,
                (false, false) => {}
            }
        }
    }
    Ok(Credentials::key(Role::Admin, admin_key(target)?))
}

/// Returns the credentials of a client that this process can read, since only a client may list a directory. They are
/// those of the cluster in `data`, or else this machine's. Any of them may be revoked.
pub(crate) fn of_clients(data: Option<&Path>) -> Vec<Credentials> {
    let machine = Machine::this();
    let load = |path: PathBuf| Secret::load(&path, "").ok();
    let key = load(data.map_or_else(|| machine.key(Role::Client), |data| data.join(CLIENT_KEY)));
    // The service's user can read the cluster key, but not the client key.
    let derived = || Some(Keyring::derive(load(machine.key(Role::Master))?.bytes()).of(Role::Client).clone());
    let key = key.map(|key| PrincipalKey::new(key.bytes())).or_else(derived);
    let path = Some(machine.certificate(Role::Client)).filter(|path| data.is_none() && path.exists());
    let certificate = path.and_then(|path| Credentials::certificate(&path, Role::Client, None).ok());
    key.map(|key| Credentials::key(Role::Client, key)).into_iter().chain(certificate).collect()
}
