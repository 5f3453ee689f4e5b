//! The change of a name under a precondition (docs/design/s3.md).

use bytes::Bytes;
use mooseng_types::{FileName, FsError, InodeFlags, InodeId, TimeNs};

use super::NameCommand;
use crate::codec::{CodecError, Reader, Writer};
use crate::command::{AttrCommand, Command, tag};
use crate::op::view::View;
use crate::op::xattr::{self, XattrMode};
use crate::op::{create, unlink};
use crate::reply::Reply;
use crate::tables::Tables;

/// Takes a name from its file, if it has one, and gives it to an unnamed file.
#[derive(Clone, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct Replacement {
    pub parent: InodeId,
    pub name: FileName,
    /// The precondition: the inode at the name and its content version, or both 0 if the name must not exist. Any
    /// others give `EEXIST`. `None` sets no precondition.
    pub expected: Option<(InodeId, u64)>,
    /// The file, and the name and value of its first `user.` attribute. `None` only removes the name.
    pub new: Option<(InodeId, Bytes, Bytes)>,
}

impl Replacement {
    pub(in crate::command) fn check(&self) -> Result<(), FsError> {
        match &self.new {
            Some((_, name, value)) if name.starts_with(b"user.") => xattr::check(name, value),
            Some(_) => Err(FsError::Invalid),
            None => Ok(()),
        }
    }

    /// Returns the commands whose limits apply to the new file.
    pub(in crate::command) fn steps(&self) -> impl Iterator<Item = Command> {
        self.new.clone().into_iter().flat_map(|(inode, name, value)| {
            let link = NameCommand::Link { inode, new_parent: self.parent, new_name: self.name.clone() };
            [AttrCommand::SetXattr { inode, name, value, mode: XattrMode::Any }.into(), link.into()]
        })
    }

    pub(in crate::command) fn admit(&self, view: &View<'_>) -> Result<(), FsError> {
        view.check_entries(self.parent)?;
        view.check_removal(self.parent, &self.name, false)?;
        self.steps().try_for_each(|step| view.check_command(&step))
    }

    pub(in crate::command) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        self.check()?;
        tables.need_live_dir(self.parent)?.flags.check_mutable()?;
        let old = tables.dentry(self.parent, &self.name).map(|dentry| dentry.inode);
        let present = old.and_then(|inode| Some((inode, tables.inode(inode)?.attr(inode).content_version)));
        if self.expected.is_some_and(|expected| expected != present.unwrap_or((InodeId::from_raw(0), 0))) {
            return Err(FsError::Exists);
        }
        let Some((inode, name, value)) = &self.new else {
            return unlink::unlink(tables, stamp, self.parent, &self.name);
        };
        let row =
            tables.inode(*inode).filter(|row| row.flags.has(InodeFlags::LINKABLE) && row.xattr_names == 0);
        row.ok_or(FsError::Invalid)?.flags.check_unrestricted()?;
        if old.is_some() {
            unlink::unlink(tables, stamp, self.parent, &self.name)?;
        }
        // The checks above leave these no reason to fail.
        xattr::set(tables, stamp, *inode, xattr::Value { name, value, mode: XattrMode::Any })?;
        create::link(tables, stamp, *inode, self.parent, &self.name).map(|_| Reply::Done)
    }

    pub(in crate::command) fn encode(&self, w: &mut Writer) {
        w.u8(tag::REPLACE);
        w.inode(self.parent);
        w.name(&self.name);
        w.option(self.expected, |w, (inode, version)| {
            w.inode(inode);
            w.var(version);
        });
        w.option(self.new.as_ref(), |w, (inode, name, value)| {
            w.inode(*inode);
            w.bytes(name);
            w.bytes(value);
        });
    }

    pub(in crate::command) fn decode(r: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            parent: r.inode()?,
            name: r.name()?,
            expected: r.option(|r| Ok((r.inode()?, r.var()?)))?,
            new: r.option(|r| Ok((r.inode()?, r.bytes()?, r.bytes()?)))?,
        })
    }
}
