//! Encoding of the members of a shared directory.

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::members::Members;

impl Members {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 32);
        for cells in [&self.peers, &self.evicted] {
            w.list(&Vec::from_iter(cells.iter().copied()), Writer::cell);
        }
        w.finish()
    }
}

impl RowValue for Members {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let peers = r.list(Reader::cell)?.into_iter().collect();
        let evicted = r.list(Reader::cell)?.into_iter().collect();
        r.finish(Self { peers, evicted })
    }
}
