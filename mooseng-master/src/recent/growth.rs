//! The files whose last commits have only added to their end.

use std::collections::BTreeMap;

use mooseng_meta::CommittedChunk;
use mooseng_types::{Attributes, InodeId};

/// The files in each of two generations.
const FILES_MAX: usize = 1 << 15;

/// A range of content versions of a file, in which the content of each is a prefix of the next.
#[derive(Clone, Copy, Debug)]
struct Run {
    first: u64,
    last: u64,
    /// The file's length at version `last`.
    size: u64,
}

/// The runs, by file. When `young` is full it replaces `old`, which forgets the files that have not grown since.
#[derive(Debug, Default)]
pub(crate) struct Growth {
    young: BTreeMap<InodeId, Run>,
    old: BTreeMap<InodeId, Run>,
}

/// Whether a commit leaves the first `size` bytes as they are. Clients of earlier releases name whole blocks, so their
/// appends qualify only if they start at a block boundary.
fn only_extends(chunks: &[CommittedChunk], size: u64) -> bool {
    chunks.iter().all(|chunk| {
        let is_beyond = |start: u32| chunk.index.start() + u64::from(start) >= size;
        chunk.blocks.as_ref().is_some_and(|blocks| {
            blocks.written.iter().chain(blocks.punched.iter()).all(|range| is_beyond(range.start))
        })
    })
}

impl Growth {
    fn run(&self, inode: InodeId) -> Option<Run> {
        self.young.get(&inode).or_else(|| self.old.get(&inode)).copied()
    }

    fn set(&mut self, inode: InodeId, run: Run) {
        if self.young.len() >= FILES_MAX {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(inode, run);
    }

    /// Records a file's attributes before a commit is proposed. A new file is not worth a record.
    pub(crate) fn expect(&mut self, before: &Attributes, chunks: &[CommittedChunk]) {
        if before.size > 0 && only_extends(chunks, before.size) {
            self.set(
                before.inode,
                Run { first: self.since(before), last: before.content_version, size: before.size },
            );
        }
    }

    /// Records an applied commit.
    pub(crate) fn committed(&mut self, after: &Attributes, chunks: &[CommittedChunk]) {
        let continues = |run: &Run| run.last + 1 == after.content_version && only_extends(chunks, run.size);
        // A commit without chunks need not raise the content version, so another kind of change may have raised it.
        let is_raised_by_commit = |run: &Run| !chunks.is_empty() && after.size >= run.size;
        if let Some(run) = self.run(after.inode).filter(continues).filter(is_raised_by_commit) {
            self.set(after.inode, Run { last: after.content_version, size: after.size, ..run });
        }
    }

    /// Returns the earliest content version that is known to be a prefix of the present one.
    pub(crate) fn since(&self, present: &Attributes) -> u64 {
        let run = self.run(present.inode).filter(|run| run.last == present.content_version);
        run.map_or(present.content_version, |run| run.first)
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::allocation::BlockChanges;
    use mooseng_types::{ByteRanges, ChunkId, ChunkIndex, ChunkVersion, FileKind};

    use super::*;

    fn attr(version: u64, size: u64) -> Attributes {
        Attributes::new(InodeId::from_raw(7), FileKind::File)
            .with(|attr| (attr.content_version, attr.size) = (version, size))
    }

    /// Commits a range after this version and size, and returns since when the file has only grown.
    fn commit(growth: &mut Growth, (version, size): (u64, u64), range: std::ops::Range<u32>) -> u64 {
        let after = attr(version + 1, size.max(range.end.into()));
        let chunks = [CommittedChunk {
            index: ChunkIndex::from_raw(0),
            chunk: ChunkId::from_raw(1),
            version: ChunkVersion::from_raw(1),
            release: false,
            opens_tail: false,
            written: ByteRanges::new(),
            blocks: Some(BlockChanges::new([range].into_iter().collect(), ByteRanges::new())),
        }];
        growth.expect(&attr(version, size), &chunks);
        growth.committed(&after, &chunks);
        growth.since(&after)
    }

    #[test]
    fn any_other_change_ends_a_run() {
        let mut growth = Growth::default();
        assert_eq!(commit(&mut growth, (5, 100), 100..110), 5);
        assert_eq!(commit(&mut growth, (6, 110), 200..210), 5);
        assert_eq!(commit(&mut growth, (7, 210), 209..220), 8, "an overwrite of one byte");
        assert_eq!(commit(&mut growth, (8, 220), 220..230), 8);
        assert_eq!(growth.since(&attr(10, 50)), 10, "a truncation");
        assert_eq!(commit(&mut growth, (10, 50), 50..300), 10);
    }
}
