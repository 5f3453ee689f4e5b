//! Wire requests for namespace changes, shared by the mount and the simulator.

use bytes::Bytes;
use mooseng_protocol::convert::{self, BadMessage};
use mooseng_protocol::pb;
use mooseng_protocol::pb::batch_change::Change;
use mooseng_types::{Attributes, FileKind, FileName, FsError, InodeId};

use crate::common::types::{NewNode, RenameMode};
use crate::pure::cache::{AttrReply, Invalidation, PostOpAttrs};
use crate::pure::lease::OpenFiles;
use crate::pure::writeback::{DelegatedOp, EntryName, OpKind, OpResult};

#[doc(hidden)]
pub use crate::compat::aliases::{foreign_changes, own_answer, own_change};

fn bytes(name: &[u8]) -> Bytes {
    Bytes::copy_from_slice(name)
}

/// Builds a create request. With `delegate_names`, the client also requests a delegation to create further names.
/// `open` is the number of the open, if the create also opens the file.
#[doc(hidden)]
pub fn create(
    parent: InodeId,
    name: &FileName,
    node: &NewNode,
    open: Option<u64>,
    delegate_names: bool,
) -> pb::CreateRequest {
    pb::CreateRequest {
        meta: None,
        parent: parent.raw(),
        name: bytes(name.as_bytes()),
        kind: node.kind.raw().into(),
        mode: node.mode.into(),
        umasked: 0,
        uid: node.caller.uid,
        gid: node.caller.gid,
        rdev: node.rdev,
        target: bytes(&node.target),
        open: open.is_some(),
        open_number: open.unwrap_or(0),
        delegate: open.is_some(),
        delegate_locks: false,
        delegate_names,
    }
}

#[doc(hidden)]
pub fn unlink(
    meta: Option<pb::RequestMeta>,
    (parent, name): &EntryName,
    delegate_names: bool,
) -> pb::UnlinkRequest {
    pb::UnlinkRequest {
        meta,
        parent: parent.raw(),
        name: bytes(name.as_bytes()),
        delegate_names,
        remover: None,
    }
}

#[doc(hidden)]
pub fn rmdir(
    meta: Option<pb::RequestMeta>,
    (parent, name): &EntryName,
    delegate_names: bool,
) -> pb::RmdirRequest {
    pb::RmdirRequest {
        meta,
        parent: parent.raw(),
        name: bytes(name.as_bytes()),
        delegate_names,
        remover: None,
    }
}

#[doc(hidden)]
pub fn rename(
    meta: Option<pb::RequestMeta>,
    from: &EntryName,
    to: &EntryName,
    mode: RenameMode,
    delegate_names: bool,
) -> pb::RenameRequest {
    let (parent, name) = from;
    let (new_parent, new_name) = to;
    pb::RenameRequest {
        meta,
        parent: parent.raw(),
        name: bytes(name.as_bytes()),
        new_parent: new_parent.raw(),
        new_name: bytes(new_name.as_bytes()),
        no_replace: mode == RenameMode::NoReplace,
        exchange: mode == RenameMode::Exchange,
        delegate_names,
        remover: None,
    }
}

/// Parses the masters' result for a delegated operation.
#[must_use]
pub fn op_result(result: pb::BatchAnswer) -> OpResult {
    let pb::BatchAnswer { refusal, delegated, names_delegated, .. } = result;
    OpResult { refused: (refusal > 0).then(|| FsError::from_code(refusal)), delegated, names_delegated }
}

/// Converts a delegated operation to a batch entry.
#[must_use]
pub fn delegated_op(op: &DelegatedOp) -> pb::BatchChange {
    let change = match &op.what {
        OpKind::Make { place: (parent, name), node, open } => {
            Change::Create(create(*parent, name, node, *open, true))
        }
        OpKind::Remove { place, is_directory: true } => Change::Rmdir(rmdir(None, place, true)),
        OpKind::Remove { place, is_directory: false } => Change::Unlink(unlink(None, place, true)),
        OpKind::Move { from, to, .. } => Change::Rename(rename(None, from, to, RenameMode::Replace, true)),
        OpKind::Set { change, .. } => {
            Change::SetAttr(pb::SetAttrRequest::new(pb::RequestMeta::default(), op.inode, *change))
        }
    };
    let replaced = match &op.what {
        OpKind::Move { replaced: Some(replaced), .. } => Some(replaced.raw()),
        _ => None,
    };
    let made_ns = Some(op.made.raw());
    let inode = Some(op.inode.raw());
    pb::BatchChange {
        change: Some(change),
        made_ns,
        content_version: None,
        inode,
        replaced,
        ends_delegation: false,
    }
}

/// Returns the changes by other clients that an invalidation reports.
pub fn invalidations(recall: &pb::Forget) -> impl Iterator<Item = Invalidation<'_>> {
    recall.inodes.iter().map(|raw| {
        let changed = recall.changed.iter().find(|changed| changed.directory == *raw);
        Invalidation { inode: InodeId::from_raw(*raw), names: changed.map(|changed| &changed.names[..]) }
    })
}

#[doc(hidden)]
pub fn attr_reply(reply: &pb::AttrReply) -> Result<AttrReply<Attributes>, BadMessage> {
    Ok(AttrReply { attr: convert::attributes(reply.attr)?, leased: reply.leased, delegated: reply.delegated })
}

/// Returns the post-operation attributes of the directories. Masters of an earlier release do not send them.
#[doc(hidden)]
pub fn post_op(
    directories: Option<pb::Directories>,
    delegated: bool,
) -> Result<Option<PostOpAttrs<Attributes>>, BadMessage> {
    let Some(pb::Directories { attrs, others, .. }) = directories else { return Ok(None) };
    let attrs = attrs.into_iter().map(Attributes::try_from).collect::<Result<_, _>>()?;
    let others = others.into_iter().map(InodeId::from_raw).collect();
    Ok(Some(PostOpAttrs { attrs, others, delegated }))
}

/// Whether the reply to a create delegates the parent, or the new directory.
#[doc(hidden)]
pub fn delegates_directory(reply: &pb::AttrReply, created: FileKind) -> bool {
    reply.names_delegated || (reply.delegated && created == FileKind::Directory)
}

/// Marks the recalled files as changed, and builds the acknowledgement. It reports the opens that the masters do not
/// know; later opens of these files go to the masters.
#[doc(hidden)]
pub fn acknowledge_recall(recall: &pb::Forget, opens: &mut OpenFiles) -> pb::AcknowledgeForgetRequest {
    let (open_number, unreported) = opens.recalled(recall.inodes.iter().copied().map(InodeId::from_raw));
    pb::AcknowledgeForgetRequest {
        session: recall.session,
        number: recall.number,
        read_epoch: recall.read_epoch,
        open_inodes: unreported.into_iter().map(InodeId::raw).collect(),
        open_number,
        ..Default::default()
    }
}
