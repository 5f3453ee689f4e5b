//! Applies admitted modifications to the store.

use std::sync::Arc;
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::token::Token;
use mooseng_types::ReplicaId;

use crate::scheduler::{Access, Extent, Owner, Ticket};
use crate::service::gathered::{self, PackedWrite};
use crate::store::{Chunk, DeliveredPiece, QueuedWrite, Store, StoreError, WriteDependency, whole_blocks};

/// A modification. Modifications of one chunk must take effect in arrival order.
#[derive(Debug)]
pub(crate) enum Change {
    Copy(CopyChange),
    Packed(PackedWrite),
}

impl Change {
    /// Returns the disk whose threads run the modification, and its ticket for that disk's scheduler.
    pub(crate) fn disk_and_ticket(&self, store: &Store) -> (usize, Ticket) {
        match self {
            Self::Copy(change) => {
                let ordered_by = Some(change.chunk.id());
                let access = change.kind.access();
                let ticket = Ticket { owner: change.owner, access, ordered_by, extent: change.extent() };
                (store.disk_index(&change.chunk), ticket)
            }
            Self::Packed(write) => {
                let ordered_by = Some(ReplicaId::full_copy(write.first));
                (write.disk, Ticket { ordered_by, ..Ticket::commit(write.owner) })
            }
        }
    }

    /// Announces a write whose payload has arrived, so that earlier ones can make room for it. Keep the result until it ends.
    pub(crate) fn announce(&self) -> Option<QueuedWrite> {
        let Self::Copy(change) = self else { return None };
        let extent = change.extent()?;
        Some(change.chunk.announce_write(&change.token, extent.start..extent.end))
    }

    /// Applies the modification. `payload` is the data of a write or a delivery.
    pub(crate) fn execute(&self, store: &Store, now: Duration, payload: &[u8]) -> Result<(), CallError> {
        match self {
            Self::Copy(change) => change.execute(store, now, payload),
            Self::Packed(change) => change.execute(store, payload),
        }
    }
}

/// A modification of one copy or shard.
#[derive(Debug)]
pub(crate) struct CopyChange {
    pub(super) chunk: Arc<Chunk>,
    pub(super) token: Token,
    pub(super) owner: Owner,
    /// The origin in the token, which distinguishes a new chunk from an older one with the same id
    /// (`store/chunk/origin.rs`); 0 if it has none.
    pub(super) origin: u32,
    pub(super) kind: ChangeKind,
}

#[derive(Debug)]
pub(super) enum ChangeKind {
    Write {
        offset: u64,
        length: usize,
        hole_length: usize,
        checksums: Vec<u32>,
        sync: bool,
        dependency: WriteDependency,
    },
    Extents {
        extents: Vec<pb::WrittenExtent>,
        sync: bool,
        dependency: WriteDependency,
    },
    Sync,
    Truncate {
        length: u64,
    },
    Deliver(DeliveredPiece),
}

impl ChangeKind {
    fn access(&self) -> Access {
        match self {
            Self::Write { sync: false, .. } | Self::Extents { sync: false, .. } | Self::Deliver(_) => {
                Access::Transfer
            }
            Self::Write { .. } | Self::Extents { .. } | Self::Sync | Self::Truncate { .. } => Access::Commit,
        }
    }

    /// Whether the sender relies on earlier writes, so that a missing copy must not be created.
    pub(super) fn expects_data(&self) -> bool {
        matches!(self, Self::Write { dependency, .. } | Self::Extents { dependency, .. }
            if *dependency != WriteDependency::Nothing)
    }
}

impl CopyChange {
    /// Returns the extent of a write that may run beside others. One that syncs must cover the earlier ones.
    fn extent(&self) -> Option<Extent> {
        let ChangeKind::Write { offset, length, sync: false, .. } = self.kind else { return None };
        let blocks = whole_blocks(offset, length)?;
        Some(Extent {
            replica: self.chunk.id(),
            version: self.token.version,
            start: blocks.start,
            end: blocks.end,
        })
    }

    fn execute(&self, store: &Store, now: Duration, payload: &[u8]) -> Result<(), CallError> {
        // Restored masters may have given a new chunk the id of an existing copy, which the write would destroy.
        if self.origin != 0 {
            self.chunk.claim(&self.token, self.origin)?;
        }
        let result = self.apply(store, now, payload);
        if result.is_err() {
            // After a failed creation, the next attempt chooses a disk again.
            store.remove_if_gone(&self.chunk);
        }
        Ok(result?)
    }

    fn apply(&self, store: &Store, now: Duration, payload: &[u8]) -> Result<(), StoreError> {
        let Self { chunk, token, .. } = self;
        match &self.kind {
            ChangeKind::Write { offset, hole_length, checksums, sync, dependency, .. } => {
                if *hole_length == 0 {
                    chunk.write(now, token, *dependency, *offset, payload, checksums)?;
                } else {
                    chunk.punch(now, token, *dependency, *offset, *hole_length)?;
                }
                if *sync {
                    chunk.sync(now, token)?;
                }
            }
            ChangeKind::Extents { extents, sync, dependency } => {
                for (extent, bytes) in gathered::split(extents, |extent| extent.length, payload) {
                    chunk.write(now, token, *dependency, extent.offset.into(), bytes, &extent.checksums)?;
                }
                if *sync {
                    chunk.sync(now, token)?;
                }
            }
            ChangeKind::Sync => {
                chunk.sync(now, token)?;
                // A shard is written once, so a sync finishes it. Marking it clean keeps a power cut from leaving it in
                // doubt.
                if !chunk.id().is_full_copy() {
                    chunk.clean_if_idle(now, Duration::ZERO)?;
                }
            }
            ChangeKind::Truncate { length } => chunk.truncate(now, token, *length)?,
            ChangeKind::Deliver(piece) => store.deliveries.take(now, chunk, piece, payload)?,
        }
        Ok(())
    }
}
