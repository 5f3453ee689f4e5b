//! Replies to commands, as the public API returns them. The masters use `Reply`, whose attributes can grow.

use bytes::Bytes;
use mooseng_types::{Attr, ChunkId, ChunkVersion, ClassId, FsError, InodeId, ServerId, SessionId};

use crate::reply::{Reply, WriteGrant};

/// The reply to a command. It is stored under the request's number and returned again for a repeated request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    /// Success, with no result.
    Done,
    /// Success, with the object's resulting attributes.
    Attr(Attr),
    /// The session.
    Session(SessionId),
    /// The chunkserver's id.
    Server(ServerId),
    /// The write lease.
    Grant(Grant),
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
    Batch(Vec<Response>),
    /// The command was refused and changed nothing.
    Refused(FsError),
}

/// A write lease of one chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Grant {
    /// The chunk.
    pub chunk: ChunkId,
    /// The last committed version. A copy has this version, [`Grant::version`], or one in between from an abandoned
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
    pub attr: Attr,
}

impl From<Reply> for Response {
    fn from(reply: Reply) -> Self {
        match reply {
            Reply::Done => Self::Done,
            Reply::Attr(attr) => Self::Attr(attr.into()),
            Reply::Session(session) => Self::Session(session),
            Reply::Server(server) => Self::Server(server),
            Reply::Inodes(first) => Self::Inodes(first),
            Reply::Chunks(first) => Self::Chunks(first),
            Reply::Class(class) => Self::Class(class),
            Reply::Changed(count) => Self::Changed(count),
            Reply::Refused(error) => Self::Refused(error),
            Reply::Delegated => Self::Delegated,
            Reply::Batch(replies) => Self::Batch(replies.into_iter().map(Self::from).collect()),
            Reply::Grant(grant) => {
                let WriteGrant { chunk, base_version, version, servers, valid_length, inline, fresh, attr } =
                    grant;
                let attr = attr.into();
                Self::Grant(Grant {
                    chunk,
                    base_version,
                    version,
                    servers,
                    valid_length,
                    inline,
                    fresh,
                    attr,
                })
            }
        }
    }
}

impl From<Response> for Reply {
    fn from(reply: Response) -> Self {
        match reply {
            Response::Done => Self::Done,
            Response::Attr(attr) => Self::Attr(attr.into()),
            Response::Session(session) => Self::Session(session),
            Response::Server(server) => Self::Server(server),
            Response::Inodes(first) => Self::Inodes(first),
            Response::Chunks(first) => Self::Chunks(first),
            Response::Class(class) => Self::Class(class),
            Response::Changed(count) => Self::Changed(count),
            Response::Refused(error) => Self::Refused(error),
            Response::Delegated => Self::Delegated,
            Response::Batch(replies) => Self::Batch(replies.into_iter().map(Self::from).collect()),
            Response::Grant(grant) => {
                let Grant { chunk, base_version, version, servers, valid_length, inline, fresh, attr } =
                    grant;
                let attr = attr.into();
                Self::Grant(WriteGrant {
                    chunk,
                    base_version,
                    version,
                    servers,
                    valid_length,
                    inline,
                    fresh,
                    attr,
                })
            }
        }
    }
}
