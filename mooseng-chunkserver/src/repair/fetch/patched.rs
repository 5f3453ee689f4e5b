//! The parts of a fetch that apply patches to its source.

use mooseng_protocol::{checksum, pb};

use super::{Fetch, FetchError};
use crate::repair::patch::Patches;
use crate::store::StoreError;

impl Fetch {
    /// Whether the result is a patch, so that only some ranges are read.
    pub(crate) fn is_patch(&self) -> bool {
        self.patch.as_ref().is_some_and(Patches::is_partial)
    }

    /// Appends the base's bytes of a span, once any patches are applied to them.
    pub(super) fn append_span(&mut self, decoded: &[u8], span_bytes: u64) -> Result<bool, FetchError> {
        if let Some(patch) = &mut self.patch {
            self.is_last = patch.is_last(self.length + span_bytes, self.is_last);
            patch.begin(self.length, decoded, span_bytes);
            return self.append_patched();
        }
        self.append_decoded(decoded)
    }

    /// Passes the spans of a new patch that need nothing from the lowest chunk, up to the next that needs a request.
    pub(super) fn skip_base(&mut self) -> Result<(), FetchError> {
        while self.delta.is_none() && self.gathered.as_ref().is_none_or(|pieces| pieces.len() == 0) {
            let width = self.gathered.as_ref().map_or(1, |pieces| u64::from(pieces.code().data()));
            let span_bytes = self.shard_range().map_or(self.read_length(), |(_, length)| length * width);
            let span = self.length..self.length + span_bytes;
            if !self.patch.as_ref().is_some_and(|patch| patch.source().is_none() && patch.skips_base(span)) {
                break;
            }
            self.append_span(&[], span_bytes)?;
        }
        Ok(())
    }

    /// Processes patch data for the current span.
    pub(super) fn take_patch_piece(
        &mut self,
        reply: &pb::ReadChunkReply,
        piece: &[u8],
    ) -> Result<bool, FetchError> {
        let (replica, wanted) = self.patch.as_ref().and_then(Patches::replica).ok_or(FetchError::Code)?;
        if reply.version != wanted {
            return Err(FetchError::Version { found: reply.version, wanted });
        }
        if !checksum::matches(replica, reply.offset.into(), piece, &reply.checksums) {
            if std::mem::replace(&mut self.verify_at_source, true) {
                return Err(StoreError::DamagedOnTheWay { part: replica }.into());
            }
            return Ok(false);
        }
        self.verify_at_source = false;
        if !self.patch.as_mut().is_some_and(|patch| patch.take(reply.offset, piece)) {
            return Err(FetchError::Short);
        }
        self.append_patched()
    }

    /// Appends the current span once the patches are fully applied.
    fn append_patched(&mut self) -> Result<bool, FetchError> {
        match self.patch.as_mut().filter(|patch| patch.source().is_none()).map(Patches::finish) {
            Some(span) => self.append_decoded(&span),
            None => Ok(false),
        }
    }
}
