//! POSIX access control lists (`acl(5)`): their encoding, their relation to the mode, inheritance and the access check.
//!
//! The encoding is that of Linux's extended attributes: a 32-bit version, then for each entry a 16-bit tag, 16 bits of
//! permissions and a 32-bit id, all little-endian.

use crate::{AsAttributes, Attr, Attributes, FileKind, FsError, InodeFlags};

/// Maximum entries of an ACL. The kernel reads an ACL from FUSE into one page of 4 KiB.
pub const ACL_ENTRIES_MAX: usize = 511;

const VERSION: [u8; 4] = 2_u32.to_le_bytes();
const ENTRY_BYTES: usize = 8;
/// The id of an entry that names no user or group.
const NO_ID: u32 = u32::MAX;
const ALL: u16 = 0o7;
const PERMISSION_BITS: u16 = 0o777;

/// Which of an object's ACLs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AclKind {
    /// The one that controls access to the object.
    Access,
    /// The one that new objects in a directory inherit.
    Default,
}

impl AclKind {
    /// Both kinds.
    pub const ALL: [Self; 2] = [Self::Access, Self::Default];

    /// Returns the name of the extended attribute that holds this ACL.
    #[must_use]
    pub const fn attribute(self) -> &'static [u8] {
        match self {
            Self::Access => b"system.posix_acl_access",
            Self::Default => b"system.posix_acl_default",
        }
    }

    /// Returns the ACL that an extended attribute holds, if any.
    #[must_use]
    pub fn of_attribute(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.attribute() == name)
    }

    /// Returns the flag of an inode that has this ACL.
    #[must_use]
    pub const fn flag(self) -> InodeFlags {
        match self {
            Self::Access => InodeFlags::ACCESS_ACL,
            Self::Default => InodeFlags::DEFAULT_ACL,
        }
    }
}

impl InodeFlags {
    /// The flags of both ACLs.
    pub const ACLS: Self = Self::ACCESS_ACL.with(Self::DEFAULT_ACL, true);
}

/// Whom an entry concerns. The order is that of the entries.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u16)]
enum Tag {
    Owner = 0x01,
    User = 0x02,
    OwningGroup = 0x04,
    Group = 0x08,
    Mask = 0x10,
    Other = 0x20,
}

impl Tag {
    const ALL: [Self; 6] = [Self::Owner, Self::User, Self::OwningGroup, Self::Group, Self::Mask, Self::Other];

    fn is_named(self) -> bool {
        matches!(self, Self::User | Self::Group)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Entry {
    tag: Tag,
    permissions: u16,
    id: u32,
}

impl Entry {
    fn parse([t0, t1, p0, p1, id @ ..]: [u8; ENTRY_BYTES]) -> Option<Self> {
        let tag = Tag::ALL.into_iter().find(|tag| *tag as u16 == u16::from_le_bytes([t0, t1]))?;
        let permissions = u16::from_le_bytes([p0, p1]);
        let id = if tag.is_named() { u32::from_le_bytes(id) } else { NO_ID };
        // An entry for a named user or group must have a real id.
        (permissions <= ALL && tag.is_named() == (id != NO_ID)).then_some(Self { tag, permissions, id })
    }
}

/// The ids with which a process accesses an object.
#[derive(Clone, Copy, Debug)]
pub struct Accessor<'a> {
    /// The user.
    pub uid: u32,
    /// The primary group and the supplementary groups.
    pub groups: &'a [u32],
}

/// A valid ACL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Acl(Vec<Entry>);

impl Acl {
    /// Permission to read.
    pub const READ: u16 = 0o4;

    /// Decodes an extended attribute. A value without entries means that there is no ACL.
    ///
    /// Accepts what Linux accepts: the entries are ordered by tag, those of owner, owning group and others occur once,
    /// and named users and groups require a mask.
    pub fn parse(value: &[u8]) -> Result<Option<Self>, FsError> {
        if value.is_empty() || value == VERSION {
            return Ok(None);
        }
        let (entries, rest) = value.strip_prefix(&VERSION).ok_or(FsError::Invalid)?.as_chunks();
        if entries.len() > ACL_ENTRIES_MAX {
            return Err(FsError::AttributeTooBig);
        }
        let entries: Option<Vec<Entry>> = entries.iter().copied().map(Entry::parse).collect();
        let acl = Self(entries.ok_or(FsError::Invalid)?);
        // The tags ascend, and only those of named users and groups may repeat.
        let is_valid = rest.is_empty()
            && acl.0.is_sorted_by(|a, b| a.tag < b.tag || a.tag == b.tag && a.tag.is_named())
            && [Tag::Owner, Tag::OwningGroup, Tag::Other].into_iter().all(|tag| acl.get(tag).is_some())
            && (acl.get(Tag::Mask).is_some() || acl.0.iter().all(|entry| !entry.tag.is_named()));
        if is_valid { Ok(Some(acl)) } else { Err(FsError::Invalid) }
    }

    /// Returns the value of the extended attribute.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut value = VERSION.to_vec();
        for Entry { tag, permissions, id } in &self.0 {
            value.extend((*tag as u16).to_le_bytes());
            value.extend(permissions.to_le_bytes());
            value.extend(id.to_le_bytes());
        }
        value
    }

    /// Whether the mode says everything that the ACL says. Such an access ACL is not stored.
    #[must_use]
    pub fn is_minimal(&self) -> bool {
        self.get(Tag::Mask).is_none()
    }

    /// Returns `mode` with the permission bits that the ACL implies. The group bits show the mask, if there is one.
    #[must_use]
    pub fn applied_to_mode(&self, mode: u16) -> u16 {
        let bits = self.mode_entries().map(|(tag, shift)| self.get(tag).unwrap_or(0) << shift);
        bits.into_iter().fold(mode & !PERMISSION_BITS, |mode, bits| mode | bits)
    }

    /// Returns the ACL after a `chmod(2)` to this mode.
    #[must_use]
    pub fn with_mode(mut self, mode: u16) -> Self {
        for (tag, shift) in self.mode_entries() {
            for entry in self.0.iter_mut().filter(|entry| entry.tag == tag) {
                entry.permissions = mode >> shift & ALL;
            }
        }
        self
    }

    /// Applies this default ACL to a new object whose mode has not been reduced by a umask. Returns its attributes,
    /// whose flags say which ACLs it gets. Each is a copy of this one; the access ACL then [follows the
    /// mode](Acl::with_mode).
    #[must_use]
    pub fn passed_to(&self, new: Attributes) -> Attributes {
        if new.kind == FileKind::Symlink {
            return new;
        }
        let flags = new.flags().with(InodeFlags::ACCESS_ACL, !self.is_minimal());
        let flags = flags.with(InodeFlags::DEFAULT_ACL, new.kind == FileKind::Directory);
        Attributes { mode: new.mode & self.applied_to_mode(new.mode), flags, ..new }
    }

    /// Like [`Acl::passed_to`], for an [`Attr`].
    #[must_use]
    pub fn inherited_by(&self, new: Attr) -> Attr {
        self.passed_to(new.into()).into()
    }

    /// Whether the access ACL of `object` grants all the `wanted` permissions. Privileges are not considered.
    #[must_use]
    pub fn permits(&self, object: &impl AsAttributes, who: Accessor<'_>, wanted: u16) -> bool {
        let object = &object.attributes();
        let grants = |permissions: u16| permissions & wanted == wanted;
        if who.uid == object.uid {
            return self.get(Tag::Owner).is_some_and(grants);
        }
        let mask = self.get(Tag::Mask).unwrap_or(ALL);
        if let Some(user) = self.0.iter().find(|entry| entry.tag == Tag::User && entry.id == who.uid) {
            return grants(user.permissions & mask);
        }
        let is_member = |entry: &&Entry| match entry.tag {
            Tag::OwningGroup => who.groups.contains(&object.gid),
            tag => tag == Tag::Group && who.groups.contains(&entry.id),
        };
        // `None` if no group entry matches, and otherwise whether any of the matching ones grants the permissions.
        let by_groups = self.0.iter().filter(is_member).map(|group| grants(group.permissions & mask)).max();
        by_groups.unwrap_or_else(|| self.get(Tag::Other).is_some_and(grants))
    }

    /// Whether the access ACL of `object` grants all the `wanted` permissions to anyone but uid 0 and gid 0.
    #[must_use]
    pub fn permits_unprivileged(&self, object: &impl AsAttributes, wanted: u16) -> bool {
        let object = &object.attributes();
        let mask = self.get(Tag::Mask).unwrap_or(ALL);
        let effective = |entry: &Entry| match entry.tag {
            Tag::Owner if object.uid != 0 => entry.permissions,
            Tag::User if entry.id != 0 && entry.id != object.uid => entry.permissions & mask,
            Tag::OwningGroup if object.gid != 0 => entry.permissions & mask,
            Tag::Group if entry.id != 0 => entry.permissions & mask,
            Tag::Other => entry.permissions,
            _ => 0,
        };
        self.0.iter().any(|entry| effective(entry) & wanted == wanted)
    }

    /// Whether an entry names the user or one of the groups.
    #[must_use]
    pub fn names(&self, who: Accessor<'_>) -> bool {
        self.0.iter().any(|entry| match entry.tag {
            Tag::User => entry.id == who.uid,
            tag => tag == Tag::Group && who.groups.contains(&entry.id),
        })
    }

    fn get(&self, tag: Tag) -> Option<u16> {
        self.0.iter().find(|entry| entry.tag == tag).map(|entry| entry.permissions)
    }

    /// Returns the entries that the mode shows, with the position of their bits.
    fn mode_entries(&self) -> [(Tag, u16); 3] {
        let group_class = if self.is_minimal() { Tag::OwningGroup } else { Tag::Mask };
        [(Tag::Owner, 6), (group_class, 3), (Tag::Other, 0)]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Tag::{Group, Mask, Other, Owner, OwningGroup, User};
    use super::*;
    use crate::{InodeId, NewObject, TimeNs};

    fn value(entries: &[(Tag, u16, u32)]) -> Vec<u8> {
        Acl(entries.iter().map(|&(tag, permissions, id)| Entry { tag, permissions, id }).collect()).encode()
    }

    fn acl(entries: &[(Tag, u16, u32)]) -> Acl {
        Acl::parse(&value(entries)).unwrap().unwrap()
    }

    fn shared() -> Acl {
        let users = [(User, 7, 10), (User, 0, 11)];
        let groups = [(Group, 2, 20), (Group, 0, 21)];
        let parts: [&[_]; 5] =
            [&[(Owner, 7, 0)], &users, &[(OwningGroup, 4, 0)], &groups, &[(Mask, 6, 0), (Other, 1, 0)]];
        acl(&parts.concat())
    }

    fn object(kind: FileKind, mode: u16) -> Attr {
        let new = NewObject { kind, mode, uid: 1, gid: 2, rdev: 0, target_bytes: 0 };
        new.attr(InodeId::from_raw(7), (0, 0), TimeNs::default())
    }

    #[test]
    fn malformed_values_are_refused() {
        let owner = (Owner, 6, 0);
        let group = (OwningGroup, 4, 0);
        let mask = (Mask, 4, 0);
        let other = (Other, 0, 0);
        let valid = value(&[owner, group, other]);
        for wrong in [
            value(&[owner, group]),
            value(&[group, owner, other]),
            value(&[owner, owner, group, other]),
            value(&[owner, (User, 4, 9), group, other]),
            value(&[owner, (User, 4, NO_ID), group, mask, other]),
            value(&[owner, group, mask, mask, other]),
            value(&[(Owner, 8, 0), group, other]),
            [&valid[..], &[0]].concat(),
            [&valid[..], &[0x40, 0, 0, 0, 0, 0, 0, 0]].concat(),
            [&[1], &valid[1..]].concat(),
            valid[..3].to_vec(),
        ] {
            assert_eq!(Acl::parse(&wrong), Err(FsError::Invalid), "{wrong:?}");
        }
        assert_eq!((Acl::parse(&[]), Acl::parse(&VERSION)), (Ok(None), Ok(None)));
        let with_users = |count| {
            let users = (0..count).map(|id| (User, 4, id as u32));
            value(&[owner].into_iter().chain(users).chain([group, mask, other]).collect::<Vec<_>>())
        };
        assert!(Acl::parse(&with_users(ACL_ENTRIES_MAX - 4)).unwrap().unwrap().encode().len() <= 4096);
        assert_eq!(Acl::parse(&with_users(ACL_ENTRIES_MAX - 3)), Err(FsError::AttributeTooBig));
    }

    #[test]
    fn group_bits_are_the_mask() {
        assert_eq!(shared().applied_to_mode(0o2000), 0o2761);
        let changed = shared().with_mode(0o510);
        assert_eq!((changed.get(Mask), changed.get(OwningGroup)), (Some(1), Some(4)));
        let minimal = acl(&[(Owner, 6, 0), (OwningGroup, 4, 0), (Other, 0, 0)]);
        assert_eq!((minimal.is_minimal(), minimal.applied_to_mode(0o777)), (true, 0o640));
    }

    #[test]
    fn first_matching_class_decides_access() {
        let file = object(FileKind::File, 0o761);
        let granted = |uid, groups: &[u32]| {
            let permits = |wanted: &u16| shared().permits(&file, Accessor { uid, groups }, *wanted);
            (0..=ALL).filter(permits).collect::<Vec<_>>()
        };
        assert_eq!(granted(1, &[21]).len(), 8, "the mask does not limit the owner");
        assert_eq!(granted(10, &[]), [0, 2, 4, 6]);
        assert_eq!(granted(11, &[2, 20]), [0]);
        assert_eq!(granted(12, &[2, 20]), [0, 2, 4], "groups do not add up");
        assert_eq!(granted(12, &[21]), [0]);
        assert_eq!(granted(12, &[22]), [0, 1]);
    }

    #[test]
    fn new_objects_inherit_by_kind() {
        let inherited = |acl: &Acl, kind, mode| {
            let attr = acl.inherited_by(object(kind, mode));
            (attr.mode, AclKind::ALL.map(|kind| attr.flags().has(kind.flag())))
        };
        assert_eq!(inherited(&shared(), FileKind::File, 0o4666), (0o4660, [true, false]));
        assert_eq!(inherited(&shared(), FileKind::Directory, 0o777), (0o761, [true, true]));
        assert_eq!(inherited(&shared(), FileKind::Symlink, 0o777), (0o777, [false, false]));
        let minimal = acl(&[(Owner, 7, 0), (OwningGroup, 5, 0), (Other, 0, 0)]);
        assert_eq!(inherited(&minimal, FileKind::Directory, 0o777), (0o750, [false, true]));
    }

    proptest! {
        #[test]
        fn damaged_value_is_refused_or_round_trips(at: prop::sample::Index, byte: u8, mode in 0..0o1000_u16) {
            let mut value = shared().encode();
            *at.get_mut(&mut value) = byte;
            if let Ok(Some(acl)) = Acl::parse(&value) {
                let acl = acl.with_mode(mode);
                prop_assert_eq!(acl.applied_to_mode(0), mode);
                prop_assert_eq!(Acl::parse(&acl.encode()), Ok(Some(acl)));
            }
        }

        /// The masters repeat the inheritance of a delegated create, starting from the client's result.
        #[test]
        fn inheritance_is_idempotent(mode in 0..0o10000_u16, default in 0..0o1000_u16) {
            let acl = shared().with_mode(default);
            let new = object(FileKind::Directory, mode);
            prop_assert_eq!(acl.inherited_by(acl.inherited_by(new)), acl.inherited_by(new));
        }
    }
}
