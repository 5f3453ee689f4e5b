//! Converts between wire messages and `mooseng-types`. The receiver validates all wire input through a `TryFrom` here
//! or a checked constructor.

mod class;
mod export;
mod lock;
mod region;

pub use class::BadClass;

use mooseng_types::{
    Attr, Attributes, ByteRanges, CHUNK_SIZE, ChunkId, ClassId, Code, FileKind, InodeFlags, InodeId,
    ReplicaId, RequestId, SessionId, SetAttr, SetTime, TimeNs,
};

use crate::pb;
use crate::status::CallError;

#[expect(deprecated, reason = "re-exports deprecated names")]
#[doc(hidden)]
pub use crate::compat::{BadPart, part};

/// A message that is valid protobuf but semantically invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("bad {field} in message")]
pub struct BadMessage {
    /// The invalid field.
    pub field: &'static str,
}

impl From<BadMessage> for CallError {
    fn from(bad: BadMessage) -> Self {
        Self::Rejected { message: bad.to_string() }
    }
}

/// An invalid shard index in a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "{chunk} has no shard {index}: 0 is a full copy, and shards are numbered from 1 to {}",
    ReplicaId::INDEX_MAX
)]
pub struct BadReplica {
    /// The chunk.
    pub chunk: ChunkId,
    /// The invalid index.
    pub index: u32,
}

impl From<BadReplica> for CallError {
    fn from(bad: BadReplica) -> Self {
        Self::Rejected { message: bad.to_string() }
    }
}

/// Decodes a copy or shard id; index 0 is a full copy.
pub fn replica(chunk: u64, index: u32) -> Result<ReplicaId, BadReplica> {
    let chunk = ChunkId::from_raw(chunk);
    u8::try_from(index).ok().and_then(|index| ReplicaId::new(chunk, index)).ok_or(BadReplica { chunk, index })
}

/// Decodes an erasure code.
pub fn code(data_parts: u32, parity_parts: u32) -> Result<Code, BadMessage> {
    let number = |shards| u8::try_from(shards).ok();
    let code =
        number(data_parts).zip(number(parity_parts)).and_then(|(data, parity)| Code::new(data, parity));
    code.ok_or(BadMessage { field: "data_parts" })
}

/// Decodes byte ranges of a chunk. They must ascend, and may be neither empty nor adjacent.
pub fn ranges(list: &[pb::ByteRange]) -> Result<ByteRanges, BadMessage> {
    let mut ranges = ByteRanges::new();
    let mut end = 0;
    for (at, range) in list.iter().enumerate() {
        let is_after_previous = at == 0 || range.from > end;
        if !is_after_previous || range.from >= range.to || u64::from(range.to) > CHUNK_SIZE {
            return Err(BadMessage { field: "ranges" });
        }
        end = range.to;
        ranges.insert(range.from..range.to);
    }
    Ok(ranges)
}

/// Encodes byte ranges of a chunk.
#[must_use]
pub fn ranges_to_wire(ranges: &ByteRanges) -> Vec<pb::ByteRange> {
    ranges.iter().map(|range| pb::ByteRange { from: range.start, to: range.end }).collect()
}

impl From<ReplicaId> for pb::PartRef {
    fn from(replica: ReplicaId) -> Self {
        Self { chunk: replica.chunk().raw(), index: replica.index().into() }
    }
}

impl TryFrom<pb::PartRef> for ReplicaId {
    type Error = BadReplica;

    fn try_from(named: pb::PartRef) -> Result<Self, BadReplica> {
        replica(named.chunk, named.index)
    }
}

impl From<Attr> for pb::Attr {
    fn from(attr: Attr) -> Self {
        Attributes::from(attr).into()
    }
}

impl From<Attributes> for pb::Attr {
    fn from(attr: Attributes) -> Self {
        Self {
            inode: attr.inode.raw(),
            generation: attr.generation,
            kind: attr.kind.raw().into(),
            mode: attr.mode.into(),
            uid: attr.uid,
            gid: attr.gid,
            nlink: attr.nlink,
            rdev: attr.rdev,
            size: attr.size,
            atime_ns: attr.atime.raw(),
            mtime_ns: attr.mtime.raw(),
            ctime_ns: attr.ctime.raw(),
            btime_ns: attr.btime.raw(),
            content_version: attr.content_version,
            bare: attr.no_xattrs,
            flags: attr.flags.raw().into(),
            blocks: attr.allocated().map(|_| attr.blocks()),
            // Released clients refuse a class together with blocks.
            class: match attr.class {
                Some(class) if attr.allocated.is_none() => class.raw().into(),
                _ => 0,
            },
        }
    }
}

impl TryFrom<pb::Attr> for Attr {
    type Error = BadMessage;

    fn try_from(attr: pb::Attr) -> Result<Self, BadMessage> {
        Attributes::try_from(attr).map(Self::from)
    }
}

impl TryFrom<pb::Attr> for Attributes {
    type Error = BadMessage;

    fn try_from(attr: pb::Attr) -> Result<Self, BadMessage> {
        let generation = u8::try_from(attr.generation).map_err(|_| BadMessage { field: "generation" })?;
        let flags = u8::try_from(attr.flags).map_err(|_| BadMessage { field: "flags" })?;
        if attr.blocks.is_some_and(|blocks| blocks > Self::BLOCKS_MAX) {
            return Err(BadMessage { field: "blocks" });
        }
        // A message states either `blocks` or a class. With `blocks`, the class must be 0, which then means "not
        // stated".
        let class = u16::try_from(attr.class).ok().filter(|class| *class == 0 || attr.blocks.is_none());
        let class = class.ok_or(BadMessage { field: "class" })?;
        let mut decoded = Self::new(InodeId::from_raw(attr.inode), kind(attr.kind)?);
        decoded.generation = generation.into();
        decoded.mode = mode(attr.mode)?;
        decoded.uid = attr.uid;
        decoded.gid = attr.gid;
        decoded.nlink = attr.nlink;
        decoded.rdev = attr.rdev;
        decoded.size = attr.size;
        decoded.atime = TimeNs::from_raw(attr.atime_ns);
        decoded.mtime = TimeNs::from_raw(attr.mtime_ns);
        decoded.ctime = TimeNs::from_raw(attr.ctime_ns);
        decoded.btime = TimeNs::from_raw(attr.btime_ns);
        decoded.content_version = attr.content_version;
        decoded.no_xattrs = attr.bare;
        decoded.flags = InodeFlags::from_raw(flags);
        decoded.allocated = attr.blocks.map(|blocks| blocks * Self::BLOCK_BYTES);
        decoded.class = attr.blocks.is_none().then_some(ClassId::from_raw(class));
        Ok(decoded)
    }
}

/// Decodes the required attributes of a reply.
pub fn attributes(attr: Option<pb::Attr>) -> Result<Attributes, BadMessage> {
    attr.ok_or(BadMessage { field: "attr" })?.try_into()
}

/// Like [`attributes`], for an [`Attr`].
pub fn attr(attr: Option<pb::Attr>) -> Result<Attr, BadMessage> {
    attributes(attr).map(Attr::from)
}

/// Decodes a file type.
pub fn kind(raw: u32) -> Result<FileKind, BadMessage> {
    u8::try_from(raw).ok().and_then(FileKind::from_raw).ok_or(BadMessage { field: "kind" })
}

/// Decodes permission bits.
pub fn mode(raw: u32) -> Result<u16, BadMessage> {
    u16::try_from(raw).ok().filter(|mode| *mode <= 0o7777).ok_or(BadMessage { field: "mode" })
}

/// Decodes a 16-byte cluster or client id.
pub fn id16(bytes: &[u8], field: &'static str) -> Result<[u8; 16], BadMessage> {
    bytes.try_into().map_err(|_| BadMessage { field })
}

/// Decodes a request id and its `acked_below`. A session or sequence number of 0 is invalid.
pub fn request_id(meta: Option<&pb::RequestMeta>) -> Result<(RequestId, u64), BadMessage> {
    let meta = meta.ok_or(BadMessage { field: "meta" })?;
    if meta.session == 0 || meta.seq == 0 || meta.acked_below > meta.seq {
        return Err(BadMessage { field: "meta" });
    }
    Ok((RequestId { session: SessionId::from_raw(meta.session), seq: meta.seq }, meta.acked_below))
}

impl From<SetTime> for pb::SetTime {
    fn from(time: SetTime) -> Self {
        match time {
            SetTime::Now => Self { now: true, at_ns: 0 },
            SetTime::At(at) => Self { now: false, at_ns: at.raw() },
        }
    }
}

impl From<pb::SetTime> for SetTime {
    fn from(time: pb::SetTime) -> Self {
        if time.now { Self::Now } else { Self::At(TimeNs::from_raw(time.at_ns)) }
    }
}

impl TryFrom<&pb::SetAttrRequest> for SetAttr {
    type Error = BadMessage;

    fn try_from(request: &pb::SetAttrRequest) -> Result<Self, BadMessage> {
        Ok(Self {
            mode: request.mode.map(mode).transpose()?,
            uid: request.uid,
            gid: request.gid,
            size: request.size,
            atime: request.atime.map(Into::into),
            mtime: request.mtime.map(Into::into),
        })
    }
}

impl pb::SetAttrRequest {
    /// Builds the request that applies `change` to `inode`.
    #[must_use]
    pub fn new(meta: pb::RequestMeta, inode: InodeId, change: SetAttr) -> Self {
        Self {
            meta: Some(meta),
            inode: inode.raw(),
            mode: change.mode.map(Into::into),
            uid: change.uid,
            gid: change.gid,
            size: change.size,
            atime: change.atime.map(Into::into),
            mtime: change.mtime.map(Into::into),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn attributes_round_trip(inode: u64, size: u64, mode in 0u16..=0o7777, times: [i64; 4], ids: [u32; 4]) {
            let attr = Attr {
                inode: InodeId::from_raw(inode), generation: size ^ 5, kind: FileKind::Symlink, mode, size,
                uid: ids[0], gid: ids[1], nlink: ids[2], rdev: ids[3],
                atime: TimeNs::from_raw(times[0]), mtime: TimeNs::from_raw(times[1]),
                ctime: TimeNs::from_raw(times[2]), btime: TimeNs::from_raw(times[3]),
                content_version: size ^ 9, bare: size % 2 == 0,
            };
            prop_assert_eq!(Attr::try_from(pb::Attr::from(attr)), Ok(attr));
        }
    }

    #[test]
    fn class_of_a_sparse_file_is_not_sent() {
        let file = Attributes::new(InodeId::from_raw(7), FileKind::File).with_class(ClassId::from_raw(3));
        assert_eq!(attributes(Some(file.into())), Ok(file));
        let sparse = file.with_allocated(Some(512));
        assert_eq!(pb::Attr::from(sparse).class, 0);
        assert_eq!(attributes(Some(sparse.into())), Ok(sparse.with(|attr| attr.class = None)));
    }

    #[test]
    fn replica_round_trips_and_bad_index_is_rejected() {
        for index in 0..=ReplicaId::INDEX_MAX {
            let one = replica(7, index.into()).unwrap();
            assert_eq!((one.chunk(), one.index()), (ChunkId::from_raw(7), index));
            assert_eq!(ReplicaId::try_from(pb::PartRef::from(one)), Ok(one));
        }
        for index in [49, 256, u32::MAX] {
            let bad = replica(7, index).unwrap_err();
            let sentence =
                format!("c7 has no shard {index}: 0 is a full copy, and shards are numbered from 1 to 48");
            assert_eq!(bad.to_string(), sentence);
        }
    }

    #[test]
    fn ranges_round_trip_and_invalid_ones_are_rejected() {
        let good: ByteRanges = [0..1, 2..9, CHUNK_SIZE as u32 - 1..CHUNK_SIZE as u32].into_iter().collect();
        assert_eq!(ranges(&ranges_to_wire(&good)), Ok(good));
        let range = |from, to| pb::ByteRange { from, to };
        let beyond = CHUNK_SIZE as u32 + 1;
        for wrong in [
            &[range(0, 1), range(1, 2)][..],
            &[range(3, 4), range(1, 2)],
            &[range(1, 1)],
            &[range(0, beyond)],
        ] {
            assert_eq!(ranges(wrong), Err(BadMessage { field: "ranges" }));
        }
    }

    #[test]
    fn invalid_fields_are_rejected() {
        assert_eq!(kind(3), Err(BadMessage { field: "kind" }));
        assert_eq!(mode(0o10000), Err(BadMessage { field: "mode" }));
        let meta = pb::RequestMeta { session: 1, seq: 2, acked_below: 3 };
        assert_eq!(request_id(Some(&meta)), Err(BadMessage { field: "meta" }));
        assert_eq!(request_id(None), Err(BadMessage { field: "meta" }));
    }
}
