//! Encoding of trash rows.

use bytes::Bytes;

use super::{FORMAT, RowValue};
use crate::codec::{CodecError, Reader, Writer};
use crate::history::Author;
use crate::trash_row::TrashRow;

/// The format of a row that includes its offset from steady time, which is then not 0.
const WITH_OFFSET: u8 = 2;
/// The format of a row that includes its offset and its deleter, who is then known.
const WITH_DELETER: u8 = 3;

impl TrashRow {
    fn format(&self) -> u8 {
        if self.deleter.is_known() {
            WITH_DELETER
        } else if self.offset_ns != 0 {
            WITH_OFFSET
        } else {
            FORMAT
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let format = self.format();
        let mut w = Writer::new(format, 40 + self.name.as_bytes().len());
        w.time(self.deleted);
        w.time(self.end);
        w.inode(self.parent);
        w.name(&self.name);
        if format >= WITH_OFFSET {
            w.i64(self.offset_ns);
        }
        if format == WITH_DELETER {
            w.bytes(self.deleter.client.as_bytes());
            w.user(self.deleter.user);
        }
        w.finish().into()
    }
}

impl RowValue for TrashRow {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let (format, mut r) = Reader::new(bytes)?;
        if !matches!(format, FORMAT | WITH_OFFSET | WITH_DELETER) {
            return Err(CodecError::Format(format));
        }
        let deleted = r.time()?;
        let end = r.time()?;
        let parent = r.inode()?;
        let name = r.name()?;
        let offset_ns = if format >= WITH_OFFSET { r.i64()? } else { 0 };
        let deleter = if format == WITH_DELETER {
            Author { client: r.text()?.into(), user: r.user()? }
        } else {
            Author::default()
        };
        let row = Self { deleted, end, offset_ns, parent, name, deleter };
        // Only the canonical encoding is accepted.
        if row.format() != format {
            return Err(CodecError::Value(if format == WITH_OFFSET { "offset" } else { "deleter" }));
        }
        r.finish(row)
    }
}
