//! Replies to commands.

use bytes::Bytes;
use mooseng_types::{Attributes, ChunkId, ChunkVersion, ClassId, FsError, InodeId, ServerId, SessionId};

/// The reply to a command. It is stored under the request's number and returned again for a repeated request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// Success, with no result.
    Done,
    /// Success, with the object's resulting attributes.
    Attr(Attributes),
    /// The session.
    Session(SessionId),
    /// The chunkserver's id.
    Server(ServerId),
    /// The write lease.
    Grant(WriteGrant),
    /// The first of the reserved inode numbers.
    Inodes(InodeId),
    /// The first of the reserved chunk ids.
    Chunks(ChunkId),
    /// The storage class.
    Class(ClassId),
    /// How many objects were changed.
    Changed(u32),
    /// The session has the file's lock delegation.
    Delegated,
    /// The result of each change in a batch, up to the first refusal. Batches do not nest.
    Batch(Vec<Reply>),
    /// The command was refused and changed nothing.
    Refused(FsError),
}

impl Reply {
    /// Returns the reply without storage classes, as an earlier release stores it. All masters must store the same row.
    pub(crate) fn without_classes(self) -> Self {
        let plain = |attr: Attributes| attr.with_class(ClassId::from_raw(0));
        match self {
            Self::Attr(attr) => Self::Attr(plain(attr)),
            Self::Grant(grant) => Self::Grant(WriteGrant { attr: plain(grant.attr), ..grant }),
            Self::Batch(replies) => Self::Batch(replies.into_iter().map(Self::without_classes).collect()),
            other => other,
        }
    }
}

/// A write lease of one chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteGrant {
    /// The chunk.
    pub chunk: ChunkId,
    /// The last committed version. A copy has this version, [`WriteGrant::version`], or one in between from an abandoned
    /// lease.
    pub base_version: ChunkVersion,
    /// The version to write under; a copy adopts it with the first write.
    pub version: ChunkVersion,
    /// The servers to write to, in chain order.
    pub servers: Vec<ServerId>,
    /// Bytes from this offset on must read as zero. If it is below 64 MiB, copies are truncated to it before writing.
    pub valid_length: u32,
    /// The file's inline data, if any, which must be written at offset 0 first.
    pub inline: Option<Bytes>,
    /// Whether this grant created the chunk, so that no copy exists yet.
    pub fresh: bool,
    /// The file's attributes as of the grant.
    pub attr: Attributes,
}
