//! The directory that a mount shows as its root.
//!
//! The kernel's node ids are inode numbers, except that it always calls its root 1. Attributes are not translated, so
//! `st_ino` is the cluster's inode number, also for the root.

use fuser::INodeNo;
use mooseng_types::{CellId, InodeId};

use crate::library::posix::Root;

impl Root {
    /// Returns the inode that the kernel means.
    pub(crate) fn inode(self, node: INodeNo) -> InodeId {
        if node == INodeNo::ROOT { self.0 } else { InodeId::from_raw(node.0) }
    }

    /// Returns the ids under which the kernel may know an inode. It never knows the cluster's root above a
    /// subdirectory. It may know that subdirectory twice: another client can move it below a directory that is in use
    /// here and has been moved out of it.
    pub(crate) fn nodes(self, inode: InodeId) -> impl Iterator<Item = INodeNo> {
        // A root below a junction may have moved to another of its cells, where it has the same number.
        let are_below_junctions = self.0.cell() != CellId::ROOT && inode.cell() != CellId::ROOT;
        let is_moved_root = are_below_junctions && inode == self.in_cell(inode.cell()).0;
        let as_root = (inode == self.0 || is_moved_root).then_some(INodeNo::ROOT);
        let as_itself = (inode != InodeId::ROOT).then_some(INodeNo(inode.raw()));
        as_root.into_iter().chain(as_itself)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_is_translated() {
        let subdirectory = InodeId::from_raw(7);
        let file = InodeId::from_raw(9);
        let nodes = |root, inode| Root(root).nodes(inode).map(|node| node.0).collect::<Vec<_>>();
        for root in [InodeId::ROOT, subdirectory] {
            assert_eq!(Root(root).inode(INodeNo::ROOT), root);
            assert_eq!(Root(root).inode(INodeNo(9)), file);
            assert_eq!(nodes(root, file), [9]);
        }
        assert_eq!(nodes(InodeId::ROOT, InodeId::ROOT), [1]);
        assert_eq!(nodes(subdirectory, subdirectory), [1, 7]);
        assert!(nodes(subdirectory, InodeId::ROOT).is_empty());
    }
}
