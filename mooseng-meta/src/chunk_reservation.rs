//! Chunk reservations: ids and servers for small chunks that a client writes before a file refers to them
//! (`docs/design/small-files.md`).

use mooseng_types::{ChunkId, ChunkVersion, ClassId, ServerId, SessionId};

/// The most ids in a reservation. Its first id is a multiple of this value, so any id leads to its row.
pub const RESERVED_CHUNKS_MAX: u32 = 256;
/// The most reservations of one session. A further one ends the oldest.
pub const CHUNK_RESERVATIONS_MAX: usize = 64;
/// The maximum length of a reserved chunk.
pub const PACKED_BYTES_MAX: u32 = 1 << 20;
/// The version of every reserved chunk.
pub const RESERVED_VERSION: ChunkVersion = ChunkVersion::from_raw(1);

/// The bytes of a bitmap with one bit for each id.
pub(crate) const BITMAP_BYTES: usize = RESERVED_CHUNKS_MAX as usize / 8;

/// A range of chunk ids that one session may commit, each once.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkReservation {
    /// The session that holds it.
    pub session: SessionId,
    /// The class that its servers were chosen for.
    pub class: ClassId,
    /// A hash of the class's definition at that time.
    pub(crate) class_hash: u64,
    /// The servers of every chunk.
    pub servers: Vec<ServerId>,
    /// The number of ids.
    pub count: u32,
    /// The positions that were committed. Their chunks may have been deleted since.
    pub(crate) committed: [u8; BITMAP_BYTES],
}

impl ChunkReservation {
    /// Whether the id at this position is reserved and has not been committed.
    pub(crate) fn is_open(&self, position: u32) -> bool {
        position < self.count && self.committed[position as usize / 8] & 1 << (position % 8) == 0
    }

    pub(crate) fn mark_committed(&mut self, position: u32) {
        self.committed[position as usize / 8] |= 1 << (position % 8);
    }

    /// Returns the uncommitted ids with their positions, given the first id.
    pub(crate) fn open_ids(&self, first: ChunkId) -> impl Iterator<Item = (u32, ChunkId)> {
        let id = move |position| (position, ChunkId::from_raw(first.raw() + u64::from(position)));
        (0..self.count).filter(|position| self.is_open(*position)).map(id)
    }
}

/// Returns the first id of the only reservation that can contain `chunk`, and the chunk's position in it.
pub(crate) fn position_of(chunk: ChunkId) -> (ChunkId, u32) {
    let position = chunk.raw() % u64::from(RESERVED_CHUNKS_MAX);
    (ChunkId::from_raw(chunk.raw() - position), position as u32)
}

/// A reservation that its session no longer needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReturnedChunks {
    /// Its first id.
    pub first: ChunkId,
    /// The number of leading ids that may have copies.
    pub used: u32,
}

/// The first ids of a session's reservations, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct SessionReservations(pub(crate) Vec<ChunkId>);
