//! Applies a stack of patches to the data of the chunk underneath them, and keeps only some ranges if the result is a
//! patch too (`docs/design/patches.md`). Does no I/O.
//!
//! A *patch* is a chunk that stores only some ranges, and hides those ranges of whatever lies below it. The *base* is
//! the chunk underneath all patches. The result is built one *span* at a time: the range that one read of the base
//! covers.

use std::ops::Range;

use mooseng_protocol::convert::{self, BadMessage};
use mooseng_protocol::{pb, schema};
use mooseng_types::{ByteRanges, ChunkId, ReplicaId};

/// Bytes per read request.
const READ_LENGTH: u32 = 256 << 10;

/// The patches of a command, and the span of the chunk to which they are being applied.
#[derive(Debug)]
pub(crate) struct Patches {
    /// Each with the ranges that the result takes from it.
    sources: Vec<(pb::PatchSource, ByteRanges)>,
    /// The ranges that the result takes from the chunk underneath.
    from_base: ByteRanges,
    /// The result has at least this length.
    end: u32,
    /// Whether the result is a patch, which ends at `end`.
    is_partial: bool,
    span: Option<Span>,
}

#[derive(Debug)]
struct Span {
    /// The span's offset in the chunk.
    from: u32,
    bytes: Vec<u8>,
    /// The ranges still to fetch, by the index of their source. No entry is empty, and the last one is read next.
    missing: Vec<(usize, ByteRanges)>,
}

/// Returns the parts of some ranges that lie within another.
fn within(ranges: &ByteRanges, bounds: Range<u32>) -> ByteRanges {
    if bounds.is_empty() {
        return ByteRanges::new();
    }
    ranges
        .overlapping(&bounds)
        .map(|range| range.start.max(bounds.start)..range.end.min(bounds.end))
        .collect()
}

impl Patches {
    /// Reads a command. Returns `None` if the result is simply the chunk that it names.
    pub(crate) fn of(command: &schema::CopyChunk) -> Result<Option<Self>, BadMessage> {
        let only = convert::ranges(&command.only)?;
        let is_partial = !only.is_empty();
        if command.patch.is_none() && !is_partial {
            return Ok(None);
        }
        let mut end = only.last().map_or(0, |range| range.end);
        let mut wanted = if is_partial { only } else { std::iter::once(0..u32::MAX).collect() };
        let mut sources = Vec::new();
        // An upper patch hides what lies below it. So from the top down, each takes its share of what is still wanted.
        for source in command.patch.iter().chain(&command.upper_patches).rev() {
            if source.addresses.is_empty() {
                return Err(BadMessage { field: "addresses" });
            }
            let taken: ByteRanges = convert::ranges(&source.patched)?.intersection(&wanted).collect();
            for range in taken.iter() {
                wanted.remove(range.clone());
            }
            end = end.max(taken.last().map_or(0, |range| range.end));
            sources.push((source.clone(), taken));
        }
        // The base supplies what is left, but only up to the length that the lowest patch gives for it.
        let from_base =
            within(&wanted, 0..command.patch.as_ref().map_or(u32::MAX, |patch| patch.below_length));
        Ok(Some(Self { sources, from_base, end, is_partial, span: None }))
    }

    /// Whether the result is a patch.
    pub(crate) fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Whether a span can be built without reading the chunk underneath. Every fetch must end with a reply, so the last
    /// span is built that way only if it reads a patch.
    pub(crate) fn skips_base(&self, span: Range<u64>) -> bool {
        let span = span.start as u32..span.end as u32;
        let has_request = || self.sources.iter().any(|(_, taken)| taken.overlaps(&span));
        self.is_partial && !self.from_base.overlaps(&span) && (span.end < self.end || has_request())
    }

    /// Whether a span that ends at `end` is the last one.
    pub(crate) fn is_last(&self, end: u64, base_has_ended: bool) -> bool {
        let base_end = self.from_base.last().map_or(0, |range| range.end);
        end >= self.end.into() && (base_has_ended || end >= base_end.into())
    }

    /// Starts the next span of up to `max_length` bytes, given those of the chunk underneath.
    pub(crate) fn begin(&mut self, from: u64, base: &[u8], max_length: u64) {
        let limit = (from + max_length) as u32;
        let from = from as u32;
        let from_base = within(&self.from_base, from..from + base.len() as u32);
        // The span reaches to the end of the patched ranges, as far as `limit` allows, or else to that of the base's
        // bytes.
        let end = self.end.clamp(from, limit).max(from_base.last().map_or(0, |range| range.end));
        let mut bytes = vec![0; (end - from) as usize];
        for range in from_base {
            let range = (range.start - from) as usize..(range.end - from) as usize;
            bytes[range.clone()].copy_from_slice(&base[range]);
        }
        let missing = self.sources.iter().map(|(_, taken)| within(taken, from..end)).enumerate();
        let missing = missing.filter(|(_, ranges)| !ranges.is_empty()).collect();
        self.span = Some(Span { from, bytes, missing });
    }

    /// Returns the patch that is read next, and what the span lacks of it.
    fn next(&self) -> Option<(&pb::PatchSource, &ByteRanges)> {
        let (index, missing) = self.span.as_ref()?.missing.last()?;
        Some((&self.sources[*index].0, missing))
    }

    /// Returns the address to read from, if the span still lacks patch data.
    pub(crate) fn source(&self) -> Option<&str> {
        let (patch, _) = self.next()?;
        patch.addresses.first().map(String::as_str)
    }

    /// Moves on to the next server that has the patch. Returns `false` if there is none.
    pub(crate) fn drop_source(&mut self) -> bool {
        let Some((index, _)) = self.span.as_ref().and_then(|span| span.missing.last()) else { return false };
        let addresses = &mut self.sources[*index].0.addresses;
        let has_another = addresses.len() > 1;
        if has_another {
            addresses.remove(0);
        }
        has_another
    }

    /// Returns the copy that is read next, and the version that it must have.
    pub(crate) fn replica(&self) -> Option<(ReplicaId, u32)> {
        let (source, _) = self.next()?;
        Some((ReplicaId::full_copy(ChunkId::from_raw(source.chunk)), source.version))
    }

    /// Builds the next read request. It covers the following ranges of the same patch too, if they are near.
    pub(crate) fn request(&self) -> Option<pb::ReadChunkRequest> {
        let (source, missing) = self.next()?;
        let offset = missing.first()?.start;
        let end = within(missing, offset..offset + READ_LENGTH).last()?.end;
        Some(pb::ReadChunkRequest {
            token: source.token.clone(),
            chunk: source.chunk,
            version: source.version,
            offset,
            length: end - offset,
            whole: true,
            ..Default::default()
        })
    }

    /// Applies the source's bytes at `offset`. Returns `false` if they lack the start of the requested data.
    pub(crate) fn take(&mut self, offset: u32, piece: &[u8]) -> bool {
        let Some(Span { from, bytes, missing: by_source }) = &mut self.span else { return false };
        let Some((_, missing)) = by_source.last_mut() else { return false };
        let received = offset..offset.saturating_add(piece.len() as u32);
        if !missing.first().is_some_and(|next| received.contains(&next.start)) {
            return false;
        }
        for range in within(missing, received.clone()) {
            let new = &piece[(range.start - offset) as usize..(range.end - offset) as usize];
            bytes[(range.start - *from) as usize..][..new.len()].copy_from_slice(new);
        }
        missing.remove(received);
        by_source.retain(|(_, ranges)| !ranges.is_empty());
        true
    }

    /// Returns the patched span.
    pub(crate) fn finish(&mut self) -> Vec<u8> {
        match self.span.take() {
            Some(span) => span.bytes,
            None => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ranges() -> impl Strategy<Value = ByteRanges> {
        let range = (0..900u32, 1..200u32).prop_map(|(from, length)| from..from + length);
        prop::collection::vec(range, 0..6).prop_map(ByteRanges::from_iter)
    }

    fn copy_of(patch: u64) -> Vec<u8> {
        (0..1200).map(|at| (20 + patch * 50 + at % 49) as u8).collect()
    }

    proptest! {
        #[test]
        fn newest_patch_wins_and_everything_else_is_zero(
            below in prop::collection::vec(1..9u8, 0..500),
            cut in 0..600u32,
            stack in prop::collection::vec(ranges(), 1..5),
            only in prop_oneof![Just(ByteRanges::new()), ranges()],
            max_length in 1..300usize,
            reply_length in 1..99usize,
        ) {
            let mut wanted = below.clone();
            wanted.truncate(cut as usize);
            for (number, range) in (0..).zip(&stack).flat_map(|(number, ranges)| ranges.iter().map(move |range| (number, range))) {
                wanted.resize(wanted.len().max(range.end as usize), 0);
                let range = range.start as usize..range.end as usize;
                wanted[range.clone()].copy_from_slice(&copy_of(number)[range]);
            }
            if let Some(last) = only.last() {
                wanted.resize(last.end as usize, 0);
                (0..).zip(&mut wanted).filter(|(at, _)| !only.contains(at)).for_each(|(_, byte)| *byte = 0);
            }

            let mut sources = (0..).zip(&stack).map(|(chunk, patched)| pb::PatchSource {
                addresses: vec!["s1".into()],
                chunk,
                patched: convert::ranges_to_wire(patched),
                below_length: cut,
                ..Default::default()
            });
            let patch = sources.next();
            let only = convert::ranges_to_wire(&only);
            let command = schema::CopyChunk { patch, upper_patches: sources.collect(), only, ..Default::default() };
            let mut patches = Patches::of(&command).unwrap().unwrap();
            let mut output = Vec::new();
            let mut is_last = false;
            while !is_last {
                let span = output.len() as u64..(output.len() + max_length) as u64;
                let from = output.len().min(below.len());
                let skips = patches.skips_base(span.clone());
                is_last = patches.is_last(span.end, !skips && from + max_length >= below.len());
                let base = if skips { &[] } else { &below[from..(from + max_length).min(below.len())] };
                patches.begin(span.start, base, max_length as u64);
                prop_assert!(!(skips && is_last) || patches.request().is_some(), "the fetch ends without a reply");
                while let Some(request) = patches.request() {
                    prop_assert!(patches.source().is_some());
                    // A server may send more or less than requested.
                    let from = request.offset as usize / 7 * 7;
                    let to = ((request.offset + request.length) as usize).min(request.offset as usize + reply_length);
                    prop_assert!(patches.take(from as u32, &copy_of(request.chunk)[from..to]));
                }
                let span = patches.finish();
                prop_assert!(is_last || span.len() == max_length, "a gap");
                output.extend(span);
            }
            prop_assert_eq!(output, wanted);
        }
    }
}
