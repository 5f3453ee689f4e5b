//! Commands on a cell's [timelines](crate::timeline).

use mooseng_types::{FsError, SessionId};

use super::{ClusterCommand, Command, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::op::timeline;
use crate::reply::Reply;
use crate::tables::Tables;
use crate::timeline::{Mark, Start};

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
}

impl From<TimelineCommand> for Command {
    fn from(command: TimelineCommand) -> Self {
        ClusterCommand::Timeline(Box::new(command)).into()
    }
}

impl TimelineCommand {
    pub(super) fn run(&self, t: &mut Tables) -> Result<Reply, FsError> {
        match self {
            Self::Begin { number, id, start, ended } => timeline::begin(t, *number, *id, *start, ended),
            Self::Confirm => Ok(timeline::confirm(t)),
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        let Self::Begin { number, id, start, ended } = self else { return w.u8(tag::CONFIRM_RESTORE) };
        w.u8(tag::BEGIN_TIMELINE);
        w.var(*number);
        w.var(*id);
        match start {
            Start::Witnessed => w.u8(0),
            Start::Unwitnessed => w.u8(1),
            Start::Rollback(seen) => {
                w.u8(2);
                w.bytes(&seen.encode());
            }
        }
        w.list(ended, Writer::session);
    }

    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Self, CodecError> {
        if tag == tag::CONFIRM_RESTORE {
            return Ok(Self::Confirm);
        }
        let (number, id) = (r.var()?, r.var()?);
        let start = match r.u8()? {
            0 => Start::Witnessed,
            1 => Start::Unwitnessed,
            2 => Start::Rollback(Mark::decode(r.slice()?)?),
            _ => return Err(CodecError::Value("start")),
        };
        Ok(Self::Begin { number, id, start, ended: r.list(Reader::session)? })
    }
}
