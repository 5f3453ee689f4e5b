//! Encoding of timelines and marks.

use super::RowValue;
use crate::codec::v1::{FORMAT, open};
use crate::codec::{CodecError, Reader, Writer};
use crate::security::Security;
use crate::timeline::{ISSUED_MAX, Issued, Mark, PolicyRows, Restore, Timeline};

impl Timeline {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 64);
        for number in [
            self.number,
            self.id,
            self.first_index,
            self.skipped_chunk,
            self.first_chunk,
            self.generation,
            self.last_rollback,
            self.version_floor,
            self.floor_below,
            self.restore.number,
            self.restore.known_policy,
            self.restore.known_exports,
            self.restore.own_policy,
        ] {
            w.var(number);
        }
        w.u8(self.restore.is_amended.into());
        w.u8(self.holds_deletions.into());
        w.finish()
    }
}

impl RowValue for Timeline {
    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let row = Self {
            number: r.var()?,
            id: r.var()?,
            first_index: r.var()?,
            skipped_chunk: r.var()?,
            first_chunk: r.var()?,
            generation: r.var()?,
            last_rollback: r.var()?,
            version_floor: r.var()?,
            floor_below: r.var()?,
            restore: Restore {
                number: r.var()?,
                known_policy: r.var()?,
                known_exports: r.var()?,
                own_policy: r.var()?,
                is_amended: r.bool()?,
            },
            holds_deletions: r.bool()?,
        };
        r.finish(row)
    }
}

impl Mark {
    /// Returns the bytes that chunkservers keep.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 64);
        let position = [self.timeline, self.timeline_id, self.index, self.generation];
        for number in position.into_iter().chain(self.issued) {
            w.var(number);
        }
        w.finish()
    }

    /// Decodes a mark. A rollback must continue above the mark's counters, so counters that are too high for that are
    /// refused.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let timeline = r.var()?;
        let timeline_id = r.var()?;
        let index = r.var()?;
        let generation = r.narrow::<u32>()?.into();
        let mut issued = Issued::default();
        for (counter, max) in issued.iter_mut().zip(ISSUED_MAX) {
            *counter = Some(r.var()?).filter(|number| *number <= max).ok_or(CodecError::Value("counter"))?;
        }
        r.finish(Self { timeline, timeline_id, index, generation, issued })
    }
}

impl PolicyRows {
    /// Returns the bytes that chunkservers keep, and that a log entry carries.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::new(FORMAT, 2048);
        w.bytes(&self.mark.encode());
        w.bytes(&self.security.encode());
        w.each(&self.exports, Writer::export);
        if !self.s3_keys.is_empty() {
            w.each(&self.s3_keys, Writer::s3_key);
        }
        w.finish()
    }

    /// Reverses [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        let mut r = open(bytes)?;
        let mark = Mark::decode(r.slice()?)?;
        let security = Security::decode(r.slice()?)?;
        let exports = r.list(Reader::export)?;
        let s3_keys = if r.is_at_end() { Vec::new() } else { r.list(Reader::s3_key)? };
        r.finish(Self { mark, security, exports, s3_keys })
    }
}
