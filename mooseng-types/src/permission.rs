//! What an unprivileged identity may do to an object. The masters apply these rules to squashed sessions, and a mount to
//! its squashed callers. The rules are those of Linux, with the exceptions that an NFS server makes for file data.
//!
//! `acl` is always the object's access ACL, if it has one.

use crate::{Accessor, Acl, AclKind, AsAttributes, FileKind, FsError, SetAttr, SetTime};

/// Permission to read a file or list a directory.
pub const READ: u16 = 0o4;
/// Permission to write.
pub const WRITE: u16 = 0o2;
/// Permission to execute a file or search a directory.
pub const SEARCH: u16 = 0o1;

/// The set-user-ID bit of a mode.
pub const SET_UID: u16 = 0o4000;
/// The set-group-ID bit of a mode.
pub const SET_GID: u16 = 0o2000;
const STICKY: u16 = 0o1000;

/// The extended attribute that holds a file's capabilities. Like the set-ID bits, it does not survive a write.
pub const CAPABILITIES: &[u8] = b"security.capability";

/// Who acts, without any privilege.
#[derive(Clone, Copy, Debug)]
pub enum Actor<'a> {
    /// Whichever user and groups suit the operation, except uid 0 and gid 0.
    AnyUser,
    /// This user.
    One(Accessor<'a>),
}

fn require(is_met: bool, error: FsError) -> Result<(), FsError> {
    if is_met { Ok(()) } else { Err(error) }
}

/// Whether only privileged users see an extended attribute.
#[must_use]
pub fn is_trusted_attribute(name: &[u8]) -> bool {
    name.starts_with(b"trusted.")
}

impl Actor<'_> {
    /// Whether it may act as this user.
    #[must_use]
    pub fn has_uid(self, uid: u32) -> bool {
        match self {
            Self::AnyUser => uid != 0,
            Self::One(who) => uid == who.uid,
        }
    }

    /// Whether it may act as a member of this group.
    #[must_use]
    pub fn has_gid(self, gid: u32) -> bool {
        match self {
            Self::AnyUser => gid != 0,
            Self::One(who) => who.groups.contains(&gid),
        }
    }

    /// Whether mode and ACL grant all the `wanted` permissions.
    #[must_use]
    pub fn permits(self, object: &impl AsAttributes, acl: Option<&Acl>, wanted: u16) -> bool {
        let object = &object.attributes();
        // The owner's bits are at shift 6, the group's at 3, and those of others at 0.
        let grants = |shift: u16| object.mode >> shift & wanted == wanted;
        let is_owner = self.has_uid(object.uid);
        let is_member = self.has_gid(object.gid);
        match (self, acl) {
            (Self::AnyUser, Some(acl)) => acl.permits_unprivileged(object, wanted),
            (Self::AnyUser, None) => (is_owner && grants(6)) || (is_member && grants(3)) || grants(0),
            (Self::One(who), Some(acl)) => acl.permits(object, who, wanted),
            (Self::One(_), None) if is_owner => grants(6),
            (Self::One(_), None) => grants(if is_member { 3 } else { 0 }),
        }
    }

    /// Whether it may read a file's data. The owner always may, because a descriptor outlives a `chmod`. Executing a
    /// file requires reading it.
    #[must_use]
    pub fn may_read_data(self, file: &impl AsAttributes, acl: Option<&Acl>) -> bool {
        let file = &file.attributes();
        self.has_uid(file.uid) || self.permits(file, acl, READ) || self.permits(file, acl, SEARCH)
    }

    /// Whether it may write a file's data. A write lease reveals the data, so this requires reading too.
    #[must_use]
    pub fn may_write_data(self, file: &impl AsAttributes, acl: Option<&Acl>) -> bool {
        let file = &file.attributes();
        self.has_uid(file.uid) || (self.permits(file, acl, WRITE) && self.may_read_data(file, acl))
    }

    /// Returns the set-ID bits of an object that would confer an identity which this actor lacks.
    #[must_use]
    pub fn foreign_set_id_bits(self, object: &impl AsAttributes) -> u16 {
        let object = &object.attributes();
        let user = if self.has_uid(object.uid) { 0 } else { SET_UID };
        let group = if self.has_gid(object.gid) { 0 } else { SET_GID };
        object.mode & (user | group)
    }

    /// Checks the sticky bit of a directory from which an object is to lose a name.
    pub fn check_sticky(
        self,
        directory: &impl AsAttributes,
        object: &impl AsAttributes,
    ) -> Result<(), FsError> {
        let directory = &directory.attributes();
        let object = &object.attributes();
        let is_exempt = self.has_uid(directory.uid) || self.has_uid(object.uid);
        require(directory.mode & STICKY == 0 || is_exempt, FsError::NotPermitted)
    }

    /// Checks the type of a new object. The only device that needs no privilege is the whiteout of overlay file
    /// systems, a character device with the number 0.
    pub fn check_kind(self, kind: FileKind, rdev: u32) -> Result<(), FsError> {
        let is_device = kind == FileKind::BlockDevice || (kind == FileKind::CharDevice && rdev != 0);
        require(!is_device, FsError::NotPermitted)
    }

    /// Checks the source of a hard link, as `fs.protected_hardlinks` does.
    pub fn check_link(self, object: &impl AsAttributes, acl: Option<&Acl>) -> Result<(), FsError> {
        let object = &object.attributes();
        let is_plain = object.kind == FileKind::File && self.foreign_set_id_bits(object) == 0;
        let is_safe = is_plain && self.permits(object, acl, READ | WRITE);
        require(self.has_uid(object.uid) || is_safe, FsError::NotPermitted)
    }

    /// Checks a change of attributes, and returns it without a set-group-ID bit for a foreign group.
    ///
    /// A writer that is not the owner may clear set-ID bits and set a file's modification time, since its kernel does
    /// both in the course of a write.
    pub fn check_set_attr(
        self,
        object: &impl AsAttributes,
        acl: Option<&Acl>,
        change: &SetAttr,
    ) -> Result<SetAttr, FsError> {
        let object = &object.attributes();
        let is_owner = self.has_uid(object.uid);
        let is_file = object.kind == FileKind::File;
        let is_writer = if is_file {
            self.may_write_data(object, acl)
        } else {
            is_owner || self.permits(object, acl, WRITE)
        };
        let only_clears_set_id =
            |mode: u16| mode & !object.mode == 0 && (mode ^ object.mode) & !(SET_UID | SET_GID) == 0;
        let is_explicit = |time| matches!(time, Some(SetTime::At(_)));
        // The uid may not change. Only the owner may set the group, to one of its own, and may set the mode or an
        // explicit time, with the two exceptions for writers.
        let is_permitted = change.uid.is_none_or(|uid| is_owner && uid == object.uid)
            && change.gid.is_none_or(|gid| is_owner && (gid == object.gid || self.has_gid(gid)))
            && change.mode.is_none_or(|mode| is_owner || (is_file && is_writer && only_clears_set_id(mode)))
            && (is_owner || !is_explicit(change.atime))
            && (is_owner || (is_file && is_writer) || !is_explicit(change.mtime));
        require(is_permitted, FsError::NotPermitted)?;
        let writes = change.size.is_some() || change.atime.is_some() || change.mtime.is_some();
        require(is_writer || !writes, FsError::AccessDenied)?;
        // A mode from anyone but the owner only clears set-ID bits, as checked above, and so is left as it is.
        let keeps_set_gid = !is_owner || self.has_gid(change.gid.unwrap_or(object.gid));
        Ok(SetAttr {
            mode: change.mode.map(|mode| if keeps_set_gid { mode } else { mode & !SET_GID }),
            ..*change
        })
    }

    /// Checks the reading of an extended attribute.
    pub fn check_get_xattr(
        self,
        object: &impl AsAttributes,
        acl: Option<&Acl>,
        name: &[u8],
    ) -> Result<(), FsError> {
        require(!is_trusted_attribute(name), FsError::NoAttribute)?;
        let is_public = name.starts_with(b"security.") || name.starts_with(b"system.");
        require(is_public || self.permits(object, acl, READ), FsError::AccessDenied)
    }

    /// Checks the setting or removal of an extended attribute, which may be an ACL.
    pub fn check_set_xattr(
        self,
        object: &impl AsAttributes,
        acl: Option<&Acl>,
        name: &[u8],
    ) -> Result<(), FsError> {
        let object = &object.attributes();
        let is_owner = self.has_uid(object.uid);
        if AclKind::of_attribute(name).is_some() || name.starts_with(b"system.") {
            return require(is_owner, FsError::NotPermitted);
        }
        let is_sticky = object.kind == FileKind::Directory && object.mode & STICKY != 0;
        let is_privileged = is_trusted_attribute(name) || name.starts_with(b"security.");
        require(!is_privileged && (is_owner || !is_sticky), FsError::NotPermitted)?;
        require(self.permits(object, acl, WRITE), FsError::AccessDenied)
    }
}
