//! The row with all S3 keys.

use bytes::Bytes;
use mooseng_types::ExportId;

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::s3_key::S3Key;

impl Writer {
    pub(crate) fn s3_key(&mut self, key: &S3Key) {
        self.var(key.id);
        self.option(key.export, |w, id| w.var(id.raw().into()));
        self.var(key.uid.into());
        self.var(key.gid.into());
        self.time(key.created);
        self.var(key.since);
    }
}

impl Reader<'_> {
    pub(crate) fn s3_key(&mut self) -> Result<S3Key, CodecError> {
        let id = self.var()?;
        let export = self.option(|r| r.narrow().map(ExportId::from_raw))?;
        Ok(S3Key {
            id,
            export,
            uid: self.narrow()?,
            gid: self.narrow()?,
            created: self.time()?,
            since: self.var()?,
        })
    }
}

pub(crate) fn encode(keys: &[S3Key]) -> Bytes {
    let mut w = Writer::new(FORMAT, size_of_val(keys));
    w.each(keys, Writer::s3_key);
    w.finish().into()
}

impl RowValue for Vec<S3Key> {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let keys = r.list(Reader::s3_key)?;
        r.finish(keys)
    }
}
