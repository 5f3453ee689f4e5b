//! A change that a client has made by itself, in a directory that the masters had left to it; told a moment later.

use mooseng_types::{Attr, FsError, InodeId, Level, TimeNs};

use super::{AttrCommand, Command, NameCommand, RenameMode, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::op::lost_found;
use crate::response::Response;
use crate::tables::Tables;

/// What was changed, with the time that programs have seen. It is done once, also if it is told again under another session, and takes the place of
/// nothing newer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnChange {
    /// What was made, removed, moved or changed. The number of what was made had been reserved.
    inode: InodeId,
    /// What a move has replaced.
    replaced: Option<InodeId>,
    made: TimeNs,
    change: Box<Command>,
}

/// Whether a client may do this by itself.
fn is_own(change: &Command) -> bool {
    match change {
        Command::Name(NameCommand::Rename { mode, .. }) => *mode == RenameMode::Replace,
        Command::Name(change) => !matches!(change, NameCommand::Link { .. }),
        Command::Attr(AttrCommand::SetAttr { change, .. }) => change.size.is_none(),
        _ => false,
    }
}

impl OwnChange {
    /// `EINVAL` for what no client does by itself.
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

    /// What does the same.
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
                // It was removed before.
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

    /// Reads one whose tag has been read; `None` if the tag is another's.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        if tag != tag::OWN {
            return Ok(None);
        }
        let (inode, replaced, made, tag) = (r.inode()?, r.option(Reader::inode)?, r.time()?, r.u8()?);
        // None in another, which would be read to any depth.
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
