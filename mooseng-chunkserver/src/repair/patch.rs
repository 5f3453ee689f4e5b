//! Applies a patch, the bytes written since a chunk was encoded, to data decoded from shards
//! (`docs/design/erasure-coding.md`). Does no I/O.

use mooseng_protocol::convert::{self, BadMessage};
use mooseng_protocol::pb;
use mooseng_types::{ByteRanges, ChunkId, ReplicaId};

/// Bytes per read request.
const READ_LENGTH: u32 = 256 << 10;

/// A patch, and the span of the chunk to which it is being applied.
#[derive(Debug)]
pub(crate) struct Patch {
    source: pb::PatchSource,
    patched: ByteRanges,
    span: Option<Span>,
}

#[derive(Debug)]
struct Span {
    /// The span's offset in the chunk.
    from: u32,
    bytes: Vec<u8>,
    /// The patched ranges still to fetch.
    missing: ByteRanges,
}

impl Patch {
    /// Reads the patch description from a command.
    pub(crate) fn new(source: pb::PatchSource) -> Result<Self, BadMessage> {
        let patched = convert::ranges(&source.patched)?;
        if source.addresses.is_empty() {
            return Err(BadMessage { field: "addresses" });
        }
        Ok(Self { source, patched, span: None })
    }

    /// Whether a span that ends at `end` is the last one.
    pub(crate) fn is_last(&self, end: u64, shards_have_ended: bool) -> bool {
        end >= self.end() && (shards_have_ended || end >= self.source.below_length.into())
    }

    /// The end of the last byte that was written.
    fn end(&self) -> u64 {
        self.patched.last().map_or(0, |range| range.end.into())
    }

    /// Starts the next span of up to `max_length` bytes, with `decoded` decoded from the shards.
    pub(crate) fn begin(&mut self, from: u64, decoded: &[u8], max_length: u64) {
        let clamp = |end: u64| end.clamp(from, from + max_length) - from;
        let below = usize::try_from(clamp(self.source.below_length.into())).unwrap_or(usize::MAX);
        let mut bytes = decoded[..decoded.len().min(below)].to_vec();
        bytes.resize(bytes.len().max(clamp(self.end()) as usize), 0);
        let (from, end) = (from as u32, (from + bytes.len() as u64) as u32);
        let missing = self.patched.overlapping(from..end);
        let missing = missing.map(|range| range.start.max(from)..range.end.min(end)).collect();
        self.span = Some(Span { from, bytes, missing });
    }

    /// Returns the address to read from, if the span still lacks patch data.
    pub(crate) fn source(&self) -> Option<&str> {
        let is_missing = self.span.as_ref().is_some_and(|span| !span.missing.is_empty());
        self.source.addresses.first().filter(|_| is_missing).map(String::as_str)
    }

    /// Moves on to the next server that has the patch. Returns `false` if there is none.
    pub(crate) fn drop_source(&mut self) -> bool {
        let has_another = self.source.addresses.len() > 1;
        if has_another {
            self.source.addresses.remove(0);
        }
        has_another
    }

    /// The version that the source must have.
    pub(crate) fn version(&self) -> u32 {
        self.source.version
    }

    /// Returns the id of the copy to read.
    pub(crate) fn replica(&self) -> ReplicaId {
        ReplicaId::full_copy(ChunkId::from_raw(self.source.chunk))
    }

    /// Builds the next read request.
    pub(crate) fn request(&self) -> Option<pb::ReadChunkRequest> {
        let next = self.span.as_ref()?.missing.first()?;
        Some(pb::ReadChunkRequest {
            token: self.source.token.clone(),
            chunk: self.source.chunk,
            version: self.source.version,
            offset: next.start,
            length: (next.end - next.start).min(READ_LENGTH),
            whole: true,
            ..Default::default()
        })
    }

    /// Applies the source's bytes at `offset`. Returns `false` if they lack the requested data.
    pub(crate) fn take(&mut self, offset: u32, piece: &[u8]) -> bool {
        let Some(span) = &mut self.span else { return false };
        let Some(next) = span.missing.first().cloned() else { return false };
        let end = next.end.min(offset.saturating_add(piece.len() as u32));
        if offset > next.start || end <= next.start {
            return false;
        }
        let new = &piece[(next.start - offset) as usize..(end - offset) as usize];
        span.bytes[(next.start - span.from) as usize..][..new.len()].copy_from_slice(new);
        span.missing.remove(next.start..end);
        true
    }

    /// Returns the patched span.
    pub(crate) fn finish(&mut self) -> Vec<u8> {
        self.span.take().map_or_else(Vec::new, |span| span.bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn patch_overlays_base_and_zero_fills_gaps(
            below in prop::collection::vec(1..9u8, 0..500),
            cut in 0..600u32,
            written in prop::collection::vec((0..900u32, 1..200u32), 0..9),
            max_length in 1..300usize,
            reply_length in 1..99usize,
        ) {
            let patched: ByteRanges = written.iter().map(|(from, length)| *from..from + length).collect();
            let copy: Vec<u8> = (0..1200).map(|at| 100 + (at % 99) as u8).collect();
            let mut wanted = below.clone();
            wanted.truncate(cut as usize);
            for range in patched.iter() {
                wanted.resize(wanted.len().max(range.end as usize), 0);
                let range = range.start as usize..range.end as usize;
                wanted[range.clone()].copy_from_slice(&copy[range]);
            }

            let source = pb::PatchSource {
                addresses: vec!["s1".into()],
                patched: convert::ranges_to_wire(&patched),
                below_length: cut,
                ..Default::default()
            };
            let mut patch = Patch::new(source).unwrap();
            let mut output = Vec::new();
            let mut is_last = false;
            while !is_last {
                let from = output.len().min(below.len());
                is_last = patch.is_last((output.len() + max_length) as u64, from + max_length >= below.len());
                let decoded = &below[from..(from + max_length).min(below.len())];
                patch.begin(output.len() as u64, decoded, max_length as u64);
                while let Some(request) = patch.request() {
                    prop_assert!(patch.source().is_some());
                    // A server may send more or less than requested.
                    let from = request.offset as usize / 7 * 7;
                    let to = (request.offset + request.length) as usize;
                    prop_assert!(patch.take(from as u32, &copy[from..to.min(request.offset as usize + reply_length)]));
                }
                let span = patch.finish();
                prop_assert!(is_last || span.len() == max_length, "a gap");
                output.extend(span);
            }
            prop_assert_eq!(output, wanted);
        }
    }
}
