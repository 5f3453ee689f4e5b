//! File changes that a client writes back after a delay. They carry the time at which they were made.

use mooseng_types::{FsError, InodeId, Level, TimeNs};

use super::{AttrCommand, Command, ContentCommand, MovesLeases, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::response::Response;
use crate::tables::Tables;

/// An attribute change, inline write or commit, with the time at which the client made it visible to applications.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LateChange {
    made: TimeNs,
    /// The content version that the change is based on; `None` matches any.
    content: Option<u64>,
    change: Box<Command>,
}

/// Returns the target file if the command supports delayed write-back.
fn file_of(change: &Command) -> Option<InodeId> {
    match change {
        Command::Attr(AttrCommand::SetAttr { inode, change, .. }) if change.size.is_none() => Some(*inode),
        Command::Content(
            ContentCommand::WriteInline { inode, .. } | ContentCommand::CommitWrite { inode, .. },
        ) => Some(*inode),
        _ => None,
    }
}

impl LateChange {
    /// Wraps a command. Returns `EINVAL` if it does not support delayed write-back.
    pub fn new(change: impl Into<Command>, made: TimeNs, content: Option<u64>) -> Result<Self, FsError> {
        let change = Box::new(change.into());
        file_of(&change).ok_or(FsError::Invalid)?;
        Ok(Self { made, content, change })
    }

    /// Returns the wrapped command.
    #[must_use]
    pub fn change(&self) -> &Command {
        &self.change
    }

    pub(super) fn check(&self) -> Result<(), FsError> {
        self.change.check()
    }

    pub(super) fn level(&self) -> Level {
        self.change.level().max(Level::DELEGATIONS)
    }

    pub(super) fn payload(&self) -> usize {
        self.change.payload()
    }

    pub(super) fn moves_leases(&self) -> MovesLeases {
        self.change.moves_leases()
    }

    /// Applies the change. Returns `ESTALE` if another client has changed the content since.
    pub(super) fn run(&self, t: &mut Tables) -> Result<Response, FsError> {
        let file = file_of(&self.change).ok_or(FsError::Invalid)?;
        let content = t.need_file(file)?.content;
        if self.content.is_some_and(|expected| expected != content) {
            return Err(FsError::Stale);
        }
        self.change.run(t, self.made)
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        w.u8(tag::LATE);
        w.time(self.made);
        w.option(self.content, Writer::var);
        self.change.encode(w);
    }

    /// Decodes the change after its tag; `None` for any other tag.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        if tag != tag::LATE {
            return Ok(None);
        }
        let (made, content, tag) = (r.time()?, r.option(Reader::var)?, r.u8()?);
        // Nesting is rejected to prevent unbounded recursion.
        let change = match AttrCommand::decode(tag, r)? {
            Some(change) => change.into(),
            None => Command::from(ContentCommand::decode(tag, r)?.ok_or(CodecError::Value("late change"))?),
        };
        Self::new(change, made, content).map(Some).map_err(|_| CodecError::Value("late change"))
    }
}

impl From<LateChange> for Command {
    fn from(late: LateChange) -> Self {
        Self::Late(late)
    }
}
