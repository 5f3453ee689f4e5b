//! Encoding of stored content tags, pins and pending clones.

use super::{FORMAT, RowValue};
use crate::chunk::PatchBase;
use crate::codec::{CodecError, Reader, Writer};
use crate::pin::{PendingClone, Pin, PinnedExtent};
use crate::snapshot::ContentTag;

/// Pin tags. A tag is never reused.
mod tag {
    pub(super) const RELEASED: u8 = 0;
    pub(super) const SHARED: u8 = 1;
    pub(super) const PRESERVED: u8 = 2;
}

pub(super) fn reader(bytes: &[u8]) -> Result<Reader<'_>, CodecError> {
    match Reader::new(bytes)? {
        (FORMAT, r) => Ok(r),
        (other, _) => Err(CodecError::Format(other)),
    }
}

/// A chunk's tag, and the version of its own tag to which that applies.
pub(crate) struct TagRow {
    pub(crate) valid_at: u64,
    pub(crate) tag: ContentTag,
}

impl TagRow {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 24);
        w.var(self.valid_at);
        w.content_tag(self.tag);
        w.finish()
    }
}

impl RowValue for TagRow {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = reader(bytes)?;
        let row = Self { valid_at: r.var()?, tag: r.content_tag()? };
        r.finish(row)
    }
}

impl Pin {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 24);
        let (tag, extent) = match self {
            Self::Released => (tag::RELEASED, None),
            Self::Shared(extent) => (tag::SHARED, Some(extent)),
            Self::Preserved(extent) => (tag::PRESERVED, Some(extent)),
        };
        w.u8(tag);
        if let Some(extent) = extent {
            w.chunk(extent.chunk);
            w.var(extent.valid_length.into());
            w.option(extent.below.as_ref(), |w, (below, length)| {
                w.chunk(below.chunk);
                w.ranges(&below.patched);
                w.var((*length).into());
            });
        }
        w.finish()
    }
}

fn extent(r: &mut Reader<'_>) -> Result<PinnedExtent, CodecError> {
    let chunk = r.chunk()?;
    let valid_length = r.narrow()?;
    let below = r.option(|r| Ok((PatchBase { chunk: r.chunk()?, patched: r.ranges()? }, r.narrow()?)))?;
    Ok(PinnedExtent { chunk, valid_length, below })
}

impl RowValue for Pin {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = reader(bytes)?;
        let pin = match r.u8()? {
            tag::RELEASED => Self::Released,
            tag::SHARED => Self::Shared(extent(&mut r)?),
            tag::PRESERVED => Self::Preserved(extent(&mut r)?),
            _ => return Err(CodecError::Value("pin")),
        };
        r.finish(pin)
    }
}

impl PendingClone {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 32);
        w.chunk(self.chunk);
        w.content_tag(self.tag);
        w.var(self.length.into());
        w.finish()
    }
}

impl RowValue for PendingClone {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = reader(bytes)?;
        let row = Self { chunk: r.chunk()?, tag: r.content_tag()?, length: r.narrow()? };
        r.finish(row)
    }
}
