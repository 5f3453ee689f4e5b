//! The records of a metadata archive, and the keys that protect it (`docs/formats/backup.md`).

use std::io::{self, Read};

use bytes::Bytes;
use prost::Message;
use ring::digest::{SHA256, digest};

use crate::pb;
use crate::principal::PrincipalKey;
use crate::sha256::Hmac;

/// The first bytes of an archive.
pub const MAGIC: &[u8; 8] = b"MNGBACK1";
/// The directory of the archives on a chunkserver's disk.
pub const DIRECTORY: &str = "backups";
/// The extension of a complete archive in that directory.
pub const EXTENSION: &str = "backup";
/// The file in that directory with the addresses of all chunkservers, one per line.
pub const SERVERS_FILE: &str = "servers";
/// The longest body of a record. It fits into a frame and into a gRPC message.
pub const BODY_MAX: usize = 7 << 19;
/// The length, the checksum and the signature.
const PREFIX: usize = 4 + 32 + 32;
const ID_MAX: usize = 40;

/// Why an archive cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// It lacks the magic bytes.
    #[error("it is not a MooseNG backup, or a later release wrote it")]
    NoArchive,
    /// It ends early.
    #[error("it is truncated")]
    Truncated,
    /// A checksum is wrong, or records are missing.
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
    /// A signature is wrong.
    #[error("it was not signed with this cluster key, so it is of another cluster or was altered")]
    Foreign,
    /// Reading failed.
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for ArchiveError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof { Self::Truncated } else { Self::Io(error) }
    }
}

/// Whether this can be the id of an archive, and so a file name.
#[must_use]
pub fn is_id(id: &str) -> bool {
    (1..=ID_MAX).contains(&id.len())
        && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'z' | b'-'))
}

/// Returns the SHA-256 of these bytes.
#[must_use]
pub fn hash(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, bytes).as_ref())
}

/// The key that signs archives.
#[derive(Clone, Debug)]
pub struct BackupKey(PrincipalKey);

impl BackupKey {
    /// Derives it from the cluster key.
    #[must_use]
    pub fn new(cluster: &[u8; 32]) -> Self {
        Self(PrincipalKey::new(&Hmac::new(b"MooseNG backups 1").chain_update(cluster).finish()))
    }

    /// Returns the secret for which a chunkserver sends this archive.
    #[must_use]
    pub fn secret(&self, id: &str) -> Bytes {
        Bytes::copy_from_slice(&self.0.mac().chain_update(b"read").chain_update(id).finish())
    }

    fn signer(&self, body_hash: &[u8]) -> Hmac {
        self.0.mac().chain_update(b"sign").chain_update(body_hash)
    }

    /// Encodes a record.
    #[must_use]
    pub fn record(&self, message: &impl Message) -> Bytes {
        let body = message.encode_to_vec();
        let body_hash = hash(&body);
        let signature = self.signer(&body_hash).finish();
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes();
        [&length[..], &checksum(&signature, &body_hash), &signature, &body].concat().into()
    }

    /// Encodes the start of an archive.
    #[must_use]
    pub fn header(&self, header: &pb::BackupHeader) -> Bytes {
        [&MAGIC[..], &self.record(header)].concat().into()
    }
}

/// Covers the signature too, so that a reader without the key finds all damage.
fn checksum(signature: &[u8], body_hash: &[u8]) -> Bytes {
    hash(&[signature, body_hash].concat())
}

/// Reads a record, and checks its checksum. With a key, also checks its signature.
pub fn read_record<M: Message + Default>(
    input: &mut impl Read,
    key: Option<&BackupKey>,
) -> Result<M, ArchiveError> {
    let mut prefix = [0; PREFIX];
    input.read_exact(&mut prefix)?;
    let length = u32::from_le_bytes([prefix[0], prefix[1], prefix[2], prefix[3]]) as usize;
    if length > BODY_MAX {
        return Err(ArchiveError::Damaged("a record is too long"));
    }
    let mut body = vec![0; length];
    input.read_exact(&mut body)?;
    let (stored, signature) = prefix[4..].split_at(32);
    let body_hash = hash(&body);
    if checksum(signature, &body_hash) != stored {
        return Err(ArchiveError::Damaged("a checksum is wrong"));
    }
    if key.is_some_and(|key| !key.signer(&body_hash).matches(signature)) {
        return Err(ArchiveError::Foreign);
    }
    M::decode(Bytes::from(body)).map_err(|_| ArchiveError::Damaged("a record is malformed"))
}

/// Reads the start of an archive.
pub fn read_header(input: &mut impl Read, key: Option<&BackupKey>) -> Result<pb::BackupHeader, ArchiveError> {
    let mut magic = Vec::new();
    input.take(MAGIC.len() as u64).read_to_end(&mut magic)?;
    // A file that ends within the magic passes, and `read_record` then reports it as truncated.
    if !MAGIC.starts_with(&magic) {
        return Err(ArchiveError::NoArchive);
    }
    let header: pb::BackupHeader = read_record(input, key)?;
    // The cells are ascending, and begin with the root cell.
    let has_cells = header.cells.first() == Some(&0) && header.cells.is_sorted_by(|a, b| a < b);
    if is_id(&header.id) && header.cluster_id.len() == 16 && has_cells {
        Ok(header)
    } else {
        Err(ArchiveError::Damaged("its header is malformed"))
    }
}
