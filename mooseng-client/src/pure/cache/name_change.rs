//! What the cache learns from the masters' reply to a change of names.

use bytes::Bytes;
use mooseng_types::{Attributes, FileName, InodeId};

use super::{AttrReply, Dentry, MetaCache, PostOpAttrs, RequestStamp, Target};

/// The result of a namespace change.
#[derive(Debug)]
pub struct NameChange {
    /// The changed dentries.
    pub(crate) names: Vec<Dentry>,
    /// Post-operation attributes; `None` if the masters do not send them.
    pub(crate) post_op: Option<PostOpAttrs<Attributes>>,
    /// The object that was created or linked.
    pub(crate) created: Option<AttrReply<Attributes>>,
}

/// What a rename leaves under the old name.
#[derive(Clone, Copy, Debug)]
pub enum OldName {
    /// Nothing.
    Removed,
    /// A new whiteout.
    Whiteout,
    /// The object that had the new name, as it was cached.
    Exchanged(Option<InodeId>),
}

fn dentry((directory, name): (InodeId, &FileName), target: Target) -> Dentry {
    (directory, Bytes::copy_from_slice(name.as_bytes()), target)
}

impl NameChange {
    /// After a create or a link.
    pub fn added(
        place: (InodeId, &FileName),
        reply: AttrReply<Attributes>,
        post_op: Option<PostOpAttrs<Attributes>>,
    ) -> Self {
        Self { names: vec![dentry(place, Target::To(reply.attr.inode))], post_op, created: Some(reply) }
    }

    /// After a removal.
    pub fn removed(place: (InodeId, &FileName), post_op: Option<PostOpAttrs<Attributes>>) -> Self {
        // Masters of an earlier release do not list the removed object in `others`, so their reply is incomplete.
        let post_op = post_op.filter(|post_op| !post_op.others.is_empty());
        Self { names: vec![dentry(place, Target::Nowhere)], post_op, created: None }
    }

    /// After a rename of the object that was cached as `moved`. A cached target counts only if the reply confirms it.
    pub fn renamed(
        from: (InodeId, &FileName),
        to: (InodeId, &FileName),
        moved: Option<InodeId>,
        old_name: OldName,
        post_op: Option<PostOpAttrs<Attributes>>,
    ) -> Self {
        // As in `removed`, a reply without `others` is incomplete.
        let post_op = post_op.filter(|post_op| !post_op.others.is_empty());
        let is_confirmed =
            |inode: &InodeId| post_op.as_ref().is_some_and(|post_op| post_op.others.contains(inode));
        let target =
            |cached: Option<InodeId>| cached.filter(is_confirmed).map_or(Target::Somewhere, Target::To);
        let old = match old_name {
            OldName::Removed => Target::Nowhere,
            OldName::Whiteout => Target::Somewhere,
            OldName::Exchanged(other) => target(other),
        };
        Self { names: vec![dentry(from, old), dentry(to, target(moved))], post_op, created: None }
    }

    /// Updates the cache. The request was `begun` at that stamp.
    pub fn record(self, cache: &mut MetaCache, begun: RequestStamp, now: RequestStamp) {
        match self.post_op {
            Some(post_op) => {
                cache.record_names(self.names, &post_op, self.created.as_ref(), begun, now.stamp, now.at)
            }
            // Anything may have changed.
            None => cache.new_epoch(),
        }
    }
}
