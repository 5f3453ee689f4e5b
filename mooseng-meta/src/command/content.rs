//! Commands on file content: write leases, commits and inline data.

use bytes::Bytes;
use mooseng_types::allocation::BlockChanges;
use mooseng_types::{
    ByteRanges, ChunkId, ChunkIndex, ChunkVersion, FormatVersion, FsError, INLINE_MAX, InodeId, ServerId,
    SessionId, TimeNs,
};

use super::admission::{Admission, unchanged};
use super::pin::{extent, write_extent};
use super::{Command, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::layout::Layout;
use crate::lease_conflict::LeaseConflict;
use crate::op::commit::CommittedChunk;
use crate::op::fallocate::Fallocate;
use crate::op::share_chunks::ShareChunks;
use crate::op::view::View;
use crate::op::{chunk_reservation, commit, grant, inline, lease};
use crate::reply::Reply;
use crate::tables::Tables;

/// A change to a file's content or write leases.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ContentCommand {
    /// Grants a session a chunk's write lease with a new version, creating the chunk if necessary.
    GrantWrite {
        /// The writing session.
        session: SessionId,
        /// The file.
        inode: InodeId,
        /// The chunk's index in the file.
        index: ChunkIndex,
        /// Servers for a new chunk, chosen by the leader, in chain order.
        candidates: Vec<ServerId>,
        /// Servers that the holder failed to write to. They are removed from the chunk if a live server still has it.
        failed: Vec<ServerId>,
        /// Servers that the leader knows to be up.
        up: Vec<ServerId>,
        /// Whether the holder reports that no server acknowledged any write under the lease.
        nothing_written: bool,
        /// Whether the holder requests a new version without dropping a server: the copies are intact, but one stopped.
        renew: bool,
    },
    /// Grants the lease of a chunk that is written sequentially and erasure-coded directly. An existing chunk is
    /// granted unchanged.
    GrantParts {
        /// The writing session.
        session: SessionId,
        /// The file.
        inode: InodeId,
        /// The chunk's index in the file.
        index: ChunkIndex,
        /// The shard placement, chosen by the leader.
        layout: Layout,
    },
    /// Renews a session's lease with a server that has all data of the chunk, or of one shard, but is not in its row.
    JoinChain {
        /// The lease holder.
        session: SessionId,
        /// The file.
        inode: InodeId,
        /// The chunk.
        chunk: ChunkId,
        /// The lease's version when the leader chose the server.
        granted: ChunkVersion,
        /// The server.
        server: ServerId,
        /// The shard whose server it replaces, or 0 for a further full copy.
        shard: u8,
    },
    /// Makes written bytes part of the file.
    CommitWrite {
        /// The writing session.
        session: SessionId,
        /// The file.
        inode: InodeId,
        /// The minimum new file size in bytes.
        size_at_least: u64,
        /// Time of the last write; `None`: the entry's stamp.
        mtime: Option<TimeNs>,
        /// The chunks written.
        chunks: Vec<CommittedChunk>,
    },
    /// Makes a reserved chunk, which is durable on all servers of its reservation, the whole content of an empty file.
    CommitPacked {
        /// The session that holds the reservation.
        session: SessionId,
        /// The file.
        inode: InodeId,
        /// The chunk.
        chunk: ChunkId,
        /// The length of the chunk and of the file.
        length: u32,
    },
    /// Writes to a small file stored inline in the metadata.
    WriteInline {
        /// The file.
        inode: InodeId,
        /// The byte offset; ignored for an append.
        offset: u32,
        /// Write at the file's end, wherever that is when the command is applied.
        append: bool,
        /// The data; never empty.
        data: Bytes,
    },
    /// Releases write leases without a commit.
    ReleaseLease {
        /// The lease holder.
        session: SessionId,
        /// The file.
        inode: InodeId,
        /// The chunk indexes.
        indexes: Vec<ChunkIndex>,
    },
    /// Extends a file or punches a hole.
    Fallocate(Fallocate),
    /// Gives a file the chunks of another.
    Share(ShareChunks),
}

fn place_of(offset: u32, append: bool) -> inline::At {
    if append { inline::At::End } else { inline::At::Offset(offset) }
}

impl From<ContentCommand> for Command {
    fn from(command: ContentCommand) -> Self {
        Self::Content(command)
    }
}

impl ContentCommand {
    /// Returns the required format version.
    pub(super) fn format_version(&self) -> FormatVersion {
        match self {
            Self::GrantParts { .. } => FormatVersion::DIRECT,
            Self::JoinChain { .. } | Self::Share(_) => FormatVersion::RESILIENCE,
            Self::CommitPacked { .. } => FormatVersion::PACKED,
            Self::Fallocate(_) => FormatVersion::POSIX,
            Self::CommitWrite { chunks, .. } if chunks.iter().any(|chunk| chunk.opens_tail) => {
                FormatVersion::RESILIENCE
            }
            Self::CommitWrite { chunks, .. } if has_blocks(chunks) => FormatVersion::POSIX,
            Self::CommitWrite { chunks, .. } if has_patches(chunks) => FormatVersion::PATCHES,
            Self::GrantWrite { .. }
            | Self::CommitWrite { .. }
            | Self::WriteInline { .. }
            | Self::ReleaseLease { .. } => FormatVersion::FIRST,
        }
    }

    pub(super) fn check(&self) -> Result<(), FsError> {
        match self {
            Self::WriteInline { data, .. } if data.is_empty() || data.len() as u64 > INLINE_MAX => {
                Err(FsError::Invalid)
            }
            Self::WriteInline { .. }
            | Self::GrantWrite { .. }
            | Self::GrantParts { .. }
            | Self::CommitWrite { .. }
            | Self::CommitPacked { .. }
            | Self::Fallocate(_)
            | Self::Share(_)
            | Self::JoinChain { .. }
            | Self::ReleaseLease { .. } => Ok(()),
        }
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(super) fn payload(&self) -> usize {
        match self {
            Self::WriteInline { data, .. } => data.len(),
            Self::GrantWrite { .. }
            | Self::GrantParts { .. }
            | Self::CommitWrite { .. }
            | Self::CommitPacked { .. }
            | Self::Fallocate(_)
            | Self::Share(_)
            | Self::JoinChain { .. }
            | Self::ReleaseLease { .. } => 0,
        }
    }

    /// Returns another session's lease that would block the command.
    pub(super) fn lease_conflict(&self, tables: &Tables) -> Option<LeaseConflict> {
        match self {
            Self::GrantWrite { session, inode, index, .. }
            | Self::GrantParts { session, inode, index, .. } => {
                grant::lease_conflict(tables, *session, grant::Place { inode: *inode, index: *index })
            }
            Self::WriteInline { inode, offset, append, data } => {
                inline::lease_conflict(tables, *inode, place_of(*offset, *append), data)
            }
            Self::Fallocate(fallocate) => fallocate.lease_conflict(tables),
            Self::CommitWrite { .. }
            | Self::CommitPacked { .. }
            | Self::Share(_)
            | Self::JoinChain { .. }
            | Self::ReleaseLease { .. } => None,
        }
    }

    /// Returns the file whose content or leases the command changes.
    pub(super) fn inode(&self) -> InodeId {
        match self {
            Self::GrantWrite { inode, .. }
            | Self::GrantParts { inode, .. }
            | Self::CommitWrite { inode, .. }
            | Self::CommitPacked { inode, .. }
            | Self::WriteInline { inode, .. }
            | Self::Fallocate(Fallocate { inode, .. })
            | Self::Share(ShareChunks { to: (inode, _), .. })
            | Self::JoinChain { inode, .. }
            | Self::ReleaseLease { inode, .. } => *inode,
        }
    }

    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        match self {
            Self::GrantWrite { session, inode, index, candidates, failed, up, nothing_written, renew } => {
                let nothing_written = *nothing_written;
                let renew = *renew;
                let servers = grant::Servers { candidates, failed, up, nothing_written, renew };
                grant::grant(tables, *session, grant::Place { inode: *inode, index: *index }, servers)
            }
            Self::GrantParts { session, inode, index, layout } => {
                grant::grant_shards(tables, *session, grant::Place { inode: *inode, index: *index }, layout)
            }
            Self::CommitWrite { session, inode, size_at_least, mtime, chunks } => {
                let mtime = mtime.unwrap_or(stamp);
                let update = commit::FileUpdate { size_at_least: *size_at_least, mtime, stamp };
                commit::commit(tables, *session, *inode, update, chunks)
            }
            Self::CommitPacked { session, inode, chunk, length } => {
                chunk_reservation::commit(tables, stamp, *session, *inode, *chunk, *length)
            }
            Self::WriteInline { inode, offset, append, data } => {
                inline::write(tables, stamp, *inode, place_of(*offset, *append), data)
            }
            Self::ReleaseLease { session, inode, indexes } => {
                lease::release(tables, *session, *inode, indexes)
            }
            Self::JoinChain { session, inode, chunk, granted, server, shard } => {
                grant::join_chain(tables, *session, *inode, *chunk, *granted, *server, *shard)
            }
            Self::Fallocate(fallocate) => fallocate.run(tables, stamp),
            Self::Share(share) => share.run(tables, stamp),
        }
    }

    /// Checks the command for a confined session.
    pub(super) fn admit(&self, view: &View<'_>) -> Result<Admission, FsError> {
        let inode = match self {
            // The data is on the chunkservers already, under a lease that was granted when the session could write.
            Self::CommitWrite { inode, chunks, .. }
                if view.holds_lease(*inode, chunks.iter().map(|chunk| chunk.index)) =>
            {
                return Ok(Admission { before: view.dropping_privileges(*inode), ..Admission::default() });
            }
            Self::ReleaseLease { inode, indexes, .. } => {
                let is_held = view.holds_lease(*inode, indexes.iter().copied());
                return unchanged(if is_held { Ok(()) } else { view.need(*inode).map(drop) });
            }
            Self::GrantWrite { inode, .. }
            | Self::GrantParts { inode, .. }
            | Self::JoinChain { inode, .. }
            | Self::CommitWrite { inode, .. }
            | Self::CommitPacked { inode, .. }
            | Self::WriteInline { inode, .. } => *inode,
            Self::Fallocate(fallocate) => fallocate.inode,
            Self::Share(ShareChunks { from: (source, _), to: (target, _), .. }) => {
                view.check_read(*source)?;
                *target
            }
        };
        view.check_write(inode)?;
        Ok(Admission { before: view.dropping_privileges(inode), ..Admission::default() })
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::GrantWrite { session, inode, index, candidates, failed, up, nothing_written, renew } => {
                w.u8(tag::GRANT_WRITE);
                w.session(*session);
                w.inode(*inode);
                w.index(*index);
                w.list(candidates, Writer::server);
                w.list(failed, Writer::server);
                w.list(up, Writer::server);
                w.u8((*nothing_written).into());
                w.u8((*renew).into());
            }
            Self::GrantParts { session, inode, index, layout } => {
                w.u8(tag::GRANT_PARTS);
                w.session(*session);
                w.inode(*inode);
                w.index(*index);
                w.layout(layout);
            }
            Self::JoinChain { session, inode, chunk, granted, server, shard } => {
                w.u8(tag::JOIN_CHAIN);
                w.session(*session);
                w.inode(*inode);
                w.chunk(*chunk);
                w.version(*granted);
                w.server(*server);
                w.u8(*shard);
            }
            Self::CommitWrite { session, inode, size_at_least, mtime, chunks } => {
                let tag = commit_tag(chunks);
                w.u8(tag);
                w.session(*session);
                w.inode(*inode);
                w.var(*size_at_least);
                w.option(*mtime, Writer::time);
                w.each(chunks, |w, committed| write_committed(w, committed, tag));
            }
            Self::CommitPacked { session, inode, chunk, length } => {
                w.u8(tag::COMMIT_PACKED);
                w.session(*session);
                w.inode(*inode);
                w.chunk(*chunk);
                w.var((*length).into());
            }
            Self::WriteInline { inode, offset, append, data } => {
                w.u8(tag::WRITE_INLINE);
                w.inode(*inode);
                w.var((*offset).into());
                w.u8((*append).into());
                w.bytes(data);
            }
            Self::ReleaseLease { session, inode, indexes } => {
                w.u8(tag::RELEASE_LEASE);
                w.session(*session);
                w.inode(*inode);
                w.list(indexes, Writer::index);
            }
            Self::Share(share) => write_share(w, share),
            Self::Fallocate(fallocate) => {
                w.u8(tag::FALLOCATE);
                w.session(fallocate.session);
                w.inode(fallocate.inode);
                w.var(fallocate.offset);
                w.var(fallocate.length);
                w.u8(fallocate.keep_size.into());
                w.u8(fallocate.punch.into());
            }
        }
    }

    /// Decodes the command with this tag; `None` if it belongs to another family.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        Ok(Some(match tag {
            tag::GRANT_WRITE => Self::GrantWrite {
                session: r.session()?,
                inode: r.inode()?,
                index: r.index()?,
                candidates: r.list(Reader::server)?,
                failed: r.list(Reader::server)?,
                up: r.list(Reader::server)?,
                nothing_written: r.bool()?,
                renew: r.bool()?,
            },
            tag::GRANT_PARTS => Self::GrantParts {
                session: r.session()?,
                inode: r.inode()?,
                index: r.index()?,
                layout: r.layout()?,
            },
            tag::JOIN_CHAIN => Self::JoinChain {
                session: r.session()?,
                inode: r.inode()?,
                chunk: r.chunk()?,
                granted: r.version()?,
                server: r.server()?,
                shard: r.u8()?,
            },
            tag::COMMIT_WRITE | tag::COMMIT_PATCHES | tag::COMMIT_BLOCKS => Self::CommitWrite {
                session: r.session()?,
                inode: r.inode()?,
                size_at_least: r.var()?,
                mtime: r.option(Reader::time)?,
                chunks: committed_chunks(r, tag)?,
            },
            tag::COMMIT_PACKED => Self::CommitPacked {
                session: r.session()?,
                inode: r.inode()?,
                chunk: r.chunk()?,
                length: r.narrow()?,
            },
            tag::WRITE_INLINE => Self::WriteInline {
                inode: r.inode()?,
                offset: r.narrow()?,
                append: r.bool()?,
                data: r.bytes()?,
            },
            tag::RELEASE_LEASE => Self::ReleaseLease {
                session: r.session()?,
                inode: r.inode()?,
                indexes: r.list(Reader::index)?,
            },
            tag::SHARE_CHUNKS => {
                Self::Share(ShareChunks { from: extent(r)?, to: extent(r)?, length: r.var()? })
            }
            tag::FALLOCATE => Self::Fallocate(Fallocate {
                session: r.session()?,
                inode: r.inode()?,
                offset: r.var()?,
                length: r.var()?,
                keep_size: r.bool()?,
                punch: r.bool()?,
            }),
            _ => return Ok(None),
        }))
    }
}

fn write_share(w: &mut Writer, share: &ShareChunks) {
    w.u8(tag::SHARE_CHUNKS);
    write_extent(w, share.from);
    write_extent(w, share.to);
    w.var(share.length);
}

fn has_patches(chunks: &[CommittedChunk]) -> bool {
    chunks.iter().any(|committed| !committed.written.is_empty())
}

fn has_blocks(chunks: &[CommittedChunk]) -> bool {
    chunks.iter().any(|committed| committed.blocks.is_some())
}

/// Returns the tag of the oldest encoding that can represent a commit of these chunks.
fn commit_tag(chunks: &[CommittedChunk]) -> u8 {
    if has_blocks(chunks) {
        tag::COMMIT_BLOCKS
    } else if has_patches(chunks) {
        tag::COMMIT_PATCHES
    } else {
        tag::COMMIT_WRITE
    }
}

fn write_committed(w: &mut Writer, committed: &CommittedChunk, tag: u8) {
    w.index(committed.index);
    w.chunk(committed.chunk);
    w.version(committed.version);
    w.u8(u8::from(committed.release) | u8::from(committed.opens_tail) << 1);
    if tag != tag::COMMIT_WRITE {
        w.ranges(&committed.written);
    }
    if tag == tag::COMMIT_BLOCKS {
        w.option(committed.blocks.as_ref(), |w, blocks| {
            w.ranges(&blocks.written);
            w.ranges(&blocks.punched);
        });
    }
}

/// Accepts only the oldest encoding of the chunks, which is the one that every release writes.
fn committed_chunks(r: &mut Reader<'_>, tag: u8) -> Result<Vec<CommittedChunk>, CodecError> {
    let chunks = r.list(|r| committed(r, tag))?;
    if commit_tag(&chunks) == tag { Ok(chunks) } else { Err(CodecError::Value("commit tag")) }
}

fn committed(r: &mut Reader<'_>, tag: u8) -> Result<CommittedChunk, CodecError> {
    let index = r.index()?;
    let chunk = r.chunk()?;
    let version = r.version()?;
    // Bit 0 is `release` and bit 1 is `opens_tail`. No other bit may be set.
    let flags = Some(r.u8()?).filter(|flags| *flags < 4).ok_or(CodecError::Value("flags"))?;
    Ok(CommittedChunk {
        index,
        chunk,
        version,
        release: flags & 1 != 0,
        opens_tail: flags & 2 != 0,
        written: if tag == tag::COMMIT_WRITE { ByteRanges::new() } else { r.ranges()? },
        blocks: match tag {
            tag::COMMIT_BLOCKS => r.option(|r| Ok(BlockChanges::new(r.ranges()?, r.ranges()?)))?,
            _ => None,
        },
    })
}
