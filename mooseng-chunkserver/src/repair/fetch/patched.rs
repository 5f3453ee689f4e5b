//! The parts of a fetch that apply patches to its source.
//!
//! The *base* is the chunk underneath all patches. The result is built one *span* at a time, which is the range that
//! one read of the base covers. The base's bytes come first, then the patches' bytes are read and laid over them, and
//! then the span is appended. `Patches::source` names a server for as long as the span still lacks bytes of a patch.

use mooseng_protocol::{checksum, pb};

use super::{Fetch, FetchError};
use crate::repair::patch::Patches;
use crate::store::StoreError;

impl Fetch {
    /// Whether the result is a patch, so that only some ranges are read.
    pub(crate) fn is_patch(&self) -> bool {
        self.patch.as_ref().is_some_and(Patches::is_partial)
    }

    /// Begins a span with the base's bytes, and appends it unless it needs bytes of a patch. Returns whether the copy
    /// is complete.
    pub(super) fn append_span(&mut self, decoded: &[u8], span_bytes: u64) -> Result<bool, FetchError> {
        if let Some(patch) = &mut self.patch {
            self.is_last = patch.is_last(self.length + span_bytes, self.is_last);
            patch.begin(self.length, decoded, span_bytes);
            return self.append_patched();
        }
        self.append_decoded(decoded)
    }

    /// If the result is itself a patch, some spans take no bytes from the base. This begins such spans without reading
    /// the base, and stops at the first span that needs a request to the base or to a patch.
    pub(super) fn skip_base(&mut self) -> Result<(), FetchError> {
        // A span can begin only while no piece of a range of shards has been gathered. A delta makes its own requests.
        while self.delta.is_none() && self.gathered.as_ref().is_none_or(|pieces| pieces.len() == 0) {
            let data_shards = self.gathered.as_ref().map_or(1, |pieces| u64::from(pieces.code().data()));
            let span_bytes =
                self.shard_range().map_or(self.read_length(), |(_, length)| length * data_shards);
            let span = self.length..self.length + span_bytes;
            let Some(patch) = &self.patch else { break };
            let awaits_patch_data = patch.source().is_some();
            if awaits_patch_data || !patch.skips_base(span) {
                break;
            }
            self.append_span(&[], span_bytes)?;
        }
        Ok(())
    }

    /// Verifies a piece of a patch, and applies it to the current span. Returns whether the copy is complete.
    pub(super) fn take_patch_piece(
        &mut self,
        reply: &pb::ReadChunkReply,
        piece: &[u8],
    ) -> Result<bool, FetchError> {
        // The caller has checked that the span awaits a patch, so neither error is expected.
        let patch = self.patch.as_mut().ok_or(FetchError::Code)?;
        let (replica, wanted) = patch.replica().ok_or(FetchError::Code)?;
        if reply.version != wanted {
            return Err(FetchError::Version { found: reply.version, wanted });
        }
        if !checksum::matches(replica, reply.offset.into(), piece, &reply.checksums) {
            if self.verify_at_source {
                return Err(StoreError::DamagedOnTheWay { part: replica }.into());
            }
            // The damage may be on the source's disk or in transit. The request is repeated, and the source verifies
            // it.
            self.verify_at_source = true;
            return Ok(false);
        }
        self.verify_at_source = false;
        let is_applied = patch.take(reply.offset, piece);
        if !is_applied {
            return Err(FetchError::Short);
        }
        self.append_patched()
    }

    /// Appends the current span, unless it still lacks bytes of a patch. Returns whether the copy is complete.
    fn append_patched(&mut self) -> Result<bool, FetchError> {
        let Some(patch) = &mut self.patch else { return Ok(false) };
        let awaits_patch_data = patch.source().is_some();
        if awaits_patch_data {
            return Ok(false);
        }
        let span = patch.finish();
        self.append_decoded(&span)
    }
}
