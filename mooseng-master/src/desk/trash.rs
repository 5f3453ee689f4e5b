//! Restores and purges deleted objects. They are listed by [a scan](super::scans).

use std::time::Duration;

use mooseng_meta::{Command, PURGE_MAX, TrashCommand};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{Attr, FileKind, FileName, FsError, InodeId};

use super::requests::{Answer, Context, answer, at_most};
use crate::group::Group;

/// Restores a deleted object, or returns the directory that has replaced a deleted one.
pub(super) fn restore(
    group: &Group,
    now: Duration,
    it: pb::RestoreTrashRequest,
) -> Result<Answer, CallError> {
    group.must_serve_reads(now)?;
    let name = FileName::parse(&it.name).map_err(|_| FsError::Invalid)?;
    let [inode, parent] = [it.inode, it.parent].map(InodeId::from_raw);
    let is_dir = |attr: &Attr| attr.kind == FileKind::Directory;
    if group.state().getattr(inode).is_ok_and(|attr| is_dir(&attr))
        && let Some(there) = group.state().lookup(parent, &name).ok().filter(is_dir)
    {
        return answer(&pb::RestoreTrashReply { inode: there.inode.raw() });
    }
    Ok(propose(group, TrashCommand::Restore { inode, parent, name }, Context::Restored))
}

/// Permanently removes deleted objects.
pub(super) fn purge(group: &Group, it: pb::PurgeTrashRequest) -> Result<Answer, CallError> {
    at_most(it.inodes.len(), PURGE_MAX, "inodes")?;
    let inodes = it.inodes.into_iter().map(InodeId::from_raw).collect();
    Ok(propose(group, TrashCommand::Purge { inodes }, Context::Purged))
}

fn propose(group: &Group, command: TrashCommand, context: Context) -> Answer {
    let command = Box::new(Command::from(command));
    Answer::Propose { cell: group.cell(), request: None, command, context }
}
