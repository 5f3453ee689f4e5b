//! The identity file, and files of CA certificates. See docs/formats/certificate.md.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use bytes::Bytes;
use prost::Message as _;
use zeroize::Zeroizing;

use super::REPLACE;
use super::anchor::Anchor;
use super::certificate::Chain;
use super::error::{PkiError, invalid};
use super::identity::Identity;
use super::key::{NodeKey, random};
use super::pem;
use crate::pb;
use crate::token::TokenKey;

/// Far above a policy with the largest tables of revoked nodes and exports.
const FILE_BYTES_MAX: u64 = 16 << 20;
const POLICY: &str = "MOOSENG POLICY";
const TOKEN_KEY: &str = "MOOSENG TOKEN KEY";

/// The content of an identity file.
#[derive(Clone, Debug)]
pub struct IdentityFile {
    /// The node's key pair.
    pub key: NodeKey,
    /// Its certificate and the issuers; empty until it has enrolled.
    pub chain: Chain,
    /// The newest policy that it knows.
    pub policy: Option<pb::SecurityPolicy>,
    /// The key that verifies chunk tokens; chunkservers only.
    pub token_key: Option<TokenKey>,
}

impl IdentityFile {
    /// Reads a file; `None` if it does not exist.
    pub fn load(path: &Path) -> Result<Option<Self>, PkiError> {
        let advice = || {
            format!(
                "restore it, or remove it and {REPLACE}; a node that has a key file enrols again by itself"
            )
        };
        match read_pem(path) {
            Ok(text) => {
                Self::parse(&text).map(Some).map_err(|error| in_file(path, format!("{error}; {}", advice())))
            }
            Err(PkiError::Io { cause, .. }) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Parses the text of a file. Unknown blocks are ignored.
    pub fn parse(text: &str) -> Result<Self, PkiError> {
        let blocks = pem::blocks(text)?;
        let key = NodeKey::from_blocks(&blocks)?;
        let chain = pem::certificates(&blocks);
        if !chain.is_empty() && Identity::of(&chain)?.node != key.node() {
            return Err(invalid("the private key does not belong to the certificate"));
        }
        let content =
            |label| blocks.iter().find(|block| block.label == label).map(|block| &block.content[..]);
        let policy = content(POLICY).map(pb::SecurityPolicy::decode).transpose();
        let token_key =
            content(TOKEN_KEY).map(|bytes| bytes.try_into().map(TokenKey::from_derived)).transpose();
        Ok(Self {
            key,
            chain,
            policy: policy.map_err(|_| invalid("the security policy is damaged"))?,
            token_key: token_key.map_err(|_| invalid("the token key is damaged"))?,
        })
    }

    /// The text of the file.
    #[must_use]
    pub fn to_pem(&self) -> Zeroizing<String> {
        let policy = self.policy.as_ref().map(pb::SecurityPolicy::encode_to_vec);
        let mut blocks = vec![(self.key.pem_label(), self.key.private())];
        blocks.extend(self.chain.iter().map(|der| (pem::CERTIFICATE, &der[..])));
        blocks.extend(policy.as_deref().map(|policy| (POLICY, policy)));
        blocks.extend(self.token_key.as_ref().map(|key| (TOKEN_KEY, &key.derived()[..])));
        // The text is allocated once, so that growing leaves no copy of the key behind. A block takes less than twice
        // its content in base64, and less than 100 bytes for its BEGIN and END lines.
        let size = blocks.iter().map(|(_, content)| 2 * content.len() + 100).sum();
        let mut text = Zeroizing::new(String::with_capacity(size));
        for (label, content) in blocks {
            pem::append(&mut text, label, content);
        }
        text
    }

    /// Replaces the file atomically and durably. A new file has mode 0600. An existing one keeps its owner, its group
    /// and the group's read permission.
    pub fn store(&self, path: &Path) -> Result<(), PkiError> {
        replace(path, self.to_pem().as_bytes(), 0o600)
    }
}

/// Reads a file of CA certificates.
pub fn read_authorities(path: &Path) -> Result<Vec<Bytes>, PkiError> {
    let text = read_pem(path)?;
    let certificates =
        pem::certificates(&pem::blocks(&text).map_err(|error| in_file(path, error.to_string()))?);
    if certificates.is_empty() {
        return Err(in_file(path, "no certificate found: expected a PEM block `BEGIN CERTIFICATE`"));
    }
    if certificates.iter().any(|der| Anchor::new(der).is_none()) {
        return Err(in_file(path, "a certificate is damaged: it is not valid X.509"));
    }
    Ok(certificates)
}

/// Replaces a file of CA certificates atomically. Everyone may read it.
pub fn write_authorities(path: &Path, certificates: &[Bytes]) -> Result<(), PkiError> {
    replace(path, pem::certificates_pem(certificates).as_bytes(), 0o644)
}

/// Reads a PEM file of bounded size into memory that is zeroed on drop.
pub fn read_pem(path: &Path) -> Result<Zeroizing<String>, PkiError> {
    let failed = |cause| PkiError::Io { action: "read", path: path.to_owned(), cause };
    let file = File::open(path).map_err(failed)?;
    let size = file.metadata().map_err(failed)?.len().min(FILE_BYTES_MAX);
    let mut bytes = Zeroizing::new(Vec::with_capacity(size as usize + 1));
    let length = file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
    if length as u64 > FILE_BYTES_MAX {
        return Err(in_file(path, format!("it is larger than {} MiB; check the path", FILE_BYTES_MAX >> 20)));
    }
    let text =
        str::from_utf8(&bytes).map_err(|_| in_file(path, "it is not PEM text in UTF-8; check the path"))?;
    Ok(Zeroizing::new(text.to_owned()))
}

fn in_file(path: &Path, problem: impl Into<String>) -> PkiError {
    PkiError::File { path: path.to_owned(), problem: problem.into() }
}

/// Writes a temporary file beside the target, syncs it, renames it over the target, and syncs the directory.
fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), PkiError> {
    // A symbolic link stays, and its target is replaced.
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let mut temporary = target.clone().into_os_string();
    temporary.push(format!(".{:08x}.tmp", u32::from_le_bytes(random()?)));
    let write = || {
        let old = fs::metadata(&target).ok();
        if old.as_ref().is_some_and(|old| !old.is_file()) {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        // When root renews a daemon's file, the daemon must still be able to read it. The new file therefore gets the
        // old one's owner and group and, if that succeeds, the group's read permission.
        let mut group_read = 0;
        if let Some(old) = old
            && fchown(&file, Some(old.uid()), Some(old.gid())).is_ok()
        {
            group_read = old.mode() & 0o040;
        }
        file.set_permissions(Permissions::from_mode(mode | group_read))?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&temporary, &target)?;
        let directory = target.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
    };
    write().map_err(|cause| {
        fs::remove_file(&temporary).ok();
        PkiError::Io { action: "write", path: path.to_owned(), cause }
    })
}
