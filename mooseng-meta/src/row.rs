//! Cached row values. Inodes, dentries and chunks are decoded once; all other rows stay as bytes.

use std::sync::Arc;

use bytes::Bytes;
use mooseng_types::ChunkId;

use crate::chunk::ChunkRow;
use crate::codec::v1::row::{RowValue as _, decode};
use crate::inode::{Dentry, InodeRow};

/// A row's value. A clone allocates nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row(Form);

#[derive(Clone, PartialEq, Eq, Debug)]
enum Form {
    Inode(Arc<InodeRow>),
    Dentry(Dentry),
    Chunk(Arc<ChunkRow>),
    Bytes(Bytes),
}

impl Row {
    /// Decodes the value of the row with this key. A damaged value stays as bytes and causes a panic when used.
    #[must_use]
    pub fn decoded(key: &[u8], value: &[u8]) -> Self {
        let form = match key.first() {
            Some(b'i') => InodeRow::decode(value).ok().map(|row| Form::Inode(Arc::new(row))),
            Some(b'd') => Dentry::decode(value).ok().map(Form::Dentry),
            Some(b'c') => ChunkRow::decode(value).ok().map(|row| Form::Chunk(Arc::new(row))),
            _ => None,
        };
        Self(form.unwrap_or_else(|| Form::Bytes(Bytes::copy_from_slice(value))))
    }

    /// The bytes of a value that is not decoded.
    #[must_use]
    pub fn into_bytes(self) -> Option<Bytes> {
        match self.0 {
            Form::Bytes(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Returns its approximate heap size.
    #[must_use]
    pub fn heap_bytes(&self) -> usize {
        /// Bytes per layout server or patch range, including collection overhead.
        const ITEM: usize = 16;
        match &self.0 {
            Form::Inode(_) => size_of::<InodeRow>(),
            Form::Dentry(_) => 0,
            Form::Chunk(row) => {
                let servers = row.layout.replicas(ChunkId::from_raw(0)).count();
                let ranges = row.below.as_ref().map_or(0, |below| below.patched.len());
                size_of::<ChunkRow>() + (servers + ranges) * ITEM
            }
            Form::Bytes(bytes) => bytes.len(),
        }
    }

    /// Returns the decoded row. As in `dentry` and `chunk`, any other form means that the value is damaged, which
    /// `decode` then reports.
    pub(crate) fn inode(self, key: &[u8]) -> InodeRow {
        match self.0 {
            Form::Inode(row) => *row,
            _ => decode(key, &self.into_bytes().unwrap_or_default()),
        }
    }

    pub(crate) fn dentry(self, key: &[u8]) -> Dentry {
        match self.0 {
            Form::Dentry(row) => row,
            _ => decode(key, &self.into_bytes().unwrap_or_default()),
        }
    }

    pub(crate) fn chunk(self, key: &[u8]) -> ChunkRow {
        match self.0 {
            Form::Chunk(row) => Arc::unwrap_or_clone(row),
            _ => decode(key, &self.into_bytes().unwrap_or_default()),
        }
    }
}
