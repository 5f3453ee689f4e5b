//! Commands on attributes and extended attributes.

use bytes::Bytes;
use mooseng_types::permission::CAPABILITIES;
use mooseng_types::{
    Acl, AclKind, FormatVersion, FsError, InodeFlags, InodeId, SessionId, SetAttr, SetTime, TimeNs,
};

use super::admission::{Admission, unchanged};
use super::{Command, tag};
use crate::codec::{CodecError, Reader, Writer};
use crate::history::{Action, Permissions};
use crate::inode::InodeRow;
use crate::lease_conflict::LeaseConflict;
use crate::op::view::View;
use crate::op::xattr::XattrMode;
use crate::op::{acl, attr, restriction, xattr};
use crate::reply::Reply;
use crate::tables::Tables;

/// A change of attributes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AttrCommand {
    /// `chmod(2)`, `chown(2)`, `truncate(2)`, `utimensat(2)`.
    SetAttr {
        /// The object.
        inode: InodeId,
        /// The change.
        change: SetAttr,
        /// The calling session, whose own leases do not block a truncation.
        session: Option<SessionId>,
    },
    /// `setxattr(2)`.
    SetXattr {
        /// The object.
        inode: InodeId,
        /// The attribute, with its namespace (`user.`).
        name: Bytes,
        /// Its new value.
        value: Bytes,
        /// Whether it may, or must, exist.
        mode: XattrMode,
    },
    /// `removexattr(2)`.
    RemoveXattr {
        /// The object.
        inode: InodeId,
        /// The attribute.
        name: Bytes,
    },
    /// Sets or removes a POSIX ACL.
    SetAcl {
        /// The object.
        inode: InodeId,
        /// Which of its ACLs.
        kind: AclKind,
        /// The [encoded](Acl::encode) ACL; empty to remove it.
        value: Bytes,
        /// Whether an access ACL also clears set-group-ID, because the caller is not in the object's group.
        clears_set_gid: bool,
    },
    /// A read on a mount with `relatime`. It is never refused.
    SetAccessTime {
        /// The object.
        inode: InodeId,
        /// The access time that the reader saw; under any other the command has no effect.
        previous: TimeNs,
        /// The time of the read.
        atime: TimeNs,
    },
    /// `chattr(1)`.
    SetFlags {
        /// The file or directory.
        inode: InodeId,
        /// Its new [restrictions](InodeFlags::RESTRICTIONS); other flags are ignored.
        flags: InodeFlags,
    },
}

impl From<AttrCommand> for Command {
    fn from(command: AttrCommand) -> Self {
        Self::Attr(command)
    }
}

impl AttrCommand {
    pub(super) fn check(&self) -> Result<(), FsError> {
        match self {
            Self::SetAttr { .. } | Self::SetFlags { .. } | Self::SetAccessTime { .. } => Ok(()),
            Self::SetAcl { value, .. } => Acl::parse(value).map(drop),
            Self::SetXattr { name, value, .. } => xattr::check(name, value),
            Self::RemoveXattr { name, .. } => xattr::check(name, &[]),
        }
    }

    pub(super) fn format_version(&self) -> FormatVersion {
        match self {
            Self::SetAcl { .. } | Self::SetFlags { .. } | Self::SetAccessTime { .. } => FormatVersion::POSIX,
            Self::SetAttr { .. } | Self::SetXattr { .. } | Self::RemoveXattr { .. } => FormatVersion::FIRST,
        }
    }

    /// Returns the size of the variable-length payload in bytes.
    pub(super) fn payload(&self) -> usize {
        match self {
            Self::SetXattr { value, .. } | Self::SetAcl { value, .. } => value.len(),
            Self::SetAttr { .. }
            | Self::RemoveXattr { .. }
            | Self::SetFlags { .. }
            | Self::SetAccessTime { .. } => 0,
        }
    }

    /// Returns another session's lease that would block the command.
    pub(super) fn lease_conflict(&self, tables: &Tables) -> Option<LeaseConflict> {
        match self {
            Self::SetAttr { inode, change, session } => {
                attr::lease_conflict(tables, *inode, change.size?, *session)
            }
            Self::SetFlags { inode, flags } => restriction::lease_conflict(tables, *inode, *flags),
            Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::SetAcl { .. }
            | Self::SetAccessTime { .. } => None,
        }
    }

    /// Returns the inode that the command changes.
    pub(super) fn inode(&self) -> InodeId {
        match self {
            Self::SetAttr { inode, .. }
            | Self::SetXattr { inode, .. }
            | Self::RemoveXattr { inode, .. }
            | Self::SetAcl { inode, .. }
            | Self::SetAccessTime { inode, .. }
            | Self::SetFlags { inode, .. } => *inode,
        }
    }

    /// Returns the file whose leases the command may end by truncation.
    pub(super) fn shortened(&self) -> Option<InodeId> {
        match self {
            Self::SetAttr { inode, change, .. } => change.size.map(|_| *inode),
            Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::SetAcl { .. }
            | Self::SetAccessTime { .. }
            | Self::SetFlags { .. } => None,
        }
    }

    pub(super) fn run(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        // A change of permissions is noted in the history, for which the object's previous row is needed.
        let before = self.sets_permissions().then(|| tables.inode(self.inode())).flatten();
        let reply = self.change(tables, stamp)?;
        if let Some(before) = before
            && let Some(action) = tables.inode(self.inode()).and_then(|after| self.action(&before, &after))
        {
            tables.note_permissions(self.inode(), before.kind, action);
        }
        Ok(reply)
    }

    /// Returns what the command has done to the permissions of its object, if anything.
    fn action(&self, before: &InodeRow, after: &InodeRow) -> Option<Action> {
        let [old, new] =
            [before, after].map(|row| Permissions { mode: row.mode, uid: row.uid, gid: row.gid });
        match self {
            Self::SetAcl { .. } => Some(Action::SetAcl),
            Self::SetFlags { .. } => (before.flags != after.flags).then_some(Action::SetFlags),
            _ => (old != new).then_some(Action::SetPermissions(old, new)),
        }
    }

    fn sets_permissions(&self) -> bool {
        match self {
            Self::SetAttr { change, .. } => change.mode.is_some() || change.uid.or(change.gid).is_some(),
            Self::SetAcl { .. } | Self::SetFlags { .. } => true,
            Self::SetXattr { .. } | Self::RemoveXattr { .. } | Self::SetAccessTime { .. } => false,
        }
    }

    fn change(&self, tables: &mut Tables, stamp: TimeNs) -> Result<Reply, FsError> {
        match self {
            Self::SetAttr { inode, change, session } => attr::set(tables, stamp, *inode, change, *session),
            Self::SetXattr { inode, name, value, mode } => {
                xattr::set(tables, stamp, *inode, xattr::Value { name, value, mode: *mode })
            }
            Self::RemoveXattr { inode, name } => xattr::remove(tables, stamp, *inode, name),
            Self::SetAcl { inode, kind, value, clears_set_gid } => {
                acl::set(tables, stamp, *inode, *kind, value, *clears_set_gid).map(Reply::Attr)
            }
            Self::SetAccessTime { inode, previous, atime } => {
                Ok(attr::set_access_time(tables, *inode, *previous, *atime))
            }
            Self::SetFlags { inode, flags } => restriction::set(tables, stamp, *inode, *flags),
        }
    }

    /// Checks the command for a confined session.
    pub(super) fn admit(&self, view: &View<'_>) -> Result<Admission, FsError> {
        match self {
            Self::SetAccessTime { inode, .. } => {
                let is_skipped = view.check_writable().and_then(|()| view.check_read(*inode)).is_err();
                Ok(Admission { is_skipped, ..Admission::default() })
            }
            _ if view.confinement.read_only => Err(FsError::ReadOnly),
            Self::SetAttr { inode, change, session } => {
                let row = view.need(*inode)?;
                let checked =
                    view.apply_rule(*inode, &row, |actor, attr, acl| actor.check_set_attr(attr, acl, change));
                // Without squash the session may act as root, so no rule applies and `checked` is `None`.
                let Some(change) = checked.transpose()? else { return unchanged(Ok(())) };
                let before = match change.size {
                    Some(_) => view.dropping_privileges(*inode),
                    None => Vec::new(),
                };
                // A truncation drops the set-ID bits that the session may not keep. A mode in the same change must not
                // bring back those that confer an identity which the session lacks.
                let foreign = view.apply_rule(*inode, &row, |actor, attr, _| actor.foreign_set_id_bits(attr));
                let dropped = if change.size.is_some() { foreign.unwrap_or(0) } else { 0 };
                let change = SetAttr { mode: change.mode.map(|mode| mode & !dropped), ..change };
                let command = Self::SetAttr { inode: *inode, change, session: *session };
                Ok(Admission { before, ..Admission::replacing(Some(command)) })
            }
            // A writer's kernel removes the capabilities before it writes.
            Self::RemoveXattr { inode, name } if name == CAPABILITIES => unchanged(view.check_write(*inode)),
            Self::SetXattr { inode, name, .. } | Self::RemoveXattr { inode, name } => {
                view.check_rule(*inode, |actor, attr, acl| actor.check_set_xattr(attr, acl, name))?;
                Ok(view.setting_acl(*inode, AclKind::of_attribute(name)))
            }
            Self::SetAcl { inode, kind, value, .. } => {
                view.check_owner(*inode)?;
                let kind = if value.is_empty() { None } else { Some(*kind) };
                Ok(view.setting_acl(*inode, kind))
            }
            // Only root may change the restrictions, so under squash the owner may only set those that the object has.
            Self::SetFlags { inode, flags } => unchanged(view.check_rule(*inode, |actor, attr, _| {
                let is_unchanged = flags.restrictions() == attr.flags().restrictions();
                if is_unchanged && actor.has_uid(attr.uid) { Ok(()) } else { Err(FsError::NotPermitted) }
            })),
        }
    }

    pub(super) fn is_refusable_growth(&self) -> bool {
        match self {
            Self::SetXattr { .. } => true,
            Self::SetAttr { .. }
            | Self::RemoveXattr { .. }
            | Self::SetAcl { .. }
            | Self::SetAccessTime { .. }
            | Self::SetFlags { .. } => false,
        }
    }

    pub(super) fn encode(&self, w: &mut Writer) {
        match self {
            Self::SetAttr { inode, change, session } => {
                w.u8(tag::SET_ATTR);
                w.inode(*inode);
                w.option(change.mode, |w, mode| w.var(mode.into()));
                w.option(change.uid, |w, uid| w.var(uid.into()));
                w.option(change.gid, |w, gid| w.var(gid.into()));
                w.option(change.size, Writer::var);
                w.option(change.atime, put_set_time);
                w.option(change.mtime, put_set_time);
                w.option(*session, Writer::session);
            }
            Self::SetXattr { inode, name, value, mode } => {
                w.u8(tag::SET_XATTR);
                w.inode(*inode);
                w.bytes(name);
                w.bytes(value);
                w.u8(mode.raw());
            }
            Self::SetAcl { inode, kind, value, clears_set_gid } => {
                w.u8(tag::SET_ACL);
                w.inode(*inode);
                w.u8((*kind == AclKind::Default).into());
                w.bytes(value);
                w.u8((*clears_set_gid).into());
            }
            Self::SetAccessTime { inode, previous, atime } => {
                w.u8(tag::SET_ACCESS_TIME);
                w.inode(*inode);
                w.time(*previous);
                w.time(*atime);
            }
            Self::SetFlags { inode, flags } => {
                w.u8(tag::SET_FLAGS);
                w.inode(*inode);
                w.u8(flags.raw());
            }
            Self::RemoveXattr { inode, name } => {
                w.u8(tag::REMOVE_XATTR);
                w.inode(*inode);
                w.bytes(name);
            }
        }
    }

    /// Decodes the command with this tag; `None` if it belongs to another family.
    pub(super) fn decode(tag: u8, r: &mut Reader<'_>) -> Result<Option<Self>, CodecError> {
        Ok(Some(match tag {
            tag::SET_ATTR => {
                Self::SetAttr { inode: r.inode()?, change: set_attr(r)?, session: r.option(Reader::session)? }
            }
            tag::SET_XATTR => Self::SetXattr {
                inode: r.inode()?,
                name: r.bytes()?,
                value: r.bytes()?,
                mode: XattrMode::from_raw(r.u8()?).ok_or(CodecError::Value("xattr mode"))?,
            },
            tag::REMOVE_XATTR => Self::RemoveXattr { inode: r.inode()?, name: r.bytes()? },
            tag::SET_ACL => Self::SetAcl {
                inode: r.inode()?,
                kind: if r.bool()? { AclKind::Default } else { AclKind::Access },
                value: r.bytes()?,
                clears_set_gid: r.bool()?,
            },
            tag::SET_FLAGS => Self::SetFlags { inode: r.inode()?, flags: InodeFlags::from_raw(r.u8()?) },
            tag::SET_ACCESS_TIME => {
                Self::SetAccessTime { inode: r.inode()?, previous: r.time()?, atime: r.time()? }
            }
            _ => return Ok(None),
        }))
    }
}

fn put_set_time(w: &mut Writer, time: SetTime) {
    w.option(
        match time {
            SetTime::Now => None,
            SetTime::At(at) => Some(at),
        },
        Writer::time,
    );
}

fn set_time(r: &mut Reader<'_>) -> Result<SetTime, CodecError> {
    Ok(r.option(Reader::time)?.map_or(SetTime::Now, SetTime::At))
}

fn set_attr(r: &mut Reader<'_>) -> Result<SetAttr, CodecError> {
    Ok(SetAttr {
        mode: r.option(Reader::narrow)?,
        uid: r.option(Reader::narrow)?,
        gid: r.option(Reader::narrow)?,
        size: r.option(Reader::var)?,
        atime: r.option(set_time)?,
        mtime: r.option(set_time)?,
    })
}

impl XattrMode {
    const fn raw(self) -> u8 {
        match self {
            Self::Any => 0,
            Self::Create => 1,
            Self::Replace => 2,
        }
    }

    const fn from_raw(raw: u8) -> Option<Self> {
        match raw {
            0 => Some(Self::Any),
            1 => Some(Self::Create),
            2 => Some(Self::Replace),
            _ => None,
        }
    }
}
