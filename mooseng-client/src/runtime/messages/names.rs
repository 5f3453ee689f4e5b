//! Wire requests for namespace changes, shared by the mount and the simulator.

use bytes::Bytes;
use mooseng_protocol::pb;
use mooseng_protocol::pb::batch_change::Change;
use mooseng_types::{FileName, FsError, InodeId};

use crate::cache::Invalidation;
use crate::types::{NewNode, RenameMode};
use crate::writeback::{DelegatedOp, EntryName, OpKind, OpResult};

#[doc(hidden)]
pub use crate::compat::aliases::{foreign_changes, own_answer, own_change};

fn bytes(name: &[u8]) -> Bytes {
    Bytes::copy_from_slice(name)
}

/// Builds a create request. With `delegate_names`, the client also requests a delegation to create further names.
pub(crate) fn create(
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

pub(crate) fn unlink(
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

pub(crate) fn rmdir(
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

pub(crate) fn rename(
    meta: Option<pb::RequestMeta>,
    from: &EntryName,
    to: &EntryName,
    mode: RenameMode,
    delegate_names: bool,
) -> pb::RenameRequest {
    pb::RenameRequest {
        meta,
        parent: from.0.raw(),
        name: bytes(from.1.as_bytes()),
        new_parent: to.0.raw(),
        new_name: bytes(to.1.as_bytes()),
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
    let (made_ns, inode) = (Some(op.made.raw()), Some(op.inode.raw()));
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
