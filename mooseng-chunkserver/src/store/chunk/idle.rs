//! The compact form of a copy that is not in use (`store/index.rs`).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use mooseng_erasure::Sketch;
use mooseng_types::{ChunkId, ChunkVersion, ReplicaId};

use super::{Chunk, Phase};
use crate::store::CopyInfo;
use crate::store::disk::ChunkDisk;
use crate::store::open_copies::OpenCopies;
use crate::store::sorted::Keyed;

const PRESENT: u8 = 1;
const PACKED: u8 = 1 << 1;
const INTERRUPTED: u8 = 1 << 2;
const IN_DOUBT: u8 = 1 << 3;
const UNTOUCHED: u8 = 1 << 4;
const VERIFIED: u8 = 1 << 5;
const HAS_SKETCH: u8 = 1 << 6;

/// All that must be remembered of a closed copy. Its origin is read again when it is opened, and its change count
/// matters only to those who hold its chunk.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct IdleCopy {
    /// With `index`, a [`ReplicaId`] without its padding.
    chunk: ChunkId,
    index: u8,
    flags: u8,
    disk: u32,
    version: ChunkVersion,
    /// The short digest of a verified shard; valid only with `HAS_SKETCH`.
    sketch: Sketch,
}

impl Keyed for IdleCopy {
    type Key = ReplicaId;

    fn key(&self) -> ReplicaId {
        self.id()
    }
}

impl IdleCopy {
    /// An entry without a usable copy. `to_chunk` makes a broken chunk of it.
    pub(in crate::store) fn unusable(id: ReplicaId, disk: usize) -> Self {
        let version = ChunkVersion::from_raw(0);
        let sketch = Sketch([0; 4]);
        Self { chunk: id.chunk(), index: id.index(), flags: 0, disk: disk as u32, version, sketch }
    }

    /// Returns `None` if the chunk is locked, or has state that an entry cannot hold.
    pub(in crate::store) fn of(chunk: &Chunk, disk: usize) -> Option<Self> {
        let state = chunk.try_lock()?;
        let is_surplus = chunk.surplus.load(Ordering::Acquire);
        if state.open.is_some() || state.record_remains {
            return None;
        }
        let blank = Self::unusable(chunk.id, disk);
        // An entry has no flag for a surplus mark. Of the copies that are not present, it can stand only for a broken
        // one without a record.
        if state.phase != Phase::Present || is_surplus {
            return (state.phase == Phase::Broken && !state.packed).then_some(blank);
        }
        let flags = [
            (PACKED, state.packed),
            (INTERRUPTED, state.interrupted),
            (IN_DOUBT, state.in_doubt),
            (UNTOUCHED, state.untouched),
            (VERIFIED, state.verified),
            (HAS_SKETCH, chunk.sketch().is_some()),
        ];
        let flags = flags.iter().filter(|(_, is_set)| *is_set).fold(PRESENT, |all, (flag, _)| all | flag);
        Some(Self { flags, version: state.version, sketch: chunk.sketch().unwrap_or(blank.sketch), ..blank })
    }

    pub(in crate::store) fn to_chunk(self, disk: Arc<ChunkDisk>, open: Arc<OpenCopies<Chunk>>) -> Chunk {
        let chunk = Chunk::broken(self.id(), disk, open);
        if self.is_usable() {
            let mut state = chunk.lock();
            state.phase = Phase::Present;
            state.version = self.version;
            state.packed = self.is(PACKED);
            state.interrupted = self.is(INTERRUPTED);
            state.in_doubt = self.is(IN_DOUBT);
            state.untouched = self.is(UNTOUCHED);
            state.verified = self.is(VERIFIED);
            chunk.publish(&state);
            chunk.set_sketch(self.sketch());
        }
        chunk
    }

    pub(in crate::store) fn id(&self) -> ReplicaId {
        ReplicaId::new(self.chunk, self.index).unwrap_or(ReplicaId::full_copy(self.chunk))
    }

    pub(in crate::store) fn is_usable(&self) -> bool {
        self.is(PRESENT)
    }

    /// The index of its disk in the store.
    pub(in crate::store) fn disk(&self) -> usize {
        self.disk as usize
    }

    pub(in crate::store) fn info(&self, leaving: bool) -> Option<CopyInfo> {
        let replica = self.id();
        let version = self.version;
        let in_doubt = self.is(IN_DOUBT);
        self.is_usable().then(|| CopyInfo { replica, version, in_doubt, leaving, sketch: self.sketch() })
    }

    /// Like [`Chunk::entry`].
    pub(in crate::store) fn catalogue_entry(&self) -> Option<(ReplicaId, ChunkVersion)> {
        (self.is_usable() && !self.is(PACKED | INTERRUPTED | IN_DOUBT)).then(|| (self.id(), self.version))
    }

    fn sketch(&self) -> Option<Sketch> {
        self.is(HAS_SKETCH).then_some(self.sketch)
    }

    fn is(&self, any_of: u8) -> bool {
        self.flags & any_of != 0
    }
}
