//! Applies the leader's commands to the store: delete, quarantine, verify and reconcile. Fetching is in `repair/fetch.rs`.

use std::time::Duration;

use bytes::Bytes;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_protocol::{convert, pb, schema};
use mooseng_types::{ByteRanges, CellId, ChunkId, ChunkVersion, ReplicaId};
use prost::Message as _;

use crate::copy_events::{CopyEvent, CopyEvents};
use crate::scrub::scrubber::Scrubbers;
use crate::store::{Store, Voiding};

/// A decoded command.
#[derive(Debug)]
pub(crate) enum Command {
    Delete(Vec<ReplicaId>),
    /// The copies and their retention time in seconds.
    Quarantine(Vec<QuarantineTarget>, u64),
    Verify(Vec<ReplicaId>),
    /// The shards whose encodings the leader wants.
    Describe(Vec<ReplicaId>),
    /// The copy whose length the leader wants, and a number (`opened`) that the answer repeats to identify the
    /// question.
    Measure(ReplicaId, u64),
    Reconcile(ReconcileTarget),
    /// The copy or shard to fetch from other servers.
    Copy(ReplicaId, Box<schema::CopyChunk>),
    /// The write tokens to refuse, because their chunks may have become shared.
    Void(Voiding),
}

/// A copy that the leader wants quarantined.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct QuarantineTarget {
    pub(crate) replica: ReplicaId,
    /// A newer version is not affected.
    pub(crate) version: ChunkVersion,
}

/// A copy chosen by the leader, and the version it must adopt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReconcileTarget {
    pub(crate) replica: ReplicaId,
    pub(crate) version: ChunkVersion,
    /// The blocks that the leader takes for holes, and wants to have checked.
    pub(crate) holes: ByteRanges,
}

impl Command {
    /// Decodes a push from a master. Returns `None` if it is not a command.
    pub(crate) fn decode(kind: u16, body: &Bytes) -> Option<Self> {
        let decoded = match kind {
            pb::DeleteChunks::KIND => Self::decode_delete(body),
            pb::QuarantineChunks::KIND => Self::decode_quarantine(body),
            pb::VerifyChunks::KIND => Self::decode_verify(body),
            pb::DescribeShards::KIND => Self::decode_describe(body),
            pb::MeasureTail::KIND => Self::decode_measure(body),
            schema::SettleChunk::KIND => Self::decode_reconcile(body),
            schema::CopyChunk::KIND => Self::decode_copy(body),
            schema::VoidTokens::KIND => Self::decode_void(body),
            _ => return None,
        };
        decoded
            .inspect_err(|error| tracing::warn!(%error, kind, "failed to decode a command; ignoring it"))
            .ok()
    }

    /// Returns the part of the command that concerns the cells that `is_obeyed` accepts.
    pub(crate) fn limited_to(mut self, is_obeyed: impl Fn(CellId) -> bool) -> Option<Self> {
        let is_kept = |replica: &ReplicaId| is_obeyed(replica.chunk().cell());
        match &mut self {
            Self::Delete(replicas) | Self::Verify(replicas) | Self::Describe(replicas) => {
                replicas.retain(is_kept)
            }
            Self::Quarantine(copies, _) => copies.retain(|copy| is_kept(&copy.replica)),
            Self::Reconcile(ReconcileTarget { replica, .. })
            | Self::Copy(replica, _)
            | Self::Measure(replica, _) => {
                return is_kept(replica).then_some(self);
            }
            Self::Void(voiding) => return is_obeyed(voiding.cell).then_some(self),
        }
        Some(self)
    }

    fn decode_delete(body: &Bytes) -> Result<Self, CallError> {
        let command = pb::DeleteChunks::decode(body.clone()).map_err(malformed)?;
        let full = command.chunks.into_iter().map(|chunk| convert::replica(chunk, 0));
        let victims = full.chain(command.parts.into_iter().map(ReplicaId::try_from));
        Ok(Self::Delete(victims.collect::<Result<_, _>>()?))
    }

    fn decode_quarantine(body: &Bytes) -> Result<Self, CallError> {
        let command = pb::QuarantineChunks::decode(body.clone()).map_err(malformed)?;
        let target = |copy: pb::CondemnedCopy| {
            let version = ChunkVersion::from_raw(copy.version);
            convert::replica(copy.chunk, copy.index).map(|replica| QuarantineTarget { replica, version })
        };
        let copies = command.copies.into_iter().map(target).collect::<Result<_, _>>()?;
        Ok(Self::Quarantine(copies, command.keep_s))
    }

    fn decode_verify(body: &Bytes) -> Result<Self, CallError> {
        let command = pb::VerifyChunks::decode(body.clone()).map_err(malformed)?;
        let replicas = command.parts.into_iter().map(ReplicaId::try_from);
        Ok(Self::Verify(replicas.collect::<Result<_, _>>()?))
    }

    fn decode_describe(body: &Bytes) -> Result<Self, CallError> {
        let command = pb::DescribeShards::decode(body.clone()).map_err(malformed)?;
        let shards = command.shards.into_iter().filter(|shard| shard.index > 0).map(ReplicaId::try_from);
        Ok(Self::Describe(shards.collect::<Result<_, _>>()?))
    }

    fn decode_measure(body: &Bytes) -> Result<Self, CallError> {
        let command = pb::MeasureTail::decode(body.clone()).map_err(malformed)?;
        Ok(Self::Measure(convert::replica(command.chunk, 0)?, command.opened))
    }

    fn decode_void(body: &Bytes) -> Result<Self, CallError> {
        let schema::VoidTokens { cell, expiring_before_unix_s, since_unix_s, ended } =
            schema::VoidTokens::decode(body.clone()).map_err(malformed)?;
        let cell = CellId::from_raw(cell.try_into().map_err(|_| convert::BadMessage { field: "cell" })?);
        let ended = ended
            .iter()
            .map(|lease| (ChunkId::from_raw(lease.chunk), ChunkVersion::from_raw(lease.version)))
            .collect();
        Ok(Self::Void(Voiding { cell, expiring_before_unix_s, since_unix_s, ended }))
    }

    fn decode_reconcile(body: &Bytes) -> Result<Self, CallError> {
        let command = schema::SettleChunk::decode(body.clone()).map_err(malformed)?;
        let replica = convert::replica(command.chunk, command.index)?;
        let version = ChunkVersion::from_raw(command.version);
        let holes = convert::ranges(&command.holes)?;
        Ok(Self::Reconcile(ReconcileTarget { replica, version, holes }))
    }

    fn decode_copy(body: &Bytes) -> Result<Self, CallError> {
        let command = schema::CopyChunk::decode(body.clone()).map_err(malformed)?;
        Ok(Self::Copy(convert::replica(command.chunk, command.part)?, Box::new(command)))
    }
}

fn malformed(error: prost::DecodeError) -> CallError {
    CallError::Rejected { message: error.to_string() }
}

/// Deletes copies and reports them lost. The packed ones share a sync; deleting files needs none.
pub(crate) fn delete_all(store: &Store, events: &CopyEvents, replicas: &[ReplicaId]) {
    store.delete_packed(replicas);
    for id in replicas {
        delete(store, events, *id);
    }
}

/// Deletes a copy and reports it lost, even if it was not present.
pub(crate) fn delete(store: &Store, events: &CopyEvents, id: ReplicaId) {
    let Some(chunk) = store.find(id) else { return events.record(id, CopyEvent::Lost) };
    match chunk.delete() {
        Ok(()) => events.record(id, CopyEvent::Lost),
        Err(error) => tracing::warn!(%error, "failed to delete a copy; the leader will resend the command"),
    }
    store.remove_if_gone(&chunk);
}

/// Quarantines copies like [`quarantine`]. The packed ones share their syncs.
pub(crate) fn quarantine_all(
    store: &Store,
    events: &CopyEvents,
    copies: &[QuarantineTarget],
    until_unix_s: u64,
) {
    let copies = copies.iter().map(|copy| (copy.replica, copy.version)).collect();
    for (replica, version) in store.quarantine_packed(copies, until_unix_s) {
        quarantine(store, events, QuarantineTarget { replica, version }, until_unix_s);
    }
}

/// Quarantines a copy until `until_unix_s`. The result is reported to the leader, also if the copy is missing or newer
/// than the leader knew.
pub(crate) fn quarantine(store: &Store, events: &CopyEvents, copy: QuarantineTarget, until_unix_s: u64) {
    let Some(chunk) = store.find(copy.replica) else { return events.record(copy.replica, CopyEvent::Lost) };
    if let Err(error) = chunk.quarantine_handler().quarantine(copy.version, until_unix_s) {
        tracing::warn!(%error, "failed to quarantine a copy; the leader will resend the command");
    }
    store.remove_if_gone(&chunk);
}

/// Makes a copy adopt a version, and checks its holes. The result is reported to the leader, also if the copy is missing.
pub(crate) fn reconcile(store: &Store, events: &CopyEvents, copy: &ReconcileTarget, now: Duration) {
    let Some(chunk) = store.find(copy.replica) else { return events.record(copy.replica, CopyEvent::Lost) };
    if let Err(error) = chunk.reconcile(now, copy.version) {
        return tracing::warn!(%error, "failed to reconcile a copy; the leader will resend the command");
    }
    if copy.holes.is_empty() {
        return;
    }
    // The new version has fenced the dead writer, so none of its writes can arrive after this read.
    match chunk.find_zeros(now, copy.version, &copy.holes) {
        Ok(zeros) => events.confirmed_holes(&schema::ConfirmedHoles {
            chunk: copy.replica.chunk().raw(),
            version: copy.version.raw(),
            zeros: convert::ranges_to_wire(&zeros),
        }),
        Err(error) => tracing::warn!(%error, "failed to read the holes of a copy; the leader will ask again"),
    }
}

/// Reports the length of an open tail: the last chunk of a file, whose length only its copies record. The copy is
/// sealed first, so that its writer cannot append after the measurement.
pub(crate) fn measure(store: &Store, events: &CopyEvents, copy: ReplicaId, opened: u64) {
    match store.find(copy).map(|chunk| chunk.seal().and_then(|()| chunk.measure())) {
        Some(Ok((version, length, in_doubt))) => events.measured(pb::MeasuredTail {
            chunk: copy.chunk().raw(),
            opened,
            version: version.raw(),
            length: length as u32,
            in_doubt,
        }),
        Some(Err(error)) => tracing::warn!(%error, "failed to measure a copy; the leader will ask again"),
        None => events.record(copy, CopyEvent::Lost),
    }
}

/// Reports the encodings of shards.
pub(crate) fn describe_all(store: &Store, events: &CopyEvents, shards: &[ReplicaId]) {
    for &id in shards {
        match store.find(id).map(|chunk| chunk.describe()) {
            Some(Ok(shard)) => events.described(shard),
            Some(Err(error)) => {
                tracing::warn!(%error, "failed to describe a shard; the leader will ask again")
            }
            None => events.record(id, CopyEvent::Lost),
        }
    }
}

/// Queues a copy for verification by its disk's scrubber and returns the disk index. A missing copy is reported
/// immediately.
pub(crate) fn verify(
    store: &Store,
    events: &CopyEvents,
    scrubbers: &Scrubbers,
    replica: ReplicaId,
) -> Option<usize> {
    let Some(chunk) = store.find(replica) else {
        events.record(replica, CopyEvent::Lost);
        return None;
    };
    let disk = store.disk_index(&chunk);
    match scrubbers.get(disk)?.enqueue(replica) {
        Ok(()) => Some(disk),
        Err(error) => {
            tracing::warn!(copy = %replica, %error, "dropped a verify command; the leader will resend it");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_types::ChunkId;

    use super::*;

    fn decode<R: mooseng_protocol::rpc::Rpc>(command: &R) -> Option<Command> {
        Command::decode(R::KIND, &command.encode_to_vec().into())
    }

    #[test]
    fn commands_decode_replicas_and_reject_invalid_index() {
        let replica = |index| ReplicaId::new(ChunkId::from_raw(7), index).unwrap();
        let reference = |index| pb::PartRef { chunk: 7, index };
        let command = pb::DeleteChunks { chunks: vec![7], parts: vec![reference(1), reference(48)] };
        let Some(Command::Delete(victims)) = decode(&command) else { panic!() };
        assert_eq!(victims, [replica(0), replica(1), replica(48)]);
        assert!(decode(&pb::DeleteChunks { chunks: vec![7], parts: vec![reference(49)] }).is_none());
        let copy = |index| pb::CondemnedCopy { chunk: 7, index, version: 4 };
        let command = pb::QuarantineChunks { copies: vec![copy(0), copy(2)], keep_s: 60 };
        let Some(Command::Quarantine(targets, 60)) = decode(&command) else { panic!() };
        let version = ChunkVersion::from_raw(4);
        assert_eq!(targets, [0, 2].map(|index| QuarantineTarget { replica: replica(index), version }));
        assert!(decode(&pb::QuarantineChunks { copies: vec![copy(49)], keep_s: 60 }).is_none());
        let command = pb::SettleChunk { chunk: 7, index: 2, version: 9 };
        let Some(Command::Reconcile(target)) = decode(&command) else { panic!() };
        assert_eq!(
            target,
            ReconcileTarget {
                replica: replica(2),
                version: ChunkVersion::from_raw(9),
                holes: ByteRanges::new()
            }
        );
        assert!(decode(&pb::SettleChunk { index: 49, ..command }).is_none());
        let command = pb::VerifyChunks { parts: vec![reference(0), reference(48)] };
        let Some(Command::Verify(replicas)) = decode(&command) else { panic!() };
        assert_eq!(replicas, [replica(0), replica(48)]);
        let command = schema::CopyChunk { chunk: 7, part: 3, ..Default::default() };
        assert!(matches!(decode(&command), Some(Command::Copy(one, _)) if one == replica(3)));
        assert!(decode(&schema::CopyChunk { part: 49, ..command }).is_none());
    }
}
