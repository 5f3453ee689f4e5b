//! A backup mount shows one snapshot with the inode numbers, set-ID bits and capabilities that its objects had.
//!
//! The kernel names objects by the numbers in entry replies, so only the replies to `GETATTR` and `STATX` have the original
//! ones. The kernel caches no attributes, and thus asks for each `stat`.

use std::collections::BTreeMap;

use bytes::Bytes;
use fuser::{FileAttr, INodeNo};
use mooseng_types::permission::CAPABILITIES;
use mooseng_types::snapshot::PAGE_BITS;
use mooseng_types::{Attributes, FileKind, FsError, InodeId};
use parking_lot::Mutex;

use crate::fuse::FuseFs;
use crate::{Client, Result};

const PAGE_MASK: u64 = (1 << PAGE_BITS) - 1;

/// The state of a backup mount.
#[derive(Debug, Default)]
pub(crate) struct Backup {
    /// An object in a snapshot keeps the low `PAGE_BITS` bits of its original's number. The other bits are its *page*.
    /// This maps each page that has been seen to the original one, which saves a request for each further object.
    pages: Mutex<BTreeMap<u64, u64>>,
}

/// What a snapshot does not show of an object's attributes.
#[derive(Clone, Copy)]
pub(crate) struct Original {
    inode: u64,
    mode: u16,
}

impl Original {
    pub(crate) fn apply(this: Option<Self>, attr: FileAttr) -> FileAttr {
        this.map_or(attr, |original| FileAttr { ino: INodeNo(original.inode), perm: original.mode, ..attr })
    }
}

/// Whether the snapshot may hide set-ID bits or capabilities of an object. The masters clear `no_xattrs` for such a
/// one.
fn may_have_privileges(attr: &Attributes) -> bool {
    !attr.no_xattrs && attr.kind != FileKind::Directory
}

/// Supplies what a backup mount shows beyond its snapshot. Other mounts get nothing from it.
pub(crate) struct Originals<'a> {
    client: &'a Client,
    backup: Option<&'a Backup>,
}

impl FuseFs {
    pub(crate) fn originals(&self) -> Originals<'_> {
        Originals { client: &self.client, backup: self.backup.as_ref() }
    }
}

impl Originals<'_> {
    /// Returns `None` unless this is a backup mount.
    pub(crate) fn original(&self, attr: &Attributes) -> Result<Option<Original>> {
        let Some(backup) = self.backup else { return Ok(None) };
        let shown = attr.inode.raw();
        let page = backup.pages.lock().get(&(shown >> PAGE_BITS)).copied();
        if let Some(page) = page
            && !may_have_privileges(attr)
        {
            return Ok(Some(Original { inode: (page << PAGE_BITS) | (shown & PAGE_MASK), mode: attr.mode }));
        }
        let reply = self.client.masters.admin().original(attr.inode)?;
        if reply.inode == 0 {
            // The leader is from an earlier release.
            return Err(FsError::NotSupported.into());
        }
        backup.pages.lock().insert(shown >> PAGE_BITS, reply.inode >> PAGE_BITS);
        Ok(Some(Original { inode: reply.inode, mode: reply.mode as u16 }))
    }

    /// Whether [`Self::capabilities`] has the value of an extended attribute.
    pub(crate) fn shows_capabilities(&self, name: &[u8]) -> bool {
        self.backup.is_some() && name == CAPABILITIES
    }

    pub(crate) fn capabilities(&self, inode: InodeId) -> Result<Bytes> {
        if self.client.attrs.current_attr(inode)?.no_xattrs {
            return Err(FsError::NoAttribute.into());
        }
        let original = self.client.masters.admin().original(inode)?;
        Ok(original.capabilities.ok_or(FsError::NoAttribute)?)
    }

    /// Completes the names of an object's extended attributes.
    pub(crate) fn with_capabilities(&self, inode: InodeId, mut names: Vec<Bytes>) -> Result<Vec<Bytes>> {
        if self.backup.is_none() {
            return Ok(names);
        }
        match self.capabilities(inode) {
            Ok(_) => names.push(Bytes::from_static(CAPABILITIES)),
            Err(error) if error.is(FsError::NoAttribute) => {}
            Err(error) => return Err(error),
        }
        Ok(names)
    }
}
