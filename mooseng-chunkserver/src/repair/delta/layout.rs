//! The layout of a chunk that is cloned: which copy, data shard or patch stores each byte, and where. A *patch* holds
//! the bytes that were written over shared data, and hides what lies below it.

use bytes::Bytes;
use mooseng_protocol::{convert, schema};
use mooseng_types::{ByteRanges, ReplicaId};

use super::BLOCK;

/// A copy, data shard or patch.
#[derive(Debug)]
pub(super) struct Replica {
    pub(super) id: ReplicaId,
    pub(super) version: u32,
    pub(super) token: Bytes,
    /// The servers that have it. The first is read.
    pub(super) addresses: Vec<String>,
    /// It is given up after this many more failures.
    pub(super) attempts_left: usize,
    /// It must have this length. Beyond its end it reads as zeros.
    pub(super) length_min: u32,
}

impl Replica {
    fn new(id: ReplicaId, version: u32, token: &Bytes, addresses: Vec<String>) -> Self {
        Self { id, version, token: token.clone(), attempts_left: addresses.len(), addresses, length_min: 0 }
    }
}

/// An offset in one of a list of replicas.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) replica: usize,
    pub(super) offset: u32,
}

/// Maps the offsets of a chunk to places.
#[derive(Debug)]
pub(super) struct Layout {
    /// The position in the list of replicas of the full copy, or of the first data shard. The blocks are striped over
    /// `width` replicas from there (1 for a full copy), and the patches follow those in the list.
    first: usize,
    width: u32,
    /// The valid bytes of the stripes.
    length: u32,
    /// The ranges of each patch, the lowest first.
    patches: Vec<ByteRanges>,
}

impl Layout {
    /// Reads a clone's command, and appends its replicas to the list. Returns `None` if it is invalid.
    pub(super) fn of(command: &schema::CopyChunk, replicas: &mut Vec<Replica>) -> Option<Self> {
        let first = replicas.len();
        let width = command.data_parts.max(1);
        let mut layout = Self { first, width, length: command.length, patches: Vec::new() };
        let replica = |index, addresses| {
            let id = convert::replica(command.source_chunk, index).ok()?;
            Some(Replica::new(id, command.made_of, &command.token, addresses))
        };
        if command.data_parts == 0 {
            let addresses = std::iter::once(&command.source).chain(&command.fallbacks);
            replicas.push(replica(0, addresses.cloned().collect())?);
        }
        for index in 1..=command.data_parts {
            let holders = command.parts.iter().filter(|shard| shard.index == index);
            replicas.push(replica(index, holders.map(|shard| shard.address.clone()).collect())?);
        }
        layout.length =
            command.patch.as_ref().map_or(layout.length, |patch| patch.below_length.min(layout.length));
        for patch in command.patch.iter().chain(&command.upper_patches) {
            let mut patched = convert::ranges(&patch.patched).ok()?;
            patched.remove(command.length..u32::MAX);
            let id = convert::replica(patch.chunk, 0).ok()?;
            replicas.push(Replica {
                length_min: patched.last().map_or(0, |range| range.end),
                ..Replica::new(id, patch.version, &patch.token, patch.addresses.clone())
            });
            layout.patches.push(patched);
        }
        Some(layout)
    }

    /// Returns where the byte at `offset` is stored, and the end of its run. The place is `None` for a zero that is not
    /// stored. The run consists of the following bytes of the block that are stored adjacently, or are such zeros too.
    pub(super) fn locate(&self, offset: u32) -> (Option<Place>, u32) {
        let block = offset / BLOCK;
        let mut end = (block + 1) * BLOCK;
        // The topmost patch that has the byte wins. A patch that begins later ends the run of whatever lies below it.
        for (number, patched) in self.patches.iter().enumerate().rev() {
            match patched.overlapping(offset..end).next() {
                Some(range) if range.start <= offset => {
                    let replica = self.first + self.width as usize + number;
                    return (Some(Place { replica, offset }), end.min(range.end));
                }
                Some(range) => end = range.start,
                None => {}
            }
        }
        if offset >= self.length {
            return (None, end);
        }
        let replica = self.first + (block % self.width) as usize;
        (Some(Place { replica, offset: block / self.width * BLOCK + offset % BLOCK }), end.min(self.length))
    }
}
