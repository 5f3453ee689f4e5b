//! The plan of a read: which bytes are zeros, which are in memory, and which servers have the rest. Pure.

use bytes::Bytes;
use mooseng_types::Code;
use mooseng_types::geometry::ChunkExtent;

use super::piece::{self, Piece};
use crate::pure::chunk::{ChunkRef, Located, Placement};

/// Where the bytes of one chunk are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// The chunk's identity and token.
    pub chunk: ChunkRef,
    /// The servers that have the chunk, in read order.
    pub servers: Vec<Placement>,
    /// The number of leading servers that are nearer than the rest; 0 if none is.
    pub nearest: usize,
    /// Beyond this length the chunk reads as zero, whatever a copy holds.
    pub valid_length: u64,
    /// This client has unsynced writes, so a copy that may have lost them must not be read.
    pub intact: bool,
    /// The copies may differ, so a reader must try `servers` in the given order.
    pub in_order: bool,
    /// The erasure code, with servers in shard order; `None` for full copies.
    pub code: Option<Code>,
}

impl Source {
    /// Builds the source from a location that the masters reported.
    pub(crate) fn of(located: &Located) -> Self {
        Self {
            chunk: located.chunk.clone(),
            servers: located.servers.clone(),
            nearest: located.nearest,
            valid_length: located.valid_length,
            intact: false,
            in_order: located.differs,
            code: located.code,
        }
    }

    /// Whether a replica of this version has the bytes to read. A newer copy of a chunk does. A shard of another
    /// version belongs to another layout: the same index then holds different blocks, under checksums that are valid
    /// all the same.
    #[must_use]
    pub fn accepts(&self, version: u32) -> bool {
        match self.code {
            Some(_) => version == self.chunk.version.raw(),
            None => version >= self.chunk.version.raw(),
        }
    }
}

/// One segment of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Span {
    /// Zeros.
    Zeros(u64),
    /// These bytes.
    Here(Bytes),
    /// Bytes of a chunk.
    Copies(ChunkExtent, Source),
}

/// A read plan: consecutive spans, overlaid with dirty pieces.
#[derive(Debug)]
pub struct Plan {
    /// The start offset.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
    /// The stored data, in file order. Empty if the pieces in `over` cover the whole range.
    pub base: Vec<Span>,
    /// Written data that the chunkservers have not acknowledged yet. It replaces the bytes of `base`.
    pub over: Vec<Piece>,
}

impl Plan {
    /// Returns the single source of the whole range; `None` if there are several, if dirty data overlays the range, or
    /// if no server is needed.
    #[must_use]
    pub fn only_source(&self) -> Option<&Source> {
        match &self.base[..] {
            [Span::Copies(_, source)] if self.over.is_empty() => Some(source),
            _ => None,
        }
    }

    /// The source of the stored bytes, if one source has all `length` of them. Dirty data over them makes no difference.
    #[must_use]
    pub fn source_of(&self, length: u64) -> Option<&Source> {
        match &self.base[..] {
            [Span::Copies(_, source)] if self.length == length => Some(source),
            _ => None,
        }
    }

    /// Overlays the pieces on the base data.
    #[must_use]
    pub fn finish(&self, base: Bytes) -> Bytes {
        if self.over.is_empty() {
            return base;
        }
        let mut bytes = base.to_vec();
        bytes.resize(self.length as usize, 0);
        piece::apply(&self.over, self.offset, &mut bytes);
        bytes.into()
    }
}
