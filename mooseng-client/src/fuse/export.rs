//! File handles (`open_by_handle_at(2)`, NFS). A handle holds a node id and a generation. The kernel looks up `.` in an
//! object that it does not know, of any type, and `..` to connect a directory to its root.

use std::time::Duration;

use fuser::{FileAttr, Generation, INodeNo, ReplyEntry};
use mooseng_types::{Attr, FsError};

use super::FuseFs;
use super::calls::Call;
use super::convert::generation;
use crate::Result;

impl FuseFs {
    /// Replies to a lookup of `.`, or with `is_parent` of `..`.
    pub(super) fn lookup_handle(&self, node: INodeNo, is_parent: bool, call: &Call<'_, ReplyEntry>) {
        let found = if is_parent { self.parent(node) } else { self.object(node) };
        let found =
            found.map_err(|error| if error.is(FsError::NotFound) { FsError::Stale.into() } else { error });
        // The attributes get no time in the kernel's cache, so that nothing here needs a kernel lease.
        call.finish(found, |reply, attr| match attr.inode == self.root.0 {
            // fuser takes the node id from `ino`. The next `stat` fetches the real number.
            true => {
                let root = FileAttr { ino: INodeNo::ROOT, ..self.record_attr(&attr) };
                reply.entry(&Duration::ZERO, &root, Generation(0));
            }
            false => reply.entry(&Duration::ZERO, &self.record_attr(&attr), generation(&attr)),
        });
    }

    /// Returns the object with this node id, if it has a name in this mount. The masters may still have a deleted one,
    /// in the trash or because it is open elsewhere.
    fn object(&self, node: INodeNo) -> Result<Attr> {
        let inode = self.id(node);
        // The kernel must not learn a second id of its root, and this mount serves one cell.
        if (inode == self.root.0 && node != INodeNo::ROOT) || inode.cell() != self.root.0.cell() {
            return Err(FsError::Stale.into());
        }
        let (attr, _) = self.client.getattr_current(inode)?;
        if attr.nlink > 0 && self.client.is_within(&attr, self.root.0)? {
            Ok(attr)
        } else {
            Err(FsError::Stale.into())
        }
    }

    fn parent(&self, node: INodeNo) -> Result<Attr> {
        let directory = self.id(node);
        let parent = if directory == self.root.0 { directory } else { self.client.parent_of(directory)? };
        self.object(if parent == self.root.0 { INodeNo::ROOT } else { INodeNo(parent.raw()) })
    }
}
