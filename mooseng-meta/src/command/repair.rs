//! Commands that the masters initiate: adding and removing copies, and final deletion.

use mooseng_types::{ByteRanges, ChunkId, ChunkVersion, FormatVersion, FsError, InodeId, ServerId, TimeNs};

use super::{Command, LeaseChanges, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::layout::Layout;
use crate::op::{reap, replica, tail};
use crate::reply::Reply;
use crate::tables::Tables;

/// A change to a chunk's copies, or the deletion of an unlinked object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RepairCommand {
    /// Records a full copy on an additional server.
    AddReplica {
        /// The chunk.
        chunk: ChunkId,
        /// The version of the copy.
        version: ChunkVersion,
        /// The server.
        server: ServerId,
    },
    /// Removes a lost or surplus copy.
    RemoveReplica {
        /// The chunk.
        chunk: ChunkId,
        /// The server.
        server: ServerId,
    },
    /// Starts reconciling the possibly divergent copies of an unleased chunk. One copy takes a version reserved for
    /// this purpose, and the others are updated from it.
    BeginSettle {
        /// The chunk.
        chunk: ChunkId,
        /// The last version issued so far.
        granted: ChunkVersion,
    },
    /// Ends reconciliation: every available copy listed in the row matches the chosen one.
    EndSettle {
        /// The chunk.
        chunk: ChunkId,
        /// Their version.
        version: ChunkVersion,
    },
    /// Changes a chunk's layout to shards, or back to full copies.
    Reshape {
        /// The chunk.
        chunk: ChunkId,
        /// The version of all the new shards or copies.
        version: ChunkVersion,
        /// The new layout.
        layout: Layout,
    },
    /// Assigns a shard to another server.
    MovePart {
        /// The chunk.
        chunk: ChunkId,
        /// The shard's version.
        version: ChunkVersion,
        /// The shard index.
        index: u8,
        /// The server.
        server: ServerId,
    },
    /// Removes unlinked objects that no client has open.
    ReapOrphans {
        /// The objects.
        inodes: Vec<InodeId>,
    },
    /// Drops the records of dead chunks, which nothing refers to any more, once all their copies are deleted.
    ForgetDead {
        /// The chunks.
        chunks: Vec<ChunkId>,
    },
    /// Closes an open tail that its writer has not closed.
    RecoverTail {
        /// The file.
        inode: InodeId,
        /// The index of the entry that has opened the tail.
        opened: u64,
        /// The length of the chunk's copies.
        length: u32,
    },
    /// Like `EndSettle`, for a chunk whose chosen copy has been searched for data in its holes.
    EndSettleSparse {
        /// The chunk.
        chunk: ChunkId,
        /// The version of its copies.
        version: ChunkVersion,
        /// The blocks in which they hold only zeros.
        zeros: ByteRanges,
    },
}

impl From<RepairCommand> for Command {
    fn from(command: RepairCommand) -> Self {
        Self::Repair(command)
    }
}

impl RepairCommand {
    /// Returns the required format version.
    pub(super) fn format_version(&self) -> FormatVersion {
        match self {
            Self::BeginSettle { .. } | Self::EndSettle { .. } => FormatVersion::CLASSES,
            Self::RecoverTail { .. } => FormatVersion::RESILIENCE,
            Self::EndSettleSparse { .. } => FormatVersion::SITES,
            Self::Reshape { .. } | Self::MovePart { .. } => FormatVersion::CODES,
            Self::AddReplica { .. }
            | Self::RemoveReplica { .. }
            | Self::ReapOrphans { .. }
            | Self::ForgetDead { .. } => FormatVersion::FIRST,
        }
    }

    /// Returns the files whose write leases may change.
    pub(super) fn lease_changes(&self) -> LeaseChanges {
        match self {
            // A writer to an erasure-coded chunk may be waiting for the layout change.
            Self::ReapOrphans { .. } | Self::Reshape { .. } => LeaseChanges::Any,
            Self::RecoverTail { inode, .. } => LeaseChanges::Of(*inode),
            Self::AddReplica { .. }
            | Self::RemoveReplica { .. }
            | Self::BeginSettle { .. }
            | Self::EndSettle { .. }
            | Self::EndSettleSparse { .. }
            | Self::MovePart { .. }
            | Self::ForgetDead { .. } => LeaseChanges::None,
        }
    }

    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        match self {
            Self::RecoverTail { inode, opened, length } => {
                tail::recover(tables, stamp, *inode, *opened, *length)
            }
            // While a chunk is an open tail, only its copies record the length of its file. Repair waits until the tail
            // is closed.
            Self::AddReplica { chunk, .. }
            | Self::RemoveReplica { chunk, .. }
            | Self::BeginSettle { chunk, .. }
                if !tables.tails.is_empty()
                    && tables
                        .chunk(*chunk)
                        .is_some_and(|row| tables.session_table().is_tail(*chunk, &row)) =>
            {
                Err(FsError::Stale)
            }
            Self::AddReplica { chunk, version, server } => replica::add(tables, *chunk, *version, *server),
            Self::RemoveReplica { chunk, server } => replica::remove(tables, *chunk, *server),
            Self::BeginSettle { chunk, granted } => replica::begin_reconcile(tables, *chunk, *granted),
            Self::EndSettle { chunk, version } => {
                replica::end_reconcile(tables, *chunk, *version, &ByteRanges::new())
            }
            Self::EndSettleSparse { chunk, version, zeros } => {
                replica::end_reconcile(tables, *chunk, *version, zeros)
            }
            Self::Reshape { chunk, version, layout } => replica::reshape(tables, *chunk, *version, layout),
            Self::MovePart { chunk, version, index, server } => {
                replica::move_shard(tables, *chunk, *version, *index, *server)
            }
            Self::ReapOrphans { inodes } => Ok(reap::orphans(tables, inodes)),
            Self::ForgetDead { chunks } => Ok(reap::drop_dead(tables, chunks)),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::AddReplica { chunk, version, server } => {
                w.u8(tag::ADD_REPLICA);
                w.chunk(*chunk);
                w.version(*version);
                w.server(*server);
            }
            Self::RemoveReplica { chunk, server } => {
                w.u8(tag::REMOVE_REPLICA);
                w.chunk(*chunk);
                w.server(*server);
            }
            Self::BeginSettle { chunk, granted } => {
                w.u8(tag::BEGIN_SETTLE);
                w.chunk(*chunk);
                w.version(*granted);
            }
            Self::EndSettle { chunk, version } => {
                w.u8(tag::END_SETTLE);
                w.chunk(*chunk);
                w.version(*version);
            }
            Self::EndSettleSparse { chunk, version, zeros } => {
                w.u8(tag::END_SETTLE_SPARSE);
                w.chunk(*chunk);
                w.version(*version);
                w.ranges(zeros);
            }
            Self::Reshape { chunk, version, layout } => {
                w.u8(tag::RESHAPE);
                w.chunk(*chunk);
                w.version(*version);
                w.layout(layout);
            }
            Self::MovePart { chunk, version, index, server } => {
                w.u8(tag::MOVE_PART);
                w.chunk(*chunk);
                w.version(*version);
                w.u8(*index);
                w.server(*server);
            }
            Self::ReapOrphans { inodes } => {
                w.u8(tag::REAP_ORPHANS);
                w.list(inodes, Writer::inode);
            }
            Self::RecoverTail { inode, opened, length } => {
                w.u8(tag::RECOVER_TAIL);
                w.inode(*inode);
                w.var(*opened);
                w.var((*length).into());
            }
            Self::ForgetDead { chunks } => {
                w.u8(tag::FORGET_DEAD);
                w.list(chunks, Writer::chunk);
            }
        }
    }

    /// Decodes the command with this tag; `None` if it belongs to another family.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        Ok(Some(match tag {
            tag::ADD_REPLICA => {
                Self::AddReplica { chunk: r.chunk()?, version: r.version()?, server: r.server()? }
            }
            tag::REMOVE_REPLICA => Self::RemoveReplica { chunk: r.chunk()?, server: r.server()? },
            tag::BEGIN_SETTLE => Self::BeginSettle { chunk: r.chunk()?, granted: r.version()? },
            tag::END_SETTLE => Self::EndSettle { chunk: r.chunk()?, version: r.version()? },
            tag::END_SETTLE_SPARSE => {
                Self::EndSettleSparse { chunk: r.chunk()?, version: r.version()?, zeros: r.ranges()? }
            }
            tag::RESHAPE => Self::Reshape { chunk: r.chunk()?, version: r.version()?, layout: r.layout()? },
            tag::MOVE_PART => Self::MovePart {
                chunk: r.chunk()?,
                version: r.version()?,
                index: r.u8()?,
                server: r.server()?,
            },
            tag::REAP_ORPHANS => Self::ReapOrphans { inodes: r.list(Reader::inode)? },
            tag::FORGET_DEAD => Self::ForgetDead { chunks: r.list(Reader::chunk)? },
            tag::RECOVER_TAIL => {
                Self::RecoverTail { inode: r.inode()?, opened: r.var()?, length: r.narrow()? }
            }
            _ => return Ok(None),
        }))
    }
}
