//! Receives shards that another server rebuilds and delivers piece by piece (`docs/design/repair.md`). Like a fetched
//! copy, a shard stays invisible until it is complete.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mooseng_types::{ChunkVersion, ReplicaId};
use parking_lot::Mutex;

use super::chunk::Chunk;
use super::chunk::staging::StagedCopy;
use super::disk::ChunkDisk;
use super::error::StoreError;

/// Maximum number of incomplete deliveries. Each holds an open file.
const WAITING_MAX: usize = 128;
/// A delivery is dropped after this long without a piece; its sender has died or given up.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The metadata of a delivered piece.
#[derive(Debug)]
pub(crate) struct DeliveredPiece {
    pub(crate) version: ChunkVersion,
    pub(crate) offset: u64,
    pub(crate) checksums: Vec<u32>,
    pub(crate) is_last: bool,
}

/// The incomplete deliveries.
#[derive(Debug, Default)]
pub(crate) struct DeliveryReceiver(Mutex<BTreeMap<ReplicaId, PartialDelivery>>);

#[derive(Debug)]
struct PartialDelivery {
    chunk: Arc<Chunk>,
    incoming: StagedCopy,
    version: ChunkVersion,
    last_piece_at: Duration,
}

impl DeliveryReceiver {
    /// Appends a piece; the last one makes the shard durable and publishes it. An error discards the whole delivery.
    /// The caller must pass a shard's pieces sequentially.
    pub(crate) fn take(
        &self,
        now: Duration,
        chunk: &Arc<Chunk>,
        piece: &DeliveredPiece,
        bytes: &[u8],
    ) -> Result<(), StoreError> {
        let taken = self.resume(chunk, piece).and_then(|mut incoming| {
            incoming.append(bytes, &piece.checksums)?;
            if piece.is_last {
                return incoming.publish(piece.version, false);
            }
            let delivery = PartialDelivery {
                chunk: Arc::clone(chunk),
                incoming,
                version: piece.version,
                last_piece_at: now,
            };
            self.0.lock().insert(chunk.id(), delivery);
            Ok(())
        });
        taken.inspect_err(|_| chunk.cancel_placement())
    }

    /// Returns the staged shard that this piece continues, or a new one for offset 0. Any earlier delivery of the shard
    /// leaves the map either way; `take` puts the shard back unless it is complete or has failed.
    fn resume(&self, chunk: &Arc<Chunk>, piece: &DeliveredPiece) -> Result<StagedCopy, StoreError> {
        let replica = chunk.id();
        let before = self.0.lock().remove(&replica);
        if piece.offset > 0 {
            let fits = |delivery: &PartialDelivery| {
                (delivery.version, delivery.incoming.length()) == (piece.version, piece.offset)
            };
            let what = "a delivered piece is out of sequence";
            return before
                .filter(fits)
                .map(|delivery| delivery.incoming)
                .ok_or(StoreError::Invalid { part: replica, what });
        }
        if self.0.lock().len() >= WAITING_MAX {
            return Err(StoreError::Busy { part: replica, why: "too many deliveries are in progress" });
        }
        StagedCopy::begin(Arc::clone(chunk))
    }

    /// Removes a disk's timed-out deliveries, or all if it is out of service, and returns their chunks.
    pub(super) fn expire(&self, now: Duration, disk: &Arc<ChunkDisk>) -> Vec<Arc<Chunk>> {
        let is_expired = |_: &ReplicaId, delivery: &mut PartialDelivery| {
            Arc::ptr_eq(&delivery.chunk.disk, disk)
                && (disk.failed() || now >= delivery.last_piece_at + TIMEOUT)
        };
        let expired: Vec<_> = self.0.lock().extract_if(.., is_expired).collect();
        expired
            .into_iter()
            .map(|(_, delivery)| delivery.chunk)
            .inspect(|chunk| chunk.cancel_placement())
            .collect()
    }
}
