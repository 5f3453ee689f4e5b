//! Encoding of the totals of directories, in table `U`.

use bytes::Bytes;
use mooseng_types::ClassId;

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::usage::{Backfill, Usage};

/// Writes a signed total as the low and the high half of its zigzag form. That form has the sign in its lowest bit, so
/// that small negative totals stay short.
fn write_total(w: &mut Writer, total: i128) {
    let zigzag = ((total << 1) ^ (total >> 127)).cast_unsigned();
    w.var(zigzag as u64);
    w.var((zigzag >> 64) as u64);
}

fn read_total(r: &mut Reader<'_>) -> Result<i128, CodecError> {
    let zigzag = u128::from(r.var()?) | u128::from(r.var()?) << 64;
    Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

impl Usage {
    pub(crate) fn encode(&self) -> Bytes {
        let mut w = Writer::new(FORMAT, 40);
        for count in self.counts() {
            write_total(&mut w, count);
        }
        w.var(self.by_class.len() as u64);
        for (class, bytes) in &self.by_class {
            w.var(class.raw().into());
            write_total(&mut w, *bytes);
        }
        w.finish().into()
    }
}

impl RowValue for Usage {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let usage = Self {
            files: read_total(&mut r)?,
            directories: read_total(&mut r)?,
            others: read_total(&mut r)?,
            length: read_total(&mut r)?,
            allocated: read_total(&mut r)?,
            by_class: r.list(|r| Ok((ClassId::from_raw(r.narrow()?), read_total(r)?)))?.into_iter().collect(),
        };
        r.finish(usage)
    }
}

impl Backfill {
    pub(crate) fn encode(&self) -> Bytes {
        let mut w = Writer::new(FORMAT, 40);
        match self {
            Self::Links(next) => {
                w.u8(0);
                w.bytes(next);
            }
            Self::Objects(next) => {
                w.u8(1);
                w.inode(*next);
            }
            Self::Done => w.u8(2),
        }
        w.finish().into()
    }
}

impl RowValue for Backfill {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let backfill = match r.u8()? {
            0 => Self::Links(r.slice()?.to_vec()),
            1 => Self::Objects(r.inode()?),
            2 => Self::Done,
            _ => return Err(CodecError::Value("backfill")),
        };
        r.finish(backfill)
    }
}
