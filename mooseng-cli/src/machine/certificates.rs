//! The key pairs and identity files of a machine that joins or renews.
//!
//! The key pairs are stored as `COMMAND.ROLE.pending` before the request is sent, because the masters recognise a
//! repeated request by its keys.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::PathBuf;

use anyhow::Context as _;
use mooseng_env::config::FILE_BYTES_MAX;
use mooseng_env::text;
use mooseng_protocol::join::Roles;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_protocol::tls::{self, Identity, IdentityFile, NodeKey};
use mooseng_protocol::token::TokenKey;
use toml::Value;

use super::setup::Setup;
use super::{Machine, files, service};
use crate::output;

/// A key pair for each role that a machine can take.
pub(crate) type KeyPairs = BTreeMap<Role, NodeKey>;

impl Machine {
    /// A role's identity file, if it is intact.
    fn stored(&self, role: Role) -> Option<IdentityFile> {
        IdentityFile::load(&self.configured_certificate(role).ok()?).ok()?
    }

    /// Whether a role has a certificate that has not expired.
    pub(crate) fn has_valid_certificate(&self, role: Role) -> bool {
        self.stored(role).is_some_and(|file| {
            Identity::of(&file.chain).is_ok_and(|identity| !identity.is_expired(tls::now()))
        })
    }
}

impl Setup {
    fn pending_key(&self, role: Role) -> PathBuf {
        self.pending.with_extension(format!("{role}.pending"))
    }

    /// Returns the key pairs of this set-up. With `reuses`, a role keeps the key pair that it has, and so its node id.
    pub(crate) fn key_pairs(&self, reuses: bool) -> anyhow::Result<KeyPairs> {
        let pair = |role| {
            let path = self.pending_key(role);
            if let Some(pending) = IdentityFile::load(&path)? {
                return Ok((role, pending.key));
            }
            let key = match self.machine.stored(role) {
                Some(file) if reuses => file.key,
                _ => NodeKey::generate()?,
            };
            IdentityFile { key: key.clone(), chain: Vec::new(), policy: None, token_key: None }
                .store(&path)?;
            Ok((role, key))
        };
        Roles::ORDER.into_iter().map(pair).collect()
    }

    /// Removes the key pairs of this set-up.
    pub(crate) fn forget_key_pairs(&self) -> anyhow::Result<()> {
        Roles::ORDER.map(|role| self.pending_key(role)).iter().try_for_each(|path| {
            match fs::remove_file(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                removed => removed.with_context(|| format!("remove {}", output::path(path))),
            }
        })
    }

    /// Writes the certificates of a grant and the CA file, and returns the identity files. The configurations must exist.
    pub(crate) fn write_granted(
        &self,
        keys: &KeyPairs,
        grant: &pb::JoinGrant,
    ) -> anyhow::Result<Vec<PathBuf>> {
        let Some(policy) = &grant.policy else { return Ok(Vec::new()) };
        let mut written = Vec::new();
        for certificate in &grant.certificates {
            let granted = Role::from_wire(certificate.role()).and_then(|role| keys.get_key_value(&role));
            let (&role, key) = granted.context("the grant has a certificate for an unknown role")?;
            let token_key = (role == Role::Chunkserver)
                .then(|| grant.token_key[..].try_into().map(TokenKey::from_derived));
            let file = IdentityFile {
                key: key.clone(),
                chain: certificate.chain.clone(),
                policy: Some(policy.clone()),
                token_key: token_key.transpose().context("the grant lacks the token key")?,
            };
            let path = self.machine.configured_certificate(role)?;
            // A chunkserver that has lost its data directory can continue from its disks, so the directory is created.
            if let Some(dir) = path.parent()
                && role == Role::Chunkserver
            {
                files::create_dir(dir, 0o700, self.user)?;
            }
            file.store(&path)?;
            if role == Role::Client {
                self.use_client_certificate()?;
            } else if let Some(dir) = path.parent()
                && rustix::process::geteuid().is_root()
            {
                // The daemon replaces the file later, so the file goes to the directory's owner, or to the service user
                // if root owns the directory.
                let owned = fs::metadata(dir).and_then(|dir| match dir.uid() {
                    0 => self.user.map_or(Ok(()), |user| lchown(&path, Some(user.uid), Some(user.gid))),
                    uid => lchown(&path, Some(uid), Some(dir.gid())),
                });
                owned.with_context(|| format!("set the owner of {}", output::path(&path)))?;
            }
            written.push(path);
        }
        tls::write_authorities(&self.machine.authorities(), &policy.authorities)?;
        Ok(written)
    }

    /// Names the client certificate in the configuration of mounts, and has it renewed while nothing is mounted.
    pub(crate) fn use_client_certificate(&self) -> anyhow::Result<()> {
        let path = self.machine.config(Role::Client);
        if self.machine.configured(Role::Client)?.is_some_and(|config| config.certificate_file.is_none()) {
            let old =
                text::read(&path, FILE_BYTES_MAX).with_context(|| format!("read {}", output::path(&path)))?;
            let line =
                format!("certificate_file = {}\n", Value::try_from(self.machine.certificate(Role::Client))?);
            // A key after a table's header would belong to that table, so the line follows the leading comments.
            let comment_bytes: usize = old
                .split_inclusive('\n')
                .take_while(|line| line.starts_with('#') && line.ends_with('\n'))
                .map(str::len)
                .sum();
            files::replace(&path, &format!("{}{line}{}", &old[..comment_bytes], &old[comment_bytes..]))?;
        }
        service::enable_renewal(&self.machine);
        Ok(())
    }
}
