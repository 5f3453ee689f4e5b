//! Patches: writes to an erasure-coded or shared chunk go to full copies that overlay it, and both together form the
//! chunk (docs/design/patches.md). Pure.

use std::sync::Arc;

use mooseng_types::geometry::ChunkExtent;
use mooseng_types::{ByteRanges, CHUNK_SIZE, PATCH_RANGES_MAX};

use crate::pure::chunk::{Located, PatchBase};
use crate::pure::file::content::Location;
use crate::pure::file::plan::Source;
use crate::pure::file::plan::Span;

/// The patch that is written under a lease.
///
/// Only data synced on all copies is committed. A commit hides the base's data in the patched ranges, so a power cut
/// that took an unsynced patch would also lose data that had long been durable.
#[derive(Debug)]
pub(crate) struct Patch {
    below: Arc<Located>,
    /// A read did not find a chunk beneath the patch, which can be repaired and moved while the lease lasts.
    may_have_moved: bool,
    committed: ByteRanges,
    /// Ranges synced on all copies but not committed.
    synced: ByteRanges,
    /// Ranges acknowledged by every copy but not synced.
    confirmed: ByteRanges,
}

impl Patch {
    /// Creates the patch from the masters' state.
    pub(crate) fn new(below: PatchBase) -> Self {
        let synced = ByteRanges::new();
        let confirmed = ByteRanges::new();
        Self { below: below.chunk, may_have_moved: false, committed: below.patched, synced, confirmed }
    }

    /// Updates the base, which may have moved, when the lease is renewed.
    pub(crate) fn resume(&mut self, below: PatchBase) {
        self.below = below.chunk;
    }

    /// Records that this source could not be read.
    pub(crate) fn unreadable(&mut self, source: &Source) {
        self.may_have_moved |= self.below.includes(source.chunk.chunk);
    }

    /// Whether the chunks beneath the patch must be located again.
    pub(crate) fn may_have_moved(&self) -> bool {
        self.may_have_moved
    }

    /// Updates the chunks beneath the patch from a new location. That location may lack this patch, before its first
    /// commit, and any chunk that this patch hides.
    pub(crate) fn located(&mut self, place: &Location) {
        self.may_have_moved = false;
        if let Location::Copies(located) = place {
            self.below = Arc::new(relocated(&self.below, located));
        }
    }

    /// Records that every copy acknowledged this range of the chunk. A write to a committed range is an ordinary
    /// overwrite.
    pub(crate) fn confirm(&mut self, offset: u64, length: usize) {
        let end = (offset + length as u64).min(CHUNK_SIZE) as u32;
        let new: Vec<_> = self.committed.gaps(&(offset as u32..end)).collect();
        self.confirmed.extend(new);
    }

    /// Returns the ranges that a sync started now would cover.
    pub(crate) fn confirmed(&self) -> &ByteRanges {
        &self.confirmed
    }

    /// Marks these ranges as synced.
    pub(crate) fn sync(&mut self, covered: &ByteRanges) {
        pass_on(covered, &mut self.confirmed, &mut self.synced);
    }

    /// Returns the committable ranges.
    pub(crate) fn synced(&self) -> &ByteRanges {
        &self.synced
    }

    /// Marks these ranges as committed.
    pub(crate) fn commit(&mut self, written: &ByteRanges) {
        pass_on(written, &mut self.synced, &mut self.committed);
    }

    /// Drops the unsynced ranges after the copies lost them. The base data is still there.
    pub(crate) fn drop_confirmed(&mut self) {
        self.confirmed.clear();
    }

    /// Whether the patch has reached its maximum number of ranges.
    pub(crate) fn is_full(&self) -> bool {
        self.committed.len() + self.synced.len() + self.confirmed.len() >= PATCH_RANGES_MAX
    }

    /// Maps a range to its sources.
    pub(crate) fn spans(&self, extent: ChunkExtent, patch: &Source) -> Vec<Span> {
        let within = extent.offset as u32..(extent.offset + extent.length) as u32;
        let all = [&self.committed, &self.synced, &self.confirmed].into_iter();
        let patched = all.flat_map(|ranges| ranges.overlapping(within.clone())).cloned().collect();
        spans(extent, &patched, patch, &self.below)
    }
}

fn pass_on(ranges: &ByteRanges, from: &mut ByteRanges, to: &mut ByteRanges) {
    for range in ranges.iter() {
        from.remove(range.clone());
        to.insert(range.clone());
    }
}

/// Returns a stack whose chunks have the servers and versions that they have in `new`, unless those are older.
fn relocated(old: &Located, new: &Located) -> Located {
    let is_newer =
        |layer: &&Located| layer.chunk.chunk == old.chunk.chunk && layer.chunk.version >= old.chunk.version;
    let below = old.below.as_ref().map(|PatchBase { chunk, patched }| PatchBase {
        chunk: Arc::new(relocated(chunk, new)),
        patched: patched.clone(),
    });
    Located { below, valid_length: old.valid_length, ..new.stack().find(is_newer).unwrap_or(old).clone() }
}

/// Maps a range of a located chunk to the sources that store it.
pub(crate) fn located_spans(extent: ChunkExtent, located: &Located) -> Vec<Span> {
    match &located.below {
        Some(below) => spans(extent, &below.patched, &Source::of(located), &below.chunk),
        None => vec![Span::Copies(extent, Source::of(located))],
    }
}

/// Splits a range into the spans of a patch and those beneath it.
fn spans(extent: ChunkExtent, patched: &ByteRanges, patch: &Source, below: &Located) -> Vec<Span> {
    let within = extent.offset as u32..(extent.offset + extent.length) as u32;
    let part = |from: u32, to: u32| {
        (from < to).then(|| ChunkExtent { offset: from.into(), length: (to - from).into(), ..extent })
    };
    let beneath = |from, to| part(from, to).into_iter().flat_map(|gap| located_spans(gap, below));
    let mut spans = Vec::new();
    let mut at = within.start;
    for range in patched.overlapping(within.clone()) {
        let from = range.start.max(at);
        let to = range.end.min(within.end);
        spans.extend(beneath(at, from));
        spans.extend(part(from, to).map(|extent| Span::Copies(extent, patch.clone())));
        at = to;
    }
    spans.extend(beneath(at, within.end));
    spans
}

#[cfg(test)]
mod tests {
    use mooseng_types::{ChunkId, ChunkIndex, ChunkVersion};
    use proptest::prelude::*;

    use super::*;
    use crate::pure::chunk::ChunkRef;

    const LENGTH: usize = 100;

    fn located(chunk: u64) -> Located {
        let version = ChunkVersion::from_raw(1);
        Located {
            index: ChunkIndex::from_raw(0),
            chunk: ChunkRef { chunk: ChunkId::from_raw(chunk), version, token: bytes::Bytes::new() },
            valid_length: CHUNK_SIZE,
            servers: Vec::new(),
            nearest: 0,
            differs: false,
            code: None,
            below: None,
        }
    }

    fn over(chunk: u64, range: std::ops::Range<u32>, base: Located) -> Located {
        let below = PatchBase { chunk: Arc::new(base), patched: std::iter::once(range).collect() };
        Located { below: Some(below), ..located(chunk) }
    }

    /// Returns the offset, the chunk and the version of each span of the first bytes.
    fn sources(patch: &Patch) -> Vec<(u64, u64, u32)> {
        let extent = ChunkExtent { index: ChunkIndex::from_raw(0), offset: 0, length: LENGTH as u64 };
        let describe = |span| match span {
            Span::Copies(part, source) => (part.offset, source.chunk.chunk.raw(), source.chunk.version.raw()),
            other => panic!("{other:?}"),
        };
        patch.spans(extent, &Source::of(&located(9))).into_iter().map(describe).collect()
    }

    #[test]
    fn highest_patch_supplies_each_byte_and_a_stale_location_removes_none() {
        let stack = over(3, 20..40, over(2, 10..30, located(1)));
        let mut patch = Patch::new(PatchBase { chunk: Arc::new(stack), patched: ByteRanges::new() });
        patch.confirm(25, 5);
        let expected = |base| [(0, 1, base), (10, 2, 1), (20, 3, 1), (25, 9, 1), (30, 3, 1), (40, 1, base)];
        assert_eq!(sources(&patch), expected(1));

        patch.unreadable(&Source::of(&located(1)));
        assert!(patch.may_have_moved());
        let mut moved = located(1);
        moved.chunk.version = ChunkVersion::from_raw(2);
        patch.located(&Location::Copies(Arc::new(over(2, 10..30, moved))));
        assert_eq!(sources(&patch), expected(2));
    }

    #[derive(Debug, Clone, Copy)]
    enum Op {
        Confirm(usize, usize),
        BeginSync,
        EndSync,
        Commit,
        Lose,
    }

    /// The model state of a byte.
    #[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
    enum State {
        PatchBase,
        Confirmed,
        Synced,
        Committed,
    }

    fn ops() -> impl Strategy<Value = Op> {
        prop_oneof![
            4 => (0..LENGTH, 0..20usize).prop_map(|(from, length)| Op::Confirm(from, length.min(LENGTH - from))),
            1 => Just(Op::BeginSync),
            1 => Just(Op::EndSync),
            1 => Just(Op::Commit),
            1 => Just(Op::Lose),
        ]
    }

    proptest! {
        #[test]
        fn patch_range_is_readable_after_write_and_committable_after_sync(
            ops in prop::collection::vec(ops(), 0..60),
        ) {
            let below = PatchBase { chunk: Arc::new(located(1)), patched: ByteRanges::new() };
            let mut patch = Patch::new(below);
            let mut bytes = [State::PatchBase; LENGTH];
            let mut sync = None;
            for op in ops {
                match op {
                    Op::Confirm(from, length) => {
                        patch.confirm(from as u64, length);
                        for byte in &mut bytes[from..from + length] {
                            *byte = if *byte < State::Confirmed { State::Confirmed } else { *byte };
                        }
                    }
                    Op::BeginSync => sync = Some((patch.confirmed().clone(), bytes)),
                    Op::EndSync => {
                        let Some((covered, then)) = sync.take() else { continue };
                        patch.sync(&covered);
                        for (byte, _) in bytes.iter_mut().zip(then).filter(|(_, then)| *then == State::Confirmed) {
                            *byte = State::Synced;
                        }
                    }
                    Op::Commit => {
                        let written = patch.synced().clone();
                        patch.commit(&written);
                        bytes.iter_mut().filter(|byte| **byte == State::Synced).for_each(|byte| *byte = State::Committed);
                    }
                    Op::Lose => {
                        // A sync in flight fails in that case.
                        sync = None;
                        patch.drop_confirmed();
                        bytes.iter_mut().filter(|byte| **byte == State::Confirmed).for_each(|byte| *byte = State::PatchBase);
                    }
                }
                let extent = ChunkExtent { index: ChunkIndex::from_raw(0), offset: 3, length: LENGTH as u64 - 3 };
                let mut at = 3;
                for span in patch.spans(extent, &Source::of(&located(2))) {
                    let Span::Copies(part, source) = span else { panic!("{span:?}") };
                    prop_assert_eq!(part.offset, at);
                    for byte in &bytes[at as usize..(at + part.length) as usize] {
                        prop_assert_eq!(source.chunk.chunk.raw(), if *byte == State::PatchBase { 1 } else { 2 });
                    }
                    at += part.length;
                }
                prop_assert_eq!(at, LENGTH as u64);
            }
        }
    }
}
