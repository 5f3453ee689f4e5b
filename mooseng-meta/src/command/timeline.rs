//! Commands on a cell's [timelines](crate::timeline).
//!
//! A *timeline* is the history of a cell between two starts of its whole group. A restore from a backup is a
//! *rollback*, and the changes that it forgets are the *lost history*. The chunkservers still have their effects
//! (docs/design/restore.md).

use mooseng_types::{ChunkId, FsError, SessionId};

use super::tag;
use crate::codec::{CodecError, Reader, Writer};
use crate::op::{adopt, reinstate, timeline};
use crate::reply::Reply;
use crate::tables::Tables;
use crate::timeline::{Adoption, Mark, PolicyRows, Start};

/// A change to the timelines.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[doc(hidden)]
pub enum TimelineCommand {
    /// Begins a timeline.
    Begin {
        /// Its number. Any but the next is refused as stale.
        number: u64,
        /// Its random id.
        id: u64,
        /// What the chunkservers have seen.
        start: Start,
        /// The sessions to close, because their clients may have leases, locks and caches from a lost history.
        ended: Vec<SessionId>,
    },
    /// Accepts a rollback or a forced recovery, so that deletion resumes.
    Confirm,
    /// Points a chunk's row at the copies or shards that a lost history has written.
    Adopt(ChunkId, Adoption),
    /// Reinstates the security policy that a lost history had.
    ReinstatePolicy(Box<PolicyRows>),
}

impl TimelineCommand {
    pub(super) fn run(&self, tables: &mut Tables) -> Result<Reply, FsError> {
        match self {
            Self::Begin { number, id, start, ended } => timeline::begin(tables, *number, *id, *start, ended),
            Self::Confirm => Ok(timeline::confirm(tables)),
            Self::Adopt(chunk, found) => adopt::adopt(tables, *chunk, found),
            Self::ReinstatePolicy(lost) => reinstate::reinstate(tables, lost),
        }
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(super) fn payload(&self) -> usize {
        if let Self::ReinstatePolicy(lost) = self { lost.encode().len() } else { 0 }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Begin { number, id, start, ended } => {
                w.u8(tag::BEGIN_TIMELINE);
                w.var(*number);
                w.var(*id);
                match start {
                    Start::Witnessed => w.u8(0),
                    Start::Unwitnessed => w.u8(1),
                    Start::Rollback(seen) | Start::LateRollback(seen) => {
                        w.u8(if matches!(start, Start::Rollback(_)) { 2 } else { 3 });
                        w.bytes(&seen.encode());
                    }
                }
                w.list(ended, Writer::session);
            }
            Self::Confirm => w.u8(tag::CONFIRM_RESTORE),
            Self::Adopt(chunk, found) => {
                w.u8(tag::ADOPT_CHUNK);
                w.chunk(*chunk);
                w.version(found.version);
                w.layout(&found.layout);
                w.u8(found.is_changed.into());
            }
            Self::ReinstatePolicy(lost) => {
                w.u8(tag::REINSTATE_POLICY);
                w.bytes(&lost.encode());
            }
        }
    }

    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match tag {
            tag::CONFIRM_RESTORE => Self::Confirm,
            tag::ADOPT_CHUNK => Self::Adopt(
                r.chunk()?,
                Adoption { version: r.version()?, layout: r.layout()?, is_changed: r.bool()? },
            ),
            tag::REINSTATE_POLICY => Self::ReinstatePolicy(Box::new(PolicyRows::decode(r.slice()?)?)),
            _ => Self::decode_begin(r)?,
        })
    }

    fn decode_begin(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        let number = r.var()?;
        let id = r.var()?;
        let start = match r.u8()? {
            0 => Start::Witnessed,
            1 => Start::Unwitnessed,
            2 => Start::Rollback(Mark::decode(r.slice()?)?),
            3 => Start::LateRollback(Mark::decode(r.slice()?)?),
            _ => return Err(CodecError::Value("start")),
        };
        Ok(Self::Begin { number, id, start, ended: r.list(Reader::session)? })
    }
}
