//! Restores and purges deleted objects. They are listed by [a scan](crate::service::scans).

use std::time::Duration;

use mooseng_meta::{Command, PURGE_MAX, TrashCommand};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{Attributes, FileKind, FileName, FsError, InodeId};

use crate::group::Group;
use crate::service::dispatch::{Action, Context, at_most, respond};

/// Restores a deleted object, or returns the directory that has replaced a deleted one.
pub(crate) fn restore(
    group: &Group,
    now: Duration,
    it: pb::RestoreTrashRequest,
) -> Result<Action, CallError> {
    group.must_serve_reads(now)?;
    let name = FileName::parse(&it.name).map_err(|_| FsError::Invalid)?;
    let [inode, parent] = [it.inode, it.parent].map(InodeId::from_raw);
    let is_dir = |attr: &Attributes| attr.kind == FileKind::Directory;
    if group.state().attributes(inode).is_ok_and(|attr| is_dir(&attr))
        && let Some(there) = group.state().attributes_at(parent, &name).ok().filter(is_dir)
    {
        return respond(&pb::RestoreTrashReply { inode: there.inode.raw() });
    }
    Ok(propose(group, TrashCommand::Restore { inode, parent, name }, Context::Restored))
}

/// Permanently removes deleted objects.
pub(crate) fn purge(group: &Group, it: pb::PurgeTrashRequest) -> Result<Action, CallError> {
    at_most(it.inodes.len(), PURGE_MAX, "inodes")?;
    let inodes = it.inodes.into_iter().map(InodeId::from_raw).collect();
    Ok(propose(group, TrashCommand::Purge { inodes }, Context::Purged))
}

fn propose(group: &Group, command: TrashCommand, context: Context) -> Action {
    let command = Box::new(Command::from(command));
    Action::Propose { cell: group.cell(), request: None, command, context }
}
