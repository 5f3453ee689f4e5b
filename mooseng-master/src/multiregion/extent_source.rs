//! Describes where the bytes of one extent are, so that a chunkserver can copy them into a chunk with another id. An
//! *extent* is a file's data at one chunk index.

use mooseng_types::{ByteRanges, ChunkId, ChunkVersion, Code};

/// The stored form of an extent. It holds no token: the leader that sends the command signs them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ExtentSource {
    /// The chunk to read. With patches, this is the chunk underneath them.
    pub(crate) chunk: ChunkId,
    /// The version that every piece must have.
    pub(crate) version: ChunkVersion,
    /// The valid bytes of the extent; no more are copied.
    pub(crate) length: u32,
    pub(crate) replicas: SourceReplicas,
    /// The patches over the chunk, the lowest first.
    pub(crate) patches: Vec<Patch>,
}

/// What a clone stores of its source.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CloneScope {
    Whole,
    /// Nothing if few blocks differ from its base; the server then reports those. Otherwise everything.
    WholeUnlessSimilar,
    /// These ranges, as a patch.
    Only(ByteRanges),
}

impl CloneScope {
    /// Returns the scope of a patch with these ranges, or of a whole chunk.
    pub(crate) fn of(ranges: Option<ByteRanges>) -> Self {
        ranges.map_or(Self::Whole, Self::Only)
    }
}

/// The servers that can supply an extent, by address, in order of preference.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SourceReplicas {
    /// Each has a full copy.
    Copies(Vec<String>),
    /// Each has the shard with the given index. At least as many as the code has data shards are needed.
    Shards { code: Code, shards: Vec<(String, u8)> },
}

/// A patch overlaid on the chunk from which a full copy is made.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Patch {
    pub(crate) chunk: ChunkId,
    pub(crate) version: ChunkVersion,
    /// Servers that hold the patch; any one suffices.
    pub(crate) addresses: Vec<String>,
    /// The valid ranges of the patch.
    pub(crate) patched: ByteRanges,
    /// The number of valid bytes in the underlying chunk.
    pub(crate) below_length: u32,
}

impl ExtentSource {
    /// Whether it lists enough servers to be read.
    pub(crate) fn is_readable(&self) -> bool {
        self.patches.iter().all(|patch| !patch.addresses.is_empty())
            && match &self.replicas {
                SourceReplicas::Copies(addresses) => !addresses.is_empty(),
                SourceReplicas::Shards { code, shards } => shards.len() >= code.data().into(),
            }
    }

    /// Returns the servers that have a full copy.
    pub(crate) fn copies(&self) -> &[String] {
        match &self.replicas {
            SourceReplicas::Copies(addresses) => addresses,
            SourceReplicas::Shards { .. } => &[],
        }
    }

    /// Moves the address `own` to the front of the lists of copies and patches, so that this server reads its own disk.
    pub(crate) fn preferring(mut self, own: &str) -> Self {
        if let SourceReplicas::Copies(addresses) = &mut self.replicas {
            addresses.sort_by_key(|address| address != own);
        }
        for patch in &mut self.patches {
            patch.addresses.sort_by_key(|address| address != own);
        }
        self
    }

    /// Moves the first `steps` servers of each list to its end, to spread the load and to vary retries.
    pub(crate) fn rotated(mut self, steps: usize) -> Self {
        fn rotate<T>(list: &mut [T], steps: usize) {
            list.rotate_left(steps % list.len().max(1));
        }
        match &mut self.replicas {
            SourceReplicas::Copies(addresses) => rotate(addresses, steps),
            SourceReplicas::Shards { shards, .. } => rotate(shards, steps),
        }
        for patch in &mut self.patches {
            rotate(&mut patch.addresses, steps);
        }
        self
    }
}
