//! Commands that change the members of a shared directory in a member's own log.

use mooseng_types::{CellId, FsError};

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::op::members;
use crate::reply::Reply;
use crate::tables::Tables;

/// A step in a member's own log. A step that no longer fits is refused with `ESTALE`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberCommand {
    /// Starts to exchange rounds with a cell that was never evicted.
    Admit(CellId),
    /// Refuses all further rounds from a cell.
    Evict(CellId),
    /// Asks the mounts to flush, for this attempt at removal. [`RoleCommand::Freeze`](super::RoleCommand) follows.
    Leave(u64),
    /// Ends this attempt at removal. A read-only cell is sealed if a peer has all its changes; otherwise the cell
    /// accepts writes again.
    Answer(u64),
    /// Accepts writes again without answering, unless the cell is sealed.
    Stay,
}

impl MemberCommand {
    pub(super) fn run(self, tables: &mut Tables) -> Result<Reply, FsError> {
        match self {
            Self::Admit(cell) => members::admit(tables, cell),
            Self::Evict(cell) => members::evict(tables, cell),
            Self::Leave(attempt) => members::leave(tables, attempt),
            Self::Answer(attempt) => members::answer(tables, attempt),
            Self::Stay => members::stay(tables),
        }
        .map(|()| Reply::Done)
    }

    pub(super) fn encode(self, w: &mut Writer) {
        let (step, number) = match self {
            Self::Admit(cell) => (0, cell.raw().into()),
            Self::Evict(cell) => (1, cell.raw().into()),
            Self::Leave(attempt) => (2, attempt),
            Self::Answer(attempt) => (3, attempt),
            Self::Stay => (4, 0),
        };
        w.u8(tag::CHANGE_MEMBERS);
        w.u8(step);
        w.var(number);
    }

    /// Decodes what follows the tag.
    pub(super) fn decode(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match r.u8()? {
            0 => Self::Admit(r.cell()?),
            1 => Self::Evict(r.cell()?),
            2 => Self::Leave(r.var()?),
            3 => Self::Answer(r.var()?),
            4 if r.var()? == 0 => Self::Stay,
            _ => return Err(CodecError::Value("command")),
        })
    }
}
