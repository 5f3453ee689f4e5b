//! Encoding of trash rows.

use bytes::Bytes;

use super::{FORMAT, RowValue};
use crate::codec::{CodecError, Reader, Writer};
use crate::trash_row::TrashRow;

/// The format of a row that includes its offset from steady time, which is then not 0.
const WITH_OFFSET: u8 = 2;

impl TrashRow {
    pub(crate) fn encode(&self) -> Bytes {
        let format = if self.offset_ns == 0 { FORMAT } else { WITH_OFFSET };
        let mut w = Writer::new(format, 40 + self.name.as_bytes().len());
        w.time(self.deleted);
        w.time(self.end);
        w.inode(self.parent);
        w.name(&self.name);
        if format == WITH_OFFSET {
            w.i64(self.offset_ns);
        }
        w.finish().into()
    }
}

impl RowValue for TrashRow {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let (format, mut r) = Reader::new(bytes)?;
        if !matches!(format, FORMAT | WITH_OFFSET) {
            return Err(CodecError::Format(format));
        }
        let (deleted, end, parent, name) = (r.time()?, r.time()?, r.inode()?, r.name()?);
        let offset_ns = if format == WITH_OFFSET { r.i64()? } else { 0 };
        // Only the canonical encoding is accepted.
        if format == WITH_OFFSET && offset_ns == 0 {
            return Err(CodecError::Value("offset"));
        }
        r.finish(Self { deleted, end, offset_ns, parent, name })
    }
}
