//! Delegated operations: changes that a client performs locally in a delegated directory and sends to the masters
//! shortly afterwards.

use mooseng_types::{Attributes, FormatVersion, FsError, InodeId, TimeNs};

use super::{AttrCommand, Command, NameCommand, RenameMode, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::op::lost_found;
use crate::reply::Reply;
use crate::tables::Tables;

/// A delegated operation, with the time that applications observed. It is applied exactly once, even if resent under
/// another session, and never overwrites a newer change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DelegatedOp {
    /// The inode that was created, removed, moved or changed. A created inode uses a reserved number.
    inode: InodeId,
    /// The inode that a rename replaced.
    replaced: Option<InodeId>,
    timestamp: TimeNs,
    change: Box<Command>,
}

/// Whether the command may be delegated.
fn is_delegated(change: &Command) -> bool {
    match change {
        Command::Name(NameCommand::Rename { mode, .. }) => *mode == RenameMode::Replace,
        Command::Name(change) => matches!(
            change,
            NameCommand::Create { .. } | NameCommand::Unlink { .. } | NameCommand::Rmdir { .. }
        ),
        Command::Attr(AttrCommand::SetAttr { change, .. }) => change.size.is_none(),
        _ => false,
    }
}

impl DelegatedOp {
    /// Wraps a command. Returns `EINVAL` if it cannot be delegated.
    pub fn new(
        change: Command,
        (inode, replaced): (InodeId, Option<InodeId>),
        timestamp: TimeNs,
    ) -> Result<Self, FsError> {
        if is_delegated(&change) {
            Ok(Self { inode, replaced, timestamp, change: Box::new(change) })
        } else {
            Err(FsError::Invalid)
        }
    }

    /// Returns the equivalent ordinary command.
    #[must_use]
    pub fn change(&self) -> &Command {
        &self.change
    }

    /// Returns the inode that the operation created, removed, moved or changed.
    pub(crate) fn inode(&self) -> InodeId {
        self.inode
    }

    /// Returns the operation with another command of the same kind.
    pub(crate) fn with_change(&self, change: Command) -> Self {
        Self { change: Box::new(change), ..*self }
    }

    pub(super) fn check(&self) -> Result<(), FsError> {
        self.change.check()
    }

    pub(super) fn format_version(&self) -> FormatVersion {
        self.change.format_version().max(FormatVersion::DELEGATED_OPS)
    }

    pub(super) fn payload(&self) -> usize {
        self.change.payload()
    }

    pub(super) fn run(&self, tables: &mut Tables) -> Result<Reply, FsError> {
        // The operation may be a resend that has been applied already, so the present entries decide what is left to
        // do.
        let target_of =
            |dir, name| tables.dentry(lost_found::resolve(tables, dir), name).map(|existing| existing.inode);
        match &*self.change {
            Command::Name(change) => match change {
                // The object was already created.
                NameCommand::Create { parent, name, .. } if target_of(*parent, name) == Some(self.inode) => {
                    Ok(Reply::Attr(tables.need(self.inode)?.attr(self.inode)))
                }
                NameCommand::Create { .. } => change.run_with(tables, self.timestamp, Some(self.inode)),
                // The entry was already removed.
                NameCommand::Unlink { parent, name } | NameCommand::Rmdir { parent, name }
                    if target_of(*parent, name) != Some(self.inode) =>
                {
                    Ok(Reply::Done)
                }
                // The entry was already moved.
                NameCommand::Rename { new_parent, new_name, .. }
                    if target_of(*new_parent, new_name) == Some(self.inode) =>
                {
                    Ok(Reply::Done)
                }
                // One of the two names has changed since the client made the rename.
                NameCommand::Rename { parent, name, new_parent, new_name, .. }
                    if target_of(*parent, name) != Some(self.inode)
                        || target_of(*new_parent, new_name) != self.replaced =>
                {
                    Err(FsError::Stale)
                }
                _ => change.run(tables, self.timestamp),
            },
            change => {
                let row = tables.need(self.inode)?;
                if row.ctime <= self.timestamp {
                    return change.run(tables, self.timestamp);
                }
                // Another client has changed the inode since, so this change of attributes is dropped. That is harmless
                // for times, which the newer ones supersede, but a dropped mode or owner must be reported.
                let attr = row.attr(self.inode);
                let access = |attr: Attributes| (attr.mode, attr.uid, attr.gid);
                let is_dropped = matches!(change, Command::Attr(AttrCommand::SetAttr { change, .. })
                    if access(attr.with_change(change, self.timestamp)) != access(attr));
                if is_dropped && tables.format_version >= FormatVersion::RECLAIM {
                    Err(FsError::Stale)
                } else {
                    Ok(Reply::Attr(attr))
                }
            }
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        w.u8(tag::DELEGATED);
        w.inode(self.inode);
        w.option(self.replaced, Writer::inode);
        w.time(self.timestamp);
        self.change.encode(w);
    }

    /// Decodes the operation after its tag; `None` for any other tag.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        if tag != tag::DELEGATED {
            return Ok(None);
        }
        let inode = r.inode()?;
        let replaced = r.option(Reader::inode)?;
        let timestamp = r.time()?;
        let tag = r.u8()?;
        // Nesting is rejected to prevent unbounded recursion.
        let change = match NameCommand::decode(tag, r)? {
            Some(change) => change.into(),
            None => {
                Command::from(AttrCommand::decode(tag, r)?.ok_or(CodecError::Value("delegated operation"))?)
            }
        };
        Self::new(change, (inode, replaced), timestamp)
            .map(Some)
            .map_err(|_| CodecError::Value("delegated operation"))
    }
}

impl From<DelegatedOp> for Command {
    fn from(delegated: DelegatedOp) -> Self {
        Self::Own(delegated)
    }
}
