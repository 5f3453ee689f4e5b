//! Performs a change under a delegation: applies it to the cache, and returns the operation to queue. Pure.

use mooseng_types::{Attributes, FileKind, FileName, InodeId, NewObject, SetAttr};

use super::{DelegatedOp, OpKind, OpQueue};
use crate::common::types::NewNode;
use crate::pure::cache::{AppliedOp, MetaCache, OpTime};

/// One change. Each method returns `None` if the client's delegations do not cover it.
#[derive(Debug)]
pub struct LocalChange<'a, T> {
    cache: &'a mut MetaCache,
    queue: &'a OpQueue<T>,
    when: OpTime,
}

impl<'a, T> LocalChange<'a, T> {
    /// Returns `None` if the queue accepts no operation now.
    pub fn begin(cache: &'a mut MetaCache, queue: &'a OpQueue<T>, when: OpTime) -> Option<Self> {
        queue.may_change(when.asked.at).then_some(Self { cache, queue, when })
    }

    /// Returns the client's stamp of the change.
    pub(crate) fn stamp(&self) -> u64 {
        self.when.asked.stamp
    }

    /// Creates an object. `umasked` are the mode bits that the umask has removed; a default ACL overrides the umask.
    /// `open` is the number under which the object is open from then on.
    pub fn make(
        self,
        parent: InodeId,
        name: &FileName,
        node: &NewNode,
        umasked: u16,
        open: Option<u64>,
    ) -> Option<(DelegatedOp, Attributes)> {
        let Self { cache, queue, when } = self;
        let new = NewObject {
            kind: node.kind,
            mode: node.mode,
            uid: node.caller.uid,
            gid: node.caller.gid,
            rdev: node.rdev,
            target_bytes: node.target.len() as u64,
        };

        // The masters have reserved the number for this client, so no other can use it.
        let inode = queue.next_inode(when.asked.at)?;
        // The cache checks the name. Another client could take it only after a recall of the directory.
        let attr = cache.make_masked(parent, name, &new, umasked, inode, when)?;
        // The masters apply the default ACL again, to the permissions that it has yielded here.
        let node = NewNode { mode: node.mode & !0o777 | attr.mode & 0o777, ..node.clone() };
        let kind = OpKind::Make { place: (parent, name.clone()), node, open };
        Some((DelegatedOp { inode, made: attr.ctime, what: kind }, attr))
    }

    /// Removes the name of an empty directory or of any other object.
    pub fn remove(self, parent: InodeId, name: &FileName, is_directory: bool) -> Option<DelegatedOp> {
        let AppliedOp { inode, made, .. } =
            self.cache.remove_name((parent, name), is_directory, self.when)?;
        Some(DelegatedOp {
            inode,
            made,
            what: OpKind::Remove { place: (parent, name.clone()), is_directory },
        })
    }

    /// Renames a file.
    pub fn rename(
        self,
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        may_replace: bool,
    ) -> Option<DelegatedOp> {
        let AppliedOp { inode, replaced, made } = self.cache.move_name(from, to, may_replace, self.when)?;
        let what = OpKind::Move { from: (from.0, from.1.clone()), to: (to.0, to.1.clone()), replaced };
        Some(DelegatedOp { inode, made, what })
    }

    /// Sets attributes of a directory or a file.
    pub fn set(self, inode: InodeId, change: SetAttr) -> Option<(DelegatedOp, Attributes)> {
        let Self { cache, queue, when } = self;
        let is_file =
            cache.attributes(inode, when.asked.at).is_some_and(|known| known.attr.kind == FileKind::File);
        if is_file && !queue.may_set_file(when.asked.at) {
            return None;
        }
        let (attr, takes_rights_away) = cache.change_attributes(inode, &change, when)?;
        let op = DelegatedOp { inode, made: attr.ctime, what: OpKind::Set { change, takes_rights_away } };
        Some((op, attr))
    }
}
