//! Commands on the chunks that snapshots pin.
//!
//! A snapshot for a replication round *pins* each extent (the data at one chunk index of a file) until its subscriber
//! has fetched it. A *clone* is a chunk outside any file into which pinned bytes are copied, so that a writer can
//! change the original. `op::pin` describes when one is needed.

use mooseng_types::{ChunkId, FsError, ServerId};

use super::{LeaseChanges, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::detached::DetachedGoal;
use crate::op::pin;
use crate::pin::{ExtentId, UNPIN_MAX};
use crate::reply::Reply;
use crate::snapshot::SnapshotId;
use crate::tables::Tables;

/// A change to pins or to the chunks that preserve their bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PinCommand {
    /// Allocates the detached chunk into which a pinned extent is copied.
    BeginClone {
        /// The extent.
        extent: ExtentId,
        /// The server that makes the copy.
        server: ServerId,
        /// The redundancy that repair gives the clone.
        goal: DetachedGoal,
    },
    /// Moves the extent's pins to its clone, or discards the clone.
    EndClone {
        /// The extent.
        extent: ExtentId,
        /// The clone.
        chunk: ChunkId,
        /// The server that has reported the complete copy; `None` discards it.
        server: Option<ServerId>,
    },
    /// Releases extents that the subscriber of an open snapshot has fetched.
    Unpin {
        /// The snapshot.
        snapshot: SnapshotId,
        /// At most [`UNPIN_MAX`] extents.
        extents: Vec<ExtentId>,
    },
    /// Removes some pins of a snapshot that is no longer open.
    Sweep,
}

pub(super) fn write_extent(w: &mut Writer, (inode, index): ExtentId) {
    w.inode(inode);
    w.index(index);
}

pub(super) fn extent(r: &mut Reader<'_>) -> Result<ExtentId, CodecError> {
    Ok((r.inode()?, r.index()?))
}

/// Reads a goal, which is stored as a chunk index. Only its canonical index is accepted.
fn goal(r: &mut Reader<'_>) -> Result<DetachedGoal, CodecError> {
    let index = r.index()?;
    Some(DetachedGoal::from_index(index))
        .filter(|goal| goal.as_index() == index)
        .ok_or(CodecError::Value("goal"))
}

impl PinCommand {
    /// Returns the files whose writers may no longer have to wait.
    pub(super) fn lease_changes(&self) -> LeaseChanges {
        match self {
            Self::EndClone { extent, .. } => LeaseChanges::Of(extent.0),
            Self::Unpin { .. } => LeaseChanges::Any,
            Self::BeginClone { .. } | Self::Sweep => LeaseChanges::None,
        }
    }

    pub(super) fn run(&self, tables: &mut Tables) -> Result<Reply, FsError> {
        match self {
            Self::BeginClone { extent, server, goal } => pin::begin_clone(tables, *extent, *server, *goal),
            Self::EndClone { extent, chunk, server } => pin::end_clone(tables, *extent, *chunk, *server),
            Self::Unpin { extents, .. } if extents.len() > UNPIN_MAX => Err(FsError::Invalid),
            Self::Unpin { snapshot, extents } => pin::unpin(tables, *snapshot, extents),
            Self::Sweep => Ok(pin::sweep(tables)),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::BeginClone { extent, server, goal } => {
                w.u8(tag::BEGIN_CLONE);
                write_extent(w, *extent);
                w.server(*server);
                w.index(goal.as_index());
            }
            Self::EndClone { extent, chunk, server } => {
                w.u8(tag::END_CLONE);
                write_extent(w, *extent);
                w.chunk(*chunk);
                w.option(*server, Writer::server);
            }
            Self::Unpin { snapshot, extents } => {
                w.u8(tag::UNPIN);
                w.snapshot(*snapshot);
                w.list(extents, write_extent);
            }
            Self::Sweep => w.u8(tag::SWEEP_PINS),
        }
    }

    /// Decodes the command with one of this family's tags.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match tag {
            tag::BEGIN_CLONE => Self::BeginClone { extent: extent(r)?, server: r.server()?, goal: goal(r)? },
            tag::END_CLONE => {
                Self::EndClone { extent: extent(r)?, chunk: r.chunk()?, server: r.option(Reader::server)? }
            }
            tag::UNPIN => Self::Unpin { snapshot: r.snapshot()?, extents: r.list(extent)? },
            tag::SWEEP_PINS => Self::Sweep,
            _ => return Err(CodecError::Value("command")),
        })
    }
}
