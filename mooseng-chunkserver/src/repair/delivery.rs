//! Delivers the other lost shards of a chunk, which a repair rebuilds in the same pass as its own
//! (`docs/design/repair.md`). Does no I/O.

use bytes::Bytes;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{checksum, convert, pb, schema};
use mooseng_types::ReplicaId;

/// A piece to send to another server.
#[derive(Debug)]
pub struct Delivery {
    /// The target's address.
    pub address: String,
    /// The request to send.
    pub request: pb::DeliverPartRequest,
    /// The request's payload.
    pub bytes: Bytes,
}

/// The delivery targets and their unsent pieces, at most one per target.
#[derive(Debug)]
pub struct Deliveries {
    targets: Vec<(ReplicaId, pb::PartTarget)>,
    unsent: Vec<Delivery>,
}

impl Deliveries {
    /// Reads the targets from a command. Returns `None` if it names a shard twice, or one outside its code.
    pub(crate) fn of(command: &schema::CopyChunk) -> Option<Self> {
        let indexes = 1..=command.data_parts.saturating_add(command.parity_parts);
        let mut targets: Vec<(ReplicaId, pb::PartTarget)> = Vec::new();
        for target in &command.others {
            let shard = convert::replica(command.chunk, target.index).ok()?;
            let is_twice = target.index == command.part || targets.iter().any(|(other, _)| *other == shard);
            if is_twice || !indexes.contains(&target.index) {
                return None;
            }
            targets.push((shard, target.clone()));
        }
        Some(Self { targets, unsent: Vec::new() })
    }

    /// Returns the indexes of the shards to deliver.
    pub(crate) fn indexes(&self) -> impl Iterator<Item = u8> {
        self.targets.iter().map(|(shard, _)| shard.index())
    }

    /// Queues each shard's piece at `offset`, in the order of [`Self::indexes`].
    pub(crate) fn add(&mut self, offset: u64, pieces: Vec<Vec<u8>>, last: bool) {
        for ((shard, target), bytes) in self.targets.iter().zip(pieces) {
            let request = pb::DeliverPartRequest {
                token: target.token.clone(),
                chunk: shard.chunk().raw(),
                part: target.index,
                offset: u32::try_from(offset).unwrap_or(u32::MAX),
                checksums: checksum::of_range(*shard, offset, &bytes),
                last,
            };
            self.unsent.push(Delivery { address: target.address.clone(), request, bytes: bytes.into() });
        }
    }

    /// Takes the next piece to send.
    pub fn pop(&mut self) -> Option<Delivery> {
        self.unsent.pop()
    }

    /// Drops a target that failed to accept a piece. The leader schedules its shard again; the other deliveries
    /// continue.
    pub fn failed(&mut self, delivery: &Delivery, error: &CallError) {
        let pb::DeliverPartRequest { chunk, part: index, .. } = delivery.request;
        tracing::warn!(chunk, part = index, to = delivery.address, %error, "failed to deliver a shard; the leader will schedule it again");
        self.targets.retain(|(_, target)| target.index != index);
    }
}
