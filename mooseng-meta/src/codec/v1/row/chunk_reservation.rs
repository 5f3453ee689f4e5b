//! Encoding of chunk reservations.

use mooseng_types::ClassId;

use super::{FORMAT, RowValue};
use crate::chunk_reservation::{ChunkReservation, RESERVED_CHUNKS_MAX, SessionReservations};
use crate::codec::v1::open;
use crate::codec::{CodecError, Reader, Writer};

impl ChunkReservation {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 72);
        w.session(self.session);
        w.var(self.class.raw().into());
        w.raw(&self.class_hash.to_le_bytes());
        w.list(&self.servers, Writer::server);
        w.var(self.count.into());
        w.raw(&self.committed);
        w.finish()
    }
}

impl RowValue for ChunkReservation {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self {
            session: r.session()?,
            class: ClassId::from_raw(r.narrow()?),
            class_hash: u64::from_le_bytes(r.array()?),
            servers: r.list(Reader::server)?,
            count: r.narrow()?,
            committed: r.array()?,
        };
        if row.count > RESERVED_CHUNKS_MAX {
            return Err(CodecError::Value("count of reserved chunks"));
        }
        r.finish(row)
    }
}

impl SessionReservations {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 32);
        w.list(&self.0, Writer::chunk);
        w.finish()
    }
}

impl RowValue for SessionReservations {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let firsts = r.list(Reader::chunk)?;
        r.finish(Self(firsts))
    }
}
