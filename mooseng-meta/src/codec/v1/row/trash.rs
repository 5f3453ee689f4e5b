//! Encoding of trash rows.

use bytes::Bytes;

use super::{FORMAT, RowValue, open};
use crate::codec::{CodecError, Writer};
use crate::trash_row::TrashRow;

impl TrashRow {
    pub(crate) fn encode(&self) -> Bytes {
        let mut w = Writer::new(FORMAT, 32 + self.name.as_bytes().len());
        w.time(self.deleted);
        w.time(self.end);
        w.inode(self.parent);
        w.name(&self.name);
        w.finish().into()
    }
}

impl RowValue for TrashRow {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self { deleted: r.time()?, end: r.time()?, parent: r.inode()?, name: r.name()? };
        r.finish(row)
    }
}
