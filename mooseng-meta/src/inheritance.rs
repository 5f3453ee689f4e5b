//! The cluster-wide rows that every other cell copies from the root cell: chunkservers, storage classes, settings and
//! the topology. With its own copy, a cell applies its log deterministically and works while the root cell is
//! unreachable.

use bytes::Bytes;
use mooseng_types::{ClassId, StorageClass, Topology};

use crate::codec::CodecError;
use crate::codec::v1::row::RowValue as _;
use crate::key;
use crate::server::ServerRow;
use crate::settings::NamedValues;

/// A point in the history of the root cell.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct RootPosition {
    /// The epoch of the root cell's group.
    pub epoch: u64,
    /// The index in its log.
    pub index: u64,
}

/// A cell's relation to the root cell. The root cell has the default value.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Home {
    /// The region that holds the cell's chunks; empty for any.
    pub(crate) region: String,
    /// The position from which rows were last copied.
    pub(crate) inherited: RootPosition,
}

/// A change to an inherited row. Its key and value are always valid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InheritedRow {
    pub(crate) key: Vec<u8>,
    /// `None` deletes the row.
    pub(crate) value: Option<Bytes>,
}

impl InheritedRow {
    /// Rejects a row of another table, or a value that would stop the process when it is read.
    pub(crate) fn parse(key: &[u8], value: Option<&[u8]>) -> Result<Self, CodecError> {
        let is_valid = match key {
            // Table `v` has the chunkservers.
            [b'v', _, _, _, _] => {
                value.map(ServerRow::decode).transpose()?.is_none_or(|row| key::server(row.server) == key)
            }
            // Table `y` has the storage classes. Class 0 is the default one, which cannot be deleted.
            [b'y', 0, 0] if value.is_none() => false,
            // In the following rows, a deletion and any value that decodes are valid.
            [b'y', _, _] => value.map(StorageClass::decode).transpose().map(|_| true)?,
            _ if key == key::VALUES => value.map(NamedValues::decode).transpose().map(|_| true)?,
            _ if key == key::TOPOLOGY => value.map(Topology::decode).transpose().map(|_| true)?,
            _ => false,
        };
        let row = Self { key: key.to_vec(), value: value.map(Bytes::copy_from_slice) };
        if is_valid { Ok(row) } else { Err(CodecError::Value("inherited row")) }
    }

    pub(crate) fn size(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// The attributes that a cell's root directory takes from its junction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RootDirectory {
    /// The permission bits.
    pub mode: u16,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// The storage class.
    pub class: ClassId,
    /// The access ACL, encoded as its extended attribute; empty if there is none.
    pub access_acl: Vec<u8>,
    /// The default ACL, in the same form.
    pub default_acl: Vec<u8>,
}
