//! File handles (`open_by_handle_at(2)`, NFS). A handle holds a node id and a generation. The kernel looks up `.` in an
//! object that it does not know, of any type, and `..` to connect a directory to its root.

use std::time::Duration;

use fuser::{FileAttr, Generation, INodeNo, ReplyEntry};
use mooseng_types::{Attributes, FsError};

use super::calls::Call;
use super::junctions::is_cell_root;
use super::{FuseFs, Root};
use crate::Result;

/// Replies to a lookup of `.` or `..`. The attributes get no time in the kernel's cache, so they need no kernel lease.
pub(super) fn reply_handle(
    reply: ReplyEntry,
    root: Root,
    attr: &Attributes,
    converted: FileAttr,
    generation: Generation,
) {
    match attr.inode == root.0 {
        // fuser takes the node id from `ino`. The next `stat` fetches the real number.
        true => reply.entry(&Duration::ZERO, &FileAttr { ino: INodeNo::ROOT, ..converted }, Generation(0)),
        false => reply.entry(&Duration::ZERO, &converted, generation),
    }
}

impl FuseFs {
    /// Replies to a lookup of `.`, or with `is_parent` of `..`.
    pub(super) fn lookup_handle(&self, node: INodeNo, is_parent: bool, call: &Call<'_, ReplyEntry>) {
        let found = if is_parent { self.parent(node) } else { self.object(node) };
        let found =
            found.map_err(|error| if error.is(FsError::NotFound) { FsError::Stale.into() } else { error });
        call.finish(found, |reply, attr| {
            reply_handle(reply, self.root, &attr, self.record_attr(&attr), self.generation(&attr))
        });
    }

    /// Returns the object with this node id, if it has a name in this mount. The masters may still have a deleted one,
    /// in the trash or because it is open elsewhere.
    fn object(&self, node: INodeNo) -> Result<Attributes> {
        let inode = self.id(node);
        let is_other_cell = inode.cell() != self.root.0.cell();
        // The kernel must not learn a second id of its root.
        if (inode == self.root.0 && node != INodeNo::ROOT)
            || (is_other_cell && self.junctions.parent_of(inode.cell()).is_none())
        {
            return Err(FsError::Stale.into());
        }
        let (attr, _) = self.client.attrs.getattr_current(inode)?;
        self.junctions.check_uncovered(&attr)?;
        let has_whole_cell = is_other_cell || is_cell_root(self.root.0);
        if attr.nlink > 0 && (has_whole_cell || self.client.dirs.is_within(&attr, self.root.0)?) {
            Ok(attr)
        } else {
            Err(FsError::Stale.into())
        }
    }

    fn parent(&self, node: INodeNo) -> Result<Attributes> {
        let directory = self.id(node);
        if directory != self.root.0 && is_cell_root(directory) {
            return Ok(self.junctions.parent_of(directory.cell()).ok_or(FsError::Stale)?);
        }
        let parent =
            if directory == self.root.0 { directory } else { self.client.dirs.parent_of(directory)? };
        self.object(if parent == self.root.0 { INodeNo::ROOT } else { INodeNo(parent.raw()) })
    }
}
