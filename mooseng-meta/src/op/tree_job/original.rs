//! The attributes that a copy takes from its source, and how they are stored.

use std::collections::BTreeMap;

use bytes::Bytes;
use mooseng_types::permission::{CAPABILITIES, SET_GID, SET_UID, is_trusted_attribute};
use mooseng_types::snapshot::mark;
use mooseng_types::{AclKind, FsError, InodeFlags, InodeId, TimeNs};

use crate::codec::v1::row::decode;
use crate::inode::InodeRow;
use crate::key;
use crate::tables::Tables;
use crate::tree_job::{Style, User};

/// The flags that belong to an object rather than to its place.
fn own_flags() -> InodeFlags {
    InodeFlags::RESTRICTIONS | InodeFlags::ACCESS_ACL | InodeFlags::DEFAULT_ACL
}

/// An object without its content and entries. That of a snapshot includes the privileges and flags which it does not show.
#[derive(Clone)]
pub(super) struct Original {
    pub(super) inode: InodeId,
    pub(super) row: InodeRow,
    xattrs: BTreeMap<Vec<u8>, Bytes>,
    /// In the order of [`AclKind::ALL`].
    acls: [Option<Bytes>; 2],
}

/// Returns an object's *mark*: the value of an extended attribute that holds its inode number, size and modification
/// time. A later job can tell from it that a copy has not changed.
pub(super) fn mark_for(inode: InodeId, row: &InodeRow) -> Vec<u8> {
    let (seconds, nanoseconds) = row.mtime.timespec();
    mark::value(inode.raw(), if row.is_file() { row.size } else { 0 }, (seconds, nanoseconds.into()))
}

impl Original {
    pub(super) fn read(tables: &Tables, inode: InodeId) -> Result<Self, FsError> {
        let in_snapshot = tables.rows.trees.original(inode);
        let mut row: InodeRow = match in_snapshot {
            Some((number, original)) => {
                let key = key::inode(original);
                decode(&key, &tables.rows.get_in(number, &key).ok_or(FsError::NotFound)?)
            }
            None => tables.need(inode)?,
        };
        row.flags = InodeFlags::from_raw(row.flags.raw() & own_flags().raw());
        let mut xattrs = BTreeMap::new();
        if row.xattr_names > 0 {
            let prefix = key::xattrs(inode);
            let read =
                |key: &[u8], value: &[u8]| (key[prefix.len()..].to_vec(), Bytes::copy_from_slice(value));
            xattrs.extend(tables.rows.collect(&prefix, &[], usize::MAX, read));
            // A snapshot does not show a file's capabilities, so they are read from its stored row.
            let hidden = in_snapshot.and_then(|(number, original)| {
                tables.rows.get_in(number, &key::xattr(original, CAPABILITIES))
            });
            xattrs.extend(hidden.map(|value| (CAPABILITIES.to_vec(), value)));
        }
        let acl = |kind: AclKind| {
            if row.flags.has(kind.flag()) { tables.rows.get(&key::acl(inode, kind)) } else { None }
        };
        Ok(Self { inode, row, xattrs, acls: AclKind::ALL.map(acl) })
    }

    /// Returns the cost of writing its extended attributes: one for each, and one more for each 4 KiB.
    pub(super) fn weight(&self) -> usize {
        self.xattrs.values().map(|value| 1 + (value.len() >> 12)).sum()
    }

    /// Whether two objects differ at most in their names and entries, their chunks, and the times of access and change.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        let facts = |row: &InodeRow| {
            let content = (!row.is_dir()).then_some((row.size, row.content, row.rdev));
            (row.kind, row.mode, row.uid, row.gid, row.mtime, row.class, row.flags, content)
        };
        (facts(&self.row), &self.xattrs, &self.acls) == (facts(&other.row), &other.xattrs, &other.acls)
    }

    /// Returns what a user's clone gets. `gid` is the group of a new object.
    pub(super) fn cloned(mut self, user: &User, gid: u32, style: Style, stamp: TimeNs) -> Self {
        let row = &mut self.row;
        row.flags = row.flags.with(InodeFlags::RESTRICTIONS, false);
        self.xattrs.remove(mark::name(row.kind).as_bytes());
        // With a umask, the clone gets the attributes of a newly created object.
        if let Some(umask) = style.umask {
            let is_link = row.kind == mooseng_types::FileKind::Symlink;
            let kept_bits = if is_link { 0o777 } else { 0o777 & !umask };
            row.mode &= kept_bits;
            row.uid = user.uid;
            row.gid = gid;
            row.atime = stamp;
            row.mtime = stamp;
            row.flags = InodeFlags::NONE;
            return Self { xattrs: BTreeMap::new(), acls: [None, None], ..self };
        }
        if !user.is_privileged {
            // As with `cp -p`, a user who cannot give the copy away keeps it.
            let is_member = user.groups.contains(&row.gid);
            if !row.is_dir() && (row.uid != user.uid || !is_member) {
                row.mode &= !(SET_UID | SET_GID);
            }
            row.uid = user.uid;
            row.gid = if is_member { row.gid } else { gid };
            self.xattrs.retain(|name, _| !is_trusted_attribute(name) && !name.starts_with(b"security."));
        }
        self
    }

    /// Adds the mark for a copy.
    pub(super) fn marked(mut self, copy: InodeId) -> Self {
        self.xattrs.insert(mark::name(self.row.kind).into(), mark_for(copy, &self.row).into());
        self
    }

    /// Gives a live object of the same type these attributes.
    pub(super) fn apply_to(
        &self,
        tables: &mut Tables,
        stamp: TimeNs,
        target: InodeId,
    ) -> Result<(), FsError> {
        let present = Self::read(tables, target)?;
        let old = tables.need(target)?;
        for name in present.xattrs.keys().filter(|name| !self.xattrs.contains_key(*name)) {
            tables.rows.delete(&key::xattr(target, name));
        }
        for (name, value) in
            self.xattrs.iter().filter(|(name, value)| present.xattrs.get(*name) != Some(value))
        {
            tables.rows.put(&key::xattr(target, name), value.clone());
        }
        for (kind, (wanted, present)) in AclKind::ALL.into_iter().zip(self.acls.iter().zip(&present.acls)) {
            match wanted {
                _ if wanted == present => {}
                Some(value) => tables.rows.put(&key::acl(target, kind), value.clone()),
                None => tables.rows.delete(&key::acl(target, kind)),
            }
        }
        let InodeRow { mode, uid, gid, atime, mtime, class, flags, .. } = self.row;
        if class != old.class {
            tables.goals_mut().leave_class(old.class);
            tables.goals_mut().join_class(class);
        }
        let xattr_names = self.xattrs.keys().map(|name| name.len() as u32 + 1).sum();
        let flags = old.flags.with(own_flags(), false) | flags;
        tables.put_inode(
            target,
            &InodeRow { mode, uid, gid, atime, mtime, ctime: stamp, class, flags, xattr_names, ..old },
        );
        Ok(())
    }
}
