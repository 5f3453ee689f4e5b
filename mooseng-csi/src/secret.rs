//! The Secret: the masters' addresses and two certificates of one export.
//!
//! Its files are read-only, so each process renews a working copy. The controller writes its copies back through the
//! Kubernetes API, or a pod that starts months later would get an expired certificate.

mod api;
mod publisher;

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use mooseng_protocol::principal::Role;
use mooseng_protocol::tls::{self, Identity, IdentityFile};
use mooseng_types::address::{MASTER_PORT, parse_list};
use serde_json::json;

pub(crate) use self::publisher::Publisher;
use crate::config::Config;

const MASTERS: &str = "masters";
const MASTERS_BYTES_MAX: u64 = 64 << 10;
const REMEDY: &str = "apply the output of `mooseng csi secret DIR`";

/// Returns the manifest of a Secret, in YAML. `name` must be a valid name in Kubernetes.
pub fn manifest(name: &str, masters: &[String], client: &IdentityFile, admin: &IdentityFile) -> String {
    let data = [
        (MASTERS, encode(&masters.join(","))),
        (Certificate::Client.file(), encode(&client.to_pem())),
        (Certificate::Admin.file(), encode(&admin.to_pem())),
    ];
    let data: String = data.iter().map(|(key, value)| format!("  {key}: {value}\n")).collect();
    format!("apiVersion: v1\nkind: Secret\nmetadata:\n  name: \"{name}\"\ndata:\n{data}")
}

fn encode(text: &str) -> String {
    base64_simd::STANDARD.encode_to_string(text)
}

pub(crate) fn create_state(config: &Config) -> Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&config.state);
    created.with_context(|| format!("create {}", config.state.display()))
}

pub(crate) fn masters(config: &Config) -> Result<Vec<String>> {
    let path = config.secret.join(MASTERS);
    let read = || {
        let text = mooseng_env::text::read(&path, MASTERS_BYTES_MAX)?;
        let words = text
            .split(|character: char| character == ',' || character.is_whitespace())
            .filter(|address| !address.is_empty());
        let words: Vec<String> = words.map(Into::into).collect();
        ensure!(!words.is_empty(), "it names no master");
        Ok(parse_list(&words, MASTER_PORT)?)
    };
    read().with_context(|| format!("read {} ({REMEDY})", path.display()))
}

/// Writes a configuration of the client into the state directory, and returns its path.
pub(crate) fn write_client_config(config: &Config, name: &str) -> Result<PathBuf> {
    let path = config.state.join(name);
    let mut keys = toml::Table::new();
    keys.insert("masters".into(), masters(config)?.into());
    keys.insert("certificate_file".into(), toml::Value::try_from(Certificate::Client.working_copy(config))?);
    // The driver writes, so it must not be routed to a mirror, which is read-only.
    keys.insert("mirrors".into(), false.into());
    fs::write(&path, keys.to_string()).with_context(|| format!("write {}", path.display()))?;
    Ok(path)
}

/// A certificate of the Secret, with its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Certificate {
    Client,
    /// That of the export's administrator, which only the controller gets.
    Admin,
}

/// The exports that a new certificate may name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope {
    Any,
    /// That of the working copy, with which a session may be open.
    Same,
}

impl Certificate {
    fn file(self) -> &'static str {
        match self {
            Self::Client => "client.pem",
            Self::Admin => "admin.pem",
        }
    }

    pub(crate) fn working_copy(self, config: &Config) -> PathBuf {
        config.state.join(self.file())
    }

    /// Copies the Secret's certificate if it is a replacement, or newer than the working copy.
    pub(crate) fn adopt(self, config: &Config, scope: Scope) -> Result<()> {
        let path = config.secret.join(self.file());
        let copy = self.working_copy(config);
        let (file, new) = load(&path).with_context(|| format!("read the Secret ({REMEDY})"))?;
        let role = if self == Self::Admin { Role::Admin } else { Role::Client };
        ensure!(
            new.subject.role == role && new.subject.export != 0,
            "{} is not the {role} certificate of an export: {REMEDY}",
            path.display()
        );
        let export = |identity: &Identity| (identity.subject.cluster, identity.subject.export);
        // An unreadable working copy counts as missing, and is replaced.
        let old = load(&copy).ok().map(|(_, old)| old);
        if new.is_expired(tls::now()) && old.as_ref().is_none_or(|old| old.is_expired(tls::now())) {
            bail!("{} has expired: {REMEDY}", path.display());
        }
        match old {
            Some(old) if scope == Scope::Same && export(&old) != export(&new) => {
                bail!("the Secret is for another export now: restart the controller and the mount pods")
            }
            // The working copy stays if the Secret's certificate has expired, or if the copy is that certificate or a
            // renewal of it.
            Some(_) if new.is_expired(tls::now()) => Ok(()),
            Some(old) if old.node == new.node && old.issued >= new.issued => Ok(()),
            _ => Ok(file.store(&copy)?),
        }
    }

    /// Returns the JSON Patch that puts a renewed working copy into the Secret, or `None` if the copy is not a renewal
    /// of the Secret's certificate. The API server refuses the patch if the Secret has changed meanwhile.
    fn renewal(self, config: &Config) -> Result<Option<String>> {
        let text = tls::read_pem(&config.secret.join(self.file()))?;
        let old = Identity::of(&IdentityFile::parse(&text)?.chain)?;
        let (file, new) = load(&self.working_copy(config))?;
        let path = format!("/data/{}", self.file());
        let patch = json!([
            { "op": "test", "path": path, "value": encode(&text) },
            { "op": "replace", "path": path, "value": encode(&file.to_pem()) },
        ]);
        Ok((old.node == new.node && old.issued < new.issued).then(|| patch.to_string()))
    }
}

fn load(path: &Path) -> Result<(IdentityFile, Identity)> {
    let file = IdentityFile::load(path)?.with_context(|| format!("{} does not exist", path.display()))?;
    let identity = Identity::of(&file.chain).with_context(|| path.display().to_string())?;
    Ok((file, identity))
}
