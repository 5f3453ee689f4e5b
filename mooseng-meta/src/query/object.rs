//! Queries on a single object.

use bytes::Bytes;
use mooseng_types::{AclKind, Attr, Attributes, FileKind, FileName, FsError, InodeId, XATTR_NAMES_MAX};

use crate::key;
use crate::op::acl;
use crate::tables::Namespace;

impl Namespace<'_> {
    /// Looks up a name in a directory.
    pub fn attributes_at(self, parent: InodeId, name: &FileName) -> Result<Attributes, FsError> {
        match self.tables.dentry(parent, name) {
            Some(dentry) => self.attributes(dentry.inode),
            None => Err(self.tables.need_dir(parent).err().unwrap_or(FsError::NotFound)),
        }
    }

    /// Returns an object's attributes, even if it is unlinked but not yet reaped.
    pub fn attributes(self, inode: InodeId) -> Result<Attributes, FsError> {
        self.tables.need(inode).map(|row| row.attr(inode))
    }

    /// Returns [`Self::attributes_at`] as an [`Attr`].
    pub fn lookup(self, parent: InodeId, name: &FileName) -> Result<Attr, FsError> {
        self.attributes_at(parent, name).map(Attr::from)
    }

    /// Returns [`Self::attributes`] as an [`Attr`].
    pub fn getattr(self, inode: InodeId) -> Result<Attr, FsError> {
        self.attributes(inode).map(Attr::from)
    }

    /// Returns a directory's parent; the root is its own parent.
    pub fn parent_of(self, dir: InodeId) -> Result<InodeId, FsError> {
        self.tables.need_dir(dir).map(|row| row.parent)
    }

    /// Returns the directory that holds an object's only name, or `None` if it has several or this is not recorded.
    pub fn directory_of(self, inode: InodeId) -> Result<Option<InodeId>, FsError> {
        let row = self.tables.need(inode)?;
        // A parent of 0 means that the row records no single directory.
        Ok(Some(row.parent).filter(|parent| row.nlink > 0 && parent.raw() != 0))
    }

    /// Returns a symbolic link's target.
    pub fn readlink(self, inode: InodeId) -> Result<Bytes, FsError> {
        if self.tables.need(inode)?.kind != FileKind::Symlink {
            return Err(FsError::Invalid);
        }
        self.tables.rows.get(&key::target(inode)).ok_or(FsError::Io)
    }

    /// The value of an extended attribute.
    pub fn getxattr(self, inode: InodeId, name: &[u8]) -> Result<Bytes, FsError> {
        if let Some(kind) = AclKind::of_attribute(name)
            && let Some(acl) = acl::get(self.tables, (inode, &self.tables.need(inode)?), kind)
        {
            return Ok(acl.encode().into());
        }
        match self.tables.rows.get(&key::xattr(inode, name)) {
            Some(value) => Ok(value),
            None => Err(self.tables.need(inode).err().unwrap_or(FsError::NoAttribute)),
        }
    }

    /// The names of an object's extended attributes, in byte order.
    pub fn listxattr(self, inode: InodeId) -> Result<Vec<Bytes>, FsError> {
        let flags = self.tables.need(inode)?.flags;
        let prefix = key::xattrs(inode);
        let name = |key: &[u8], _: &[u8]| Bytes::copy_from_slice(&key[prefix.len()..]);
        let mut names = self.tables.rows.collect(&prefix, &[], XATTR_NAMES_MAX, name);
        for kind in AclKind::ALL.into_iter().filter(|kind| flags.has(kind.flag())) {
            let name = Bytes::from_static(kind.attribute());
            if let Err(place) = names.binary_search(&name) {
                names.insert(place, name);
            }
        }
        Ok(names)
    }

    /// Returns a file's inline data, if any. The rest of the file reads as zero.
    #[must_use]
    pub fn inline(self, inode: InodeId) -> Option<Bytes> {
        self.tables.inline(inode)
    }

    /// Whether the object is an orphan: it has lost its last name and is not in the trash, or has never had a name
    /// (`O_TMPFILE`).
    #[must_use]
    pub fn is_orphan(self, inode: InodeId) -> bool {
        self.tables.rows.contains(&key::orphan(inode)) || self.tables.rows.contains(&key::linkable(inode))
    }

    /// Returns up to `limit` orphans, oldest first.
    #[must_use]
    pub fn orphans(self, limit: usize) -> Vec<InodeId> {
        self.orphans_from(InodeId::from_raw(0), limit)
    }

    /// Like `orphans`, starting at inode number `from`.
    #[must_use]
    pub fn orphans_from(self, from: InodeId, limit: usize) -> Vec<InodeId> {
        let inode = |key: &[u8], _: &[u8]| InodeId::from_raw(key::number_at(key, 1));
        self.tables.rows.collect(b"o", &key::orphan(from), limit, inode)
    }

    /// The number of entries in `lost+found`.
    #[must_use]
    pub fn lost_and_found_entries(self) -> u64 {
        let directory = crate::op::lost_found::find(self.tables).ok().flatten();
        directory.and_then(|inode| self.tables.inode(inode)).map_or(0, |row| row.size)
    }
}
