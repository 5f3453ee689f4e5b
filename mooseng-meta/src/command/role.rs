//! Commands that move a cell through a promotion.
//!
//! A promotion makes a mirror the *primary*, the one cell of its junction that accepts writes. A *role* names the
//! primary and the generation of its promotion. Of two roles, the greater one is in force. An *attempt* numbers one
//! request of the primary that its mounts flush (docs/design/mirrors.md).

use mooseng_types::{CellId, FsError, TimeNs};

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::op::role;
use crate::reply::Reply;
use crate::role::Role;
use crate::tables::Tables;

/// A step in a cell's own log. A step that does not fit the cell's stage is refused with `ESTALE`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RoleCommand {
    /// Adopts a greater role that the cell map or another cell has.
    Follow(Role),
    /// Makes this mirror the primary of a later generation, without the consent of the present one.
    Force {
        /// The new generation.
        generation: u64,
    },
    /// Starts a planned promotion: the primary asks its mounts to flush.
    Begin {
        /// The mirror to promote.
        successor: CellId,
    },
    /// Makes the primary read-only once its mounts have flushed for this attempt. For a deposed primary, it is enough
    /// that it has stopped waiting for them.
    Freeze(u64),
    /// Gives up this attempt at a planned promotion. The primary accepts writes again.
    Abort(u64),
    /// Ends this attempt by naming the successor, which must have every change. This cannot be undone.
    HandOver(u64),
    /// Records that a primary that has handed over is ready to pull rounds.
    Settle(Role),
    /// Does a bounded part of a takeover. After the last, the cell accepts writes.
    TakeOver {
        /// The other cells of the junction.
        subscribers: Vec<CellId>,
    },
    /// Moves a bounded number of the files that a deposed primary has changed to `lost+found`. This walk is the
    /// *failback*.
    Preserve,
    /// Ends a failback that has visited every name.
    EndFailback,
}

impl RoleCommand {
    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        if tables.cell == CellId::ROOT {
            return Err(FsError::NotSupported);
        }
        match self {
            Self::Follow(role) => role::follow(tables, *role),
            Self::Force { generation } => role::force(tables, *generation),
            Self::Begin { successor } => role::begin(tables, *successor),
            Self::Freeze(attempt) => role::freeze(tables, *attempt),
            Self::Abort(attempt) => role::abort(tables, *attempt),
            Self::HandOver(attempt) => role::hand_over(tables, stamp, *attempt),
            Self::Settle(role) => role::settle(tables, *role),
            Self::TakeOver { subscribers } => role::take_over(tables, stamp, subscribers),
            Self::Preserve => role::preserve(tables, stamp),
            Self::EndFailback => role::end_failback(tables),
        }
        .map(|()| Reply::Done)
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        w.u8(tag::CHANGE_ROLE);
        let mut numbered = |step, number: &u64| {
            w.u8(step);
            w.var(*number);
        };
        match self {
            Self::Force { generation } => numbered(0, generation),
            Self::Freeze(attempt) => numbered(1, attempt),
            Self::Abort(attempt) => numbered(2, attempt),
            Self::HandOver(attempt) => numbered(3, attempt),
            Self::Follow(role) => {
                w.u8(4);
                w.role(*role);
            }
            Self::Settle(role) => {
                w.u8(5);
                w.role(*role);
            }
            Self::Begin { successor } => {
                w.u8(6);
                w.cell(*successor);
            }
            Self::TakeOver { subscribers } => {
                w.u8(7);
                w.list(subscribers, Writer::cell);
            }
            Self::Preserve => w.u8(8),
            Self::EndFailback => w.u8(9),
        }
    }

    /// Decodes what follows the tag.
    pub(super) fn decode(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match r.u8()? {
            0 => Self::Force { generation: r.var()? },
            1 => Self::Freeze(r.var()?),
            2 => Self::Abort(r.var()?),
            3 => Self::HandOver(r.var()?),
            4 => Self::Follow(r.role()?),
            5 => Self::Settle(r.role()?),
            6 => Self::Begin { successor: r.cell()? },
            7 => Self::TakeOver { subscribers: r.list(Reader::cell)? },
            8 => Self::Preserve,
            9 => Self::EndFailback,
            _ => return Err(CodecError::Value("command")),
        })
    }
}
