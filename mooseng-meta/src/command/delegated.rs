//! Delegated operations: changes that a client performs locally in a delegated directory and sends to the masters
//! shortly afterwards.

use mooseng_types::{Attr, FsError, InodeId, Level, TimeNs};

use super::{AttrCommand, Command, NameCommand, RenameMode, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::op::lost_found;
use crate::response::Response;
use crate::tables::Tables;

/// A delegated operation, with the time that applications observed. It is applied exactly once, even if resent under
/// another session, and never overwrites a newer change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnChange {
    /// The inode that was created, removed, moved or changed. A created inode uses a reserved number.
    inode: InodeId,
    /// The inode that a rename replaced.
    replaced: Option<InodeId>,
    made: TimeNs,
    change: Box<Command>,
}

/// Whether the command may be delegated.
fn is_own(change: &Command) -> bool {
    match change {
        Command::Name(NameCommand::Rename { mode, .. }) => *mode == RenameMode::Replace,
        Command::Name(change) => !matches!(change, NameCommand::Link { .. }),
        Command::Attr(AttrCommand::SetAttr { change, .. }) => change.size.is_none(),
        _ => false,
    }
}

impl OwnChange {
    /// Wraps a command. Returns `EINVAL` if it cannot be delegated.
    pub fn new(
        change: Command,
        (inode, replaced): (InodeId, Option<InodeId>),
        made: TimeNs,
    ) -> Result<Self, FsError> {
        if is_own(&change) {
            Ok(Self { inode, replaced, made, change: Box::new(change) })
        } else {
            Err(FsError::Invalid)
        }
    }

    /// Returns the equivalent ordinary command.
    #[must_use]
    pub fn change(&self) -> &Command {
        &self.change
    }

    pub(super) fn check(&self) -> Result<(), FsError> {
        self.change.check()
    }

    pub(super) fn level(&self) -> Level {
        Level::OWN_CHANGES
    }

    pub(super) fn payload(&self) -> usize {
        self.change.payload()
    }

    pub(super) fn run(&self, t: &mut Tables) -> Result<Response, FsError> {
        let leads_to = |dir, name| t.dentry(lost_found::resolve(t, dir), name).map(|there| there.inode);
        match &*self.change {
            Command::Name(change) => match change {
                NameCommand::Create { parent, name, .. } if leads_to(*parent, name) == Some(self.inode) => {
                    Ok(Response::Attr(t.need(self.inode)?.attr(self.inode)))
                }
                NameCommand::Create { .. } => change.run_with(t, self.made, Some(self.inode)),
                // The entry was already removed.
                NameCommand::Unlink { parent, name } | NameCommand::Rmdir { parent, name }
                    if leads_to(*parent, name) != Some(self.inode) =>
                {
                    Ok(Response::Done)
                }
                NameCommand::Rename { new_parent, new_name, .. }
                    if leads_to(*new_parent, new_name) == Some(self.inode) =>
                {
                    Ok(Response::Done)
                }
                NameCommand::Rename { parent, name, new_parent, new_name, .. }
                    if leads_to(*parent, name) != Some(self.inode)
                        || leads_to(*new_parent, new_name) != self.replaced =>
                {
                    Err(FsError::Stale)
                }
                _ => change.run(t, self.made),
            },
            change => {
                let row = t.need(self.inode)?;
                if row.ctime <= self.made {
                    return change.run(t, self.made);
                }
                // Another client has changed the inode since. Its times supersede ours; a mode or owner that is dropped must be reported.
                let attr = row.attr(self.inode);
                let access = |attr: Attr| (attr.mode, attr.uid, attr.gid);
                let is_dropped = matches!(change, Command::Attr(AttrCommand::SetAttr { change, .. })
                    if access(change.applied_to(attr, self.made)) != access(attr));
                if is_dropped && t.level >= Level::RECLAIM {
                    Err(FsError::Stale)
                } else {
                    Ok(Response::Attr(attr))
                }
            }
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        w.u8(tag::OWN);
        w.inode(self.inode);
        w.option(self.replaced, Writer::inode);
        w.time(self.made);
        self.change.encode(w);
    }

    /// Decodes the operation after its tag; `None` for any other tag.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        if tag != tag::OWN {
            return Ok(None);
        }
        let (inode, replaced, made, tag) = (r.inode()?, r.option(Reader::inode)?, r.time()?, r.u8()?);
        // Nesting is rejected to prevent unbounded recursion.
        let change = match NameCommand::decode(tag, r)? {
            Some(change) => change.into(),
            None => Command::from(AttrCommand::decode(tag, r)?.ok_or(CodecError::Value("own change"))?),
        };
        Self::new(change, (inode, replaced), made).map(Some).map_err(|_| CodecError::Value("own change"))
    }
}

impl From<OwnChange> for Command {
    fn from(own: OwnChange) -> Self {
        Self::Own(own)
    }
}
