//! File changes that a client writes back after a delay. They carry the time at which they were made.

use mooseng_types::{FormatVersion, FsError, InodeId, TimeNs};

use super::{AttrCommand, Command, ContentCommand, LeaseChanges, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::inode::InodeRow;
use crate::reply::Reply;
use crate::tables::Tables;

/// An attribute change, inline write or commit, with the time at which the client made it visible to applications.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeferredChange {
    timestamp: TimeNs,
    /// The content version that the change is based on; `None` matches any.
    content: Option<u64>,
    change: Box<Command>,
}

/// Returns the target file if the command supports delayed write-back.
fn file_of(change: &Command) -> Option<InodeId> {
    match change {
        Command::Attr(AttrCommand::SetAttr { inode, change, .. }) if change.size.is_none() => Some(*inode),
        Command::Content(
            ContentCommand::WriteInline { inode, .. }
            | ContentCommand::CommitWrite { inode, .. }
            | ContentCommand::CommitPacked { inode, .. },
        ) => Some(*inode),
        _ => None,
    }
}

impl DeferredChange {
    /// Wraps a command. Returns `EINVAL` if it does not support delayed write-back.
    pub fn new(change: impl Into<Command>, timestamp: TimeNs, content: Option<u64>) -> Result<Self, FsError> {
        let change = Box::new(change.into());
        file_of(&change).ok_or(FsError::Invalid)?;
        Ok(Self { timestamp, content, change })
    }

    /// Returns the wrapped command.
    #[must_use]
    pub fn change(&self) -> &Command {
        &self.change
    }

    pub(super) fn check(&self) -> Result<(), FsError> {
        self.change.check()
    }

    pub(super) fn format_version(&self) -> FormatVersion {
        self.change.format_version().max(FormatVersion::DELEGATIONS)
    }

    pub(super) fn payload(&self) -> usize {
        self.change.payload()
    }

    pub(super) fn lease_changes(&self) -> LeaseChanges {
        self.change.lease_changes()
    }

    /// Applies the change. Returns `ESTALE` if another client has changed the content since.
    pub(super) fn run(&self, tables: &mut Tables) -> Result<Reply, FsError> {
        let file = file_of(&self.change).ok_or(FsError::Invalid)?;
        let InodeRow { content, ctime, .. } = tables.need_file(file)?;
        if self.content.is_some_and(|expected| expected != content) {
            return Err(FsError::Stale);
        }
        let reply = self.change.run(tables, self.timestamp)?;
        if ctime <= self.timestamp || tables.format_version < FormatVersion::INTEGRITY {
            return Ok(reply);
        }
        // A later change, such as a rename, was applied before this one. Its `ctime` is restored, so that the time does
        // not go back.
        let row = InodeRow { ctime, ..tables.need(file)? };
        tables.put_inode(file, &row);
        Ok(if matches!(reply, Reply::Attr(_)) { Reply::Attr(row.attr(file)) } else { reply })
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        w.u8(tag::DEFERRED);
        w.time(self.timestamp);
        w.option(self.content, Writer::var);
        self.change.encode(w);
    }

    /// Decodes the change after its tag; `None` for any other tag.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        if tag != tag::DEFERRED {
            return Ok(None);
        }
        let timestamp = r.time()?;
        let content = r.option(Reader::var)?;
        let tag = r.u8()?;
        // Nesting is rejected to prevent unbounded recursion.
        let change = match AttrCommand::decode(tag, r)? {
            Some(change) => change.into(),
            None => {
                Command::from(ContentCommand::decode(tag, r)?.ok_or(CodecError::Value("deferred change"))?)
            }
        };
        Self::new(change, timestamp, content).map(Some).map_err(|_| CodecError::Value("deferred change"))
    }
}

impl From<DeferredChange> for Command {
    fn from(deferred: DeferredChange) -> Self {
        Self::Late(deferred)
    }
}
