//! Restores and purges deleted objects. They are listed by [a scan](crate::service::scans).

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_meta::{Command, CommandBatch, MetaState, PURGE_MAX, Reply, TrashCommand};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{Attributes, FileKind, FileName, FormatVersion, FsError, InodeId};

use crate::group::Group;
use crate::service::action::{Action, Context, respond};
use crate::service::decoding::{at_most, require_version};

/// The objects of one batch, which bounds the delay of other commands.
const BATCH_MAX: usize = 256;

/// What a restore takes.
enum Plan {
    /// The deleted object is a directory, and this directory has its name already. Nothing is restored.
    Present(InodeId),
    Restore(TrashCommand),
}

fn plan(state: &MetaState, request: &pb::RestoreTrashRequest) -> Result<Plan, FsError> {
    let name = FileName::parse(&request.name).map_err(|_| FsError::Invalid)?;
    let [inode, parent] = [request.inode, request.parent].map(InodeId::from_raw);
    let is_dir = |attr: &Attributes| attr.kind == FileKind::Directory;
    match state.namespace().attributes_at(parent, &name) {
        Ok(there)
            if is_dir(&there) && state.namespace().attributes(inode).is_ok_and(|attr| is_dir(&attr)) =>
        {
            Ok(Plan::Present(there.inode))
        }
        _ => Ok(Plan::Restore(TrashCommand::Restore { inode, parent, name })),
    }
}

/// Restores a deleted object, or returns the directory that has replaced a deleted one.
pub(crate) fn restore(
    group: &Group,
    now: Duration,
    request: &pb::RestoreTrashRequest,
) -> Result<Action, CallError> {
    group.must_serve_reads(now)?;
    match plan(group.state(), request)? {
        Plan::Present(inode) => respond(&pb::RestoreTrashReply { inode: inode.raw() }),
        Plan::Restore(command) => Ok(propose(group, command, Context::Restored)),
    }
}

fn result(outcome: Result<InodeId, FsError>) -> schema::RestoredObject {
    match outcome {
        Ok(inode) => schema::RestoredObject { inode: inode.raw(), errno: 0 },
        Err(error) => schema::RestoredObject { inode: 0, errno: error.errno().cast_unsigned() },
    }
}

/// Like [`restore`] for several objects. A name that is taken is answered at once, because a refusal ends a batch.
pub(crate) fn restore_batch(
    group: &Group,
    now: Duration,
    request: &schema::RestoreTrashBatchRequest,
) -> Result<Action, CallError> {
    group.must_serve_reads(now)?;
    let state = group.state();
    require_version(state, FormatVersion::INTEGRITY, "batches of restores")?;
    at_most(request.objects.len(), BATCH_MAX, "objects")?;
    // For each object: its result, or `None` if that depends on a command.
    let mut known = Vec::new();
    let mut commands = Vec::new();
    // The plan for a name that occurs again depends on the result of this batch, so the batch ends before that object.
    let mut names = BTreeSet::new();
    for object in &request.objects {
        let is_new_name = names.insert((object.parent, &object.name));
        if !is_new_name {
            break;
        }
        let inode = InodeId::from_raw(object.inode);
        let name = FileName::parse(&object.name);
        let there =
            name.and_then(|name| state.namespace().attributes_at(InodeId::from_raw(object.parent), &name));
        known.push(match (plan(state, object), there) {
            (Err(error), _) => Some(result(Err(error))),
            (Ok(Plan::Present(inode)), _) => Some(result(Ok(inode))),
            // The name is taken. If the object itself has it, an earlier attempt of this request may have restored it.
            (_, Ok(there)) => {
                Some(result(if there.inode == inode { Ok(inode) } else { Err(FsError::Exists) }))
            }
            (Ok(Plan::Restore(command)), Err(_)) => {
                commands.push(command.into());
                None
            }
        });
    }
    if commands.is_empty() {
        return respond(&restored(known, Vec::new()));
    }
    Ok(propose(group, CommandBatch::new(commands)?, Context::RestoredBatch(known)))
}

/// Returns the results up to the first object that the batch has not reached.
pub(crate) fn restored(
    known: Vec<Option<schema::RestoredObject>>,
    replies: Vec<Reply>,
) -> schema::RestoreTrashBatchReply {
    let mut applied = replies.into_iter().map(|reply| match reply {
        Reply::Attr(attr) => result(Ok(attr.inode)),
        Reply::Refused(error) => result(Err(error)),
        _ => result(Err(FsError::Io)),
    });
    schema::RestoreTrashBatchReply {
        objects: known.into_iter().map_while(|outcome| outcome.or_else(|| applied.next())).collect(),
    }
}

/// Permanently removes deleted objects.
pub(crate) fn purge(group: &Group, request: pb::PurgeTrashRequest) -> Result<Action, CallError> {
    at_most(request.inodes.len(), PURGE_MAX, "inodes")?;
    let inodes = request.inodes.into_iter().map(InodeId::from_raw).collect();
    Ok(propose(group, TrashCommand::Purge { inodes }, Context::Purged))
}

fn propose(group: &Group, command: impl Into<Command>, context: Context) -> Action {
    let command = Box::new(command.into());
    Action::Propose { cell: group.cell(), request: None, command, context }
}
