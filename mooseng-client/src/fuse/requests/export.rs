//! File handles (`open_by_handle_at(2)`, NFS). A handle holds a node id and a generation. The kernel looks up `.` in an
//! object that it does not know, of any type, and `..` to connect a directory to its root.

use std::time::Duration;

use fuser::{INodeNo, ReplyEntry};
use mooseng_types::{Attributes, FsError, InodeId, snapshot};
use parking_lot::Mutex;

use crate::Result;
use crate::fuse::FuseFs;
use crate::fuse::convert::{is_cell_root, reply_handle};
use crate::fuse::serving::calls::Call;
use crate::runtime::meta_cache::kernel_leases::KernelCache as _;

/// How long after a lookup of `..` the kernel may list that directory.
const SEARCH_DELAY_MAX: Duration = Duration::from_secs(10);

/// The `.snapshots` directories whose names the kernel is about to search in the listings of their parents.
#[derive(Debug, Default)]
pub(crate) struct Unlisted(Mutex<Vec<Search>>);

#[derive(Debug)]
struct Search {
    thread: u32,
    parent: InodeId,
    snapshots: InodeId,
    until: Duration,
}

impl Unlisted {
    fn announce(&self, thread: u32, parent: InodeId, snapshots: InodeId, now: Duration) {
        let mut searches = self.0.lock();
        searches.retain(|search| now < search.until && (search.thread, search.parent) != (thread, parent));
        searches.push(Search { thread, parent, snapshots, until: now + SEARCH_DELAY_MAX });
    }

    /// Returns the `.snapshots` that this listing must show.
    pub(crate) fn take(&self, thread: u32, parent: InodeId, now: Duration) -> Option<InodeId> {
        let mut searches = self.0.lock();
        let mut own = searches.extract_if(.., |search| (search.thread, search.parent) == (thread, parent));
        own.next().filter(|search| now < search.until).map(|search| search.snapshots)
    }
}

impl FuseFs {
    /// Replies to a lookup of `.`, or with `is_parent` of `..`.
    pub(crate) fn lookup_handle(
        &self,
        node: INodeNo,
        is_parent: bool,
        thread: u32,
        call: &Call<'_, ReplyEntry>,
    ) {
        let found = if is_parent { self.parent(node) } else { self.object(node) };
        // A step from the inodes of snapshots to an ordinary parent means that `node` is a `.snapshots` directory. The
        // kernel searches the parent's listing for its name next, and an ordinary listing omits that name.
        if let Ok(parent) = &found
            && snapshot::is_in_range(self.id(node))
            && !snapshot::is_in_range(parent.inode)
        {
            self.unlisted.announce(thread, parent.inode, self.id(node), self.now());
            self.kernel.invalidate_listing(parent.inode);
        }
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
        // The kernel knows the mount's root as `INodeNo::ROOT`, and must not learn a second id for it. Another cell is
        // part of this mount only through a junction.
        let is_alias_of_root = inode == self.root.0 && node != INodeNo::ROOT;
        if is_alias_of_root || (is_other_cell && self.junctions.parent_of(inode.cell()).is_none()) {
            return Err(FsError::Stale.into());
        }
        let (attr, _) = self.client.attrs.getattr_current(inode)?;
        self.junctions.check_uncovered(&attr)?;
        // If the mount shows the whole cell, any name is inside it. Otherwise the name must be below the mount's root.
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
