//! Converts the rows of a legacy store.

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_types::{FormatVersion, InodeId};

use super::{STORED_REPLY, normalize_chunk};
use crate::chunk::ChunkRow;
use crate::codec::CodecError;
use crate::codec::v1::FORMAT;
use crate::codec::v1::row::{Digest, RowValue};
use crate::inode::InodeRow;
use crate::key;
use crate::state::FormatError;
use crate::store::{MetaStore, StoreView};

/// The size of a legacy inode row in bytes.
const INODE_SIZE: usize = 68;

/// Whether the store is in the legacy format; `None` if it has no root directory, which is the row that shows it.
#[must_use]
pub fn is_legacy_store(store: &dyn MetaStore) -> Option<bool> {
    store.get(&key::inode(InodeId::ROOT)).map(|root| root.len() == INODE_SIZE && root[0] == FORMAT)
}

/// Converts the rows of one legacy store to format version 1.
#[derive(Debug)]
pub struct RowConverter {
    /// The length of the xattr name list of each inode that has xattrs.
    xattr_names: BTreeMap<u64, u32>,
}

impl RowConverter {
    /// Reads the names of the store's extended attributes.
    #[must_use]
    pub fn new(store: &dyn StoreView) -> Self {
        let mut xattr_names = BTreeMap::<u64, u32>::new();
        let prefix = key::xattrs(InodeId::ROOT).len();
        store.scan(b"x", &mut |key, _| {
            let is_xattr = key.starts_with(b"x") && key.len() > prefix;
            if is_xattr {
                let names = xattr_names.entry(key::number_at(key, 1)).or_default();
                *names = names.saturating_add((key.len() - prefix + 1) as u32);
            }
            is_xattr
        });
        Self { xattr_names }
    }

    /// The converted value of a row. Keys do not change.
    pub fn convert(&self, key: &[u8], value: &[u8]) -> Result<Bytes, FormatError> {
        let converted = match key {
            [b'i', ..] => self.inode(key, value),
            [b'c', ..] => chunk(value),
            [b'r', ..] => Ok(STORED_REPLY.encode().into()),
            _ if key == key::DIGEST => Ok(Digest::RESTART.encode().into()),
            _ => Ok(Bytes::copy_from_slice(value)),
        };
        converted.map_err(|source| FormatError::Damaged { key: key.escape_ascii().to_string(), source })
    }

    /// Appends content version 0 and the length of the xattr name list.
    fn inode(&self, key: &[u8], value: &[u8]) -> Result<Bytes, CodecError> {
        let names = self.xattr_names.get(&key::number_at(key, 1)).copied().unwrap_or(0);
        let row = [value, &0_u64.to_le_bytes(), &names.to_le_bytes()].concat();
        Ok(InodeRow::decode(&row)?.encode(FormatVersion::FIRST))
    }
}

/// Appends the `differs` flag.
fn chunk(value: &[u8]) -> Result<Bytes, CodecError> {
    let mut row = ChunkRow::decode(&[value, &[0]].concat())?;
    normalize_chunk(&mut row);
    Ok(row.encode(FormatVersion::FIRST).into())
}
