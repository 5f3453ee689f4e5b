//! Lists and resolves the conflicts of a shared directory's member.

use std::time::Duration;

use mooseng_meta::conflict::{Conflict, Resolution};
use mooseng_meta::crdt::{Dot, PathHash, PathKey};
use mooseng_meta::{Command, MetaState, NameCommand};
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::{Attr, FileName, FsError};
use prost::Message as _;

use crate::group::Group;
use crate::service::action::{Action, Context, respond};
use crate::service::decoding::{at_most, rejected};

/// The most conflicts that one request examines.
const PAGE_MAX: usize = 256;
/// A reply ends once it has this size.
const PAGE_BYTES: usize = 256 << 10;
/// The most versions that one request discards.
const DISCARD_MAX: usize = 1024;

fn member_state(group: &Group, now: Duration) -> Result<&MetaState, CallError> {
    group.must_serve_reads(now)?;
    let state = group.state();
    if !state.is_shared() {
        return rejected("this cell is not a member of a shared directory: see `mooseng cell list`".into());
    }
    if !state.role().is_complete {
        return rejected(
            "this member is still receiving its first round: choose another with --region".into(),
        );
    }
    if state.path_table().is_moving_paths() {
        return rejected(
            "this member is recording a large rename: retry shortly, or choose another with --region".into(),
        );
    }
    Ok(state)
}

pub(crate) fn list(
    group: &Group,
    now: Duration,
    request: &pb::ListConflictsRequest,
) -> Result<Action, CallError> {
    respond(&page(member_state(group, now)?, request)?)
}

fn page(state: &MetaState, request: &pb::ListConflictsRequest) -> Result<pb::ListConflictsReply, BadMessage> {
    let mut reply = pb::ListConflictsReply::default();
    let named = state.path_table().key_at(&request.path);
    // An exact request asks only for the conflict at its path. Any other also asks for those below it.
    if request.exact {
        reply.conflicts.extend(named.and_then(|key| state.path_table().conflict(&key)).map(to_wire));
        return Ok(reply);
    }
    let after = if request.after.is_empty() {
        None
    } else {
        Some(parse_cursor(&request.after).ok_or(BadMessage { field: "after" })?)
    };
    let keys = state.path_table().conflict_paths(after.as_ref(), PAGE_MAX);
    let above = request.path.strip_suffix(b"/").unwrap_or(&request.path);
    let mut bytes = 0;
    for (count, key) in (1..).zip(&keys) {
        let is_wanted = |found: &Conflict| {
            named.as_ref() == Some(key)
                || found.path.strip_prefix(above).is_some_and(|rest| rest.starts_with(b"/"))
        };
        if let Some(conflict) = state.path_table().conflict(key).filter(is_wanted).map(to_wire) {
            bytes += conflict.encoded_len();
            reply.conflicts.push(conflict);
        }
        if count == PAGE_MAX || bytes >= PAGE_BYTES {
            reply.next = [&key.parent.0[..], key.name.as_bytes()].concat().into();
            break;
        }
    }
    Ok(reply)
}

/// Decodes the `next` of an earlier page: the hash of the parent's path, followed by the name.
fn parse_cursor(cursor: &[u8]) -> Option<PathKey> {
    let (parent, name) = cursor.split_first_chunk()?;
    Some(PathKey { parent: PathHash(*parent), name: FileName::parse(name).ok()? })
}

fn version_id(dot: Dot) -> pb::VersionId {
    pb::VersionId { cell: dot.actor.cell.raw().into(), epoch: dot.actor.epoch, counter: dot.counter }
}

fn to_wire(conflict: Conflict) -> pb::Conflict {
    let version = |(dot, name, attr): (Dot, FileName, Attr)| pb::ConflictVersion {
        id: Some(version_id(dot)),
        name: name.as_bytes().to_vec().into(),
        inode: attr.inode.raw(),
        size: attr.size,
        mtime_ns: attr.mtime.raw(),
        uid: attr.uid,
    };
    let versions = conflict.versions.into_iter().map(version).collect();
    pb::Conflict { path: conflict.path.into(), is_directory: conflict.is_directory, versions }
}

pub(crate) fn resolve(
    group: &Group,
    now: Duration,
    request: &pb::ResolveConflictRequest,
) -> Result<Action, CallError> {
    at_most(request.discard.len(), DISCARD_MAX, "discard")?;
    let state = member_state(group, now)?;
    let resolution = resolution(state, request).ok_or_else(|| explained(FsError::Stale))?;
    state.path_table().check_resolution(&resolution).map_err(explained)?;
    if request.dry_run {
        return respond(&pb::ResolveConflictReply {});
    }
    let command = Box::new(Command::from(NameCommand::Resolve(Box::new(resolution))));
    Ok(Action::Propose { cell: group.cell(), request: None, command, context: Context::Empty })
}

/// Returns `None` if a version no longer exists.
fn resolution(state: &MetaState, request: &pb::ResolveConflictRequest) -> Option<Resolution> {
    let key = state.path_table().key_at(&request.path)?;
    let conflict = state.path_table().conflict(&key)?;
    let find = |id: &pb::VersionId| {
        conflict
            .versions
            .iter()
            .find(|(dot, ..)| version_id(*dot) == *id)
            .map(|(dot, _, attr)| (*dot, attr.inode))
    };
    let keep = if let Some(id) = &request.keep { Some(find(id)?) } else { None };
    let discard = request.discard.iter().map(find).collect::<Option<_>>()?;
    Some(Resolution { parent: conflict.parent, name: key.name, keep, discard })
}

fn explained(error: FsError) -> CallError {
    let message = match error {
        FsError::Stale => "the versions have changed meanwhile: see `mooseng conflict list`",
        FsError::IsDirectory => "a directory has this name: rename the conflict file to keep it",
        FsError::NotPermitted => {
            "a version or its directory is immutable or append-only: clear the flag with chattr"
        }
        FsError::ReadOnly => "this member is being removed: choose another with --region",
        FsError::Invalid => "a version is named twice",
        other => return other.into(),
    };
    CallError::Rejected { message: message.into() }
}
