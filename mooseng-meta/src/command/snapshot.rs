//! Commands on a cell's snapshots and subscribers.
//!
//! A *subscriber* is another cell that receives this cell's changes in *rounds*. A round sends the difference between
//! the subscriber's *base*, the snapshot that it already has, and a new snapshot. A *full* round has no base, and lists
//! every object (docs/design/mirrors.md).

use mooseng_types::{CellId, ChunkId, FormatVersion, FsError, TimeNs};

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::op::snapshot;
use crate::reply::Reply;
use crate::snapshot::SnapshotId;
use crate::tables::Tables;

/// A change to the [snapshots](crate::snapshot). Each also does one step of [`SnapshotCommand::Merge`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotCommand {
    /// Takes one snapshot and opens a round on it for each subscriber, adding unknown ones. It is refused with
    /// `LeaseHeld` while a committed chunk has an active write lease, `Exists` if one of the subscribers has an open
    /// round, and `NoSpace` if there are too many subscribers or unmerged snapshots.
    Cut {
        /// Each subscriber with the snapshot that it has. Unless that is its recorded base, it gets a full round.
        subscribers: Vec<(CellId, Option<SnapshotId>)>,
        /// The new [key limit](crate::snapshot::Snapshots::key_limit).
        key_limit: u64,
    },
    /// Makes the subscriber's open snapshot its base. It is refused with `NotFound` if `snapshot` is neither the open
    /// one nor already the base.
    Acknowledge {
        /// The subscriber.
        subscriber: CellId,
        /// The snapshot that it has published.
        snapshot: SnapshotId,
    },
    /// Ends the rounds on a snapshot, if any. Their subscribers keep their bases.
    Abandon {
        /// The subscriber; `None` for all.
        subscriber: Option<CellId>,
        /// The snapshot.
        snapshot: SnapshotId,
    },
    /// Removes a subscriber, if it exists.
    Unsubscribe {
        /// The subscriber.
        subscriber: CellId,
    },
    /// Declares that a cell already has the present state: it gets a new base without a round.
    SetBase {
        /// The subscriber, which is added if it is unknown.
        subscriber: CellId,
    },
    /// Releases a subscriber's base if it is this snapshot and no round is open, so that its next round is full.
    DropBase {
        /// The subscriber.
        subscriber: CellId,
        /// The snapshot that it lacks.
        snapshot: SnapshotId,
    },
    /// Merges or deletes a bounded number of the before-images of released snapshots.
    Merge,
    /// Like `Cut`, but some leases do not prevent it. They are *suspended*, like those of lapsed sessions: the holder
    /// keeps its lease, and the round takes the chunk as a crash would leave it.
    CutDespite {
        /// As in `Cut`.
        subscribers: Vec<(CellId, Option<SnapshotId>)>,
        /// As in `Cut`.
        key_limit: u64,
        /// The chunks of those leases.
        stalled: Vec<ChunkId>,
    },
}

fn write_subscriber(w: &mut Writer, (cell, base): (CellId, Option<SnapshotId>)) {
    w.cell(cell);
    w.option(base, Writer::snapshot);
}

fn read_subscriber(r: &mut Reader<'_>) -> Result<(CellId, Option<SnapshotId>), CodecError> {
    Ok((r.cell()?, r.option(Reader::snapshot)?))
}

impl SnapshotCommand {
    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        if tables.format_version < FormatVersion::CELLS {
            return Err(FsError::NotSupported);
        }
        match *self {
            Self::Cut { ref subscribers, key_limit } => {
                snapshot::cut(tables, stamp, subscribers, key_limit, &[])?
            }
            Self::CutDespite { ref subscribers, key_limit, ref stalled } => {
                snapshot::cut(tables, stamp, subscribers, key_limit, stalled)?;
            }
            Self::Acknowledge { subscriber, snapshot } => {
                snapshot::acknowledge(tables, subscriber, snapshot)?
            }
            Self::Abandon { subscriber, snapshot } => snapshot::abandon(tables, subscriber, snapshot),
            Self::Unsubscribe { subscriber } => snapshot::unsubscribe(tables, subscriber),
            Self::SetBase { subscriber } => {
                snapshot::set_base(tables, stamp, &[subscriber])?;
            }
            Self::DropBase { subscriber, snapshot } => snapshot::drop_base(tables, subscriber, snapshot),
            Self::Merge => {}
        }
        snapshot::merge(tables);
        Ok(Reply::Done)
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match *self {
            Self::Cut { ref subscribers, key_limit } => {
                w.u8(tag::CUT_SNAPSHOT);
                w.list(subscribers, write_subscriber);
                w.var(key_limit);
            }
            Self::CutDespite { ref subscribers, key_limit, ref stalled } => {
                w.u8(tag::CUT_SNAPSHOT_DESPITE);
                w.list(subscribers, write_subscriber);
                w.var(key_limit);
                w.list(stalled, Writer::chunk);
            }
            Self::Acknowledge { subscriber, snapshot } => {
                w.u8(tag::ACKNOWLEDGE_SNAPSHOT);
                w.cell(subscriber);
                w.snapshot(snapshot);
            }
            Self::Abandon { subscriber, snapshot } => {
                w.u8(tag::ABANDON_SNAPSHOT);
                w.option(subscriber, Writer::cell);
                w.snapshot(snapshot);
            }
            Self::Unsubscribe { subscriber } => {
                w.u8(tag::UNSUBSCRIBE);
                w.cell(subscriber);
            }
            Self::SetBase { subscriber } => {
                w.u8(tag::SET_BASE_SNAPSHOT);
                w.cell(subscriber);
            }
            Self::DropBase { subscriber, snapshot } => {
                w.u8(tag::DROP_BASE_SNAPSHOT);
                w.cell(subscriber);
                w.snapshot(snapshot);
            }
            Self::Merge => w.u8(tag::MERGE_SNAPSHOTS),
        }
    }

    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match tag {
            tag::CUT_SNAPSHOT => Self::Cut { subscribers: r.list(read_subscriber)?, key_limit: r.var()? },
            tag::ACKNOWLEDGE_SNAPSHOT => Self::Acknowledge { subscriber: r.cell()?, snapshot: r.snapshot()? },
            tag::ABANDON_SNAPSHOT => {
                Self::Abandon { subscriber: r.option(Reader::cell)?, snapshot: r.snapshot()? }
            }
            tag::UNSUBSCRIBE => Self::Unsubscribe { subscriber: r.cell()? },
            tag::SET_BASE_SNAPSHOT => Self::SetBase { subscriber: r.cell()? },
            tag::DROP_BASE_SNAPSHOT => Self::DropBase { subscriber: r.cell()?, snapshot: r.snapshot()? },
            tag::CUT_SNAPSHOT_DESPITE => Self::CutDespite {
                subscribers: r.list(read_subscriber)?,
                key_limit: r.var()?,
                stalled: r.list(Reader::chunk)?,
            },
            tag::MERGE_SNAPSHOTS => Self::Merge,
            _ => return Err(CodecError::Value("command")),
        })
    }
}
