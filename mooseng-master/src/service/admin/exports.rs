//! Requests about the export table. The leader of the root cell changes it, and every master reads its own copy.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use mooseng_meta::security::{SharedKey, TlsMode};
use mooseng_meta::{ExportCommand, Junction, MetaState, ObjectId};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_types::export::{EXPORT_NETWORKS_TOTAL_MAX, EXPORT_PATH_MAX, EXPORTS_MAX};
use mooseng_types::{CellId, Export, ExportId, FileKind, FileName, FormatVersion, FsError, InodeId};
use prost::Message as _;

use crate::group::{Group, Groups, Now};
use crate::lease::{Access, LeaseTable};
use crate::service::action::{Action, Context, respond};
use crate::service::decoding::{at_most, decode, rejected, require_version};

/// Replies to a request about exports, or returns the command to propose.
pub(crate) fn dispatch(
    leases: &mut LeaseTable,
    groups: &Groups,
    now: Now,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    let root = groups.root();
    root.must_serve_reads(now.mono)?;
    match kind {
        pb::ListExportsRequest::KIND => respond(&pb::ListExportsReply {
            exports: root.state().access().exports().map(|export| (&**export).into()).collect(),
            client_key_revoked: root.state().access().security().revoked_keys.contains(&SharedKey::Client),
        }),
        pb::PutExportRequest::KIND => put(leases, root, now, &decode(body)?),
        pb::RemoveExportRequest::KIND => remove(root.state(), &decode(body)?),
        kind => rejected(format!("a master does not serve {kind:#x}")),
    }
}

/// Returns the caller's export.
pub(crate) fn get(state: &MetaState, from: &Principal) -> Result<Action, CallError> {
    let Some(id) = from.export() else { return respond(&pb::GetExportReply { export: None }) };
    match state.access().export_by_id(ExportId::from_raw(id)) {
        Some(export) => respond(&pb::GetExportReply { export: Some((&**export).into()) }),
        // This master lags. After a removal the policy closes the connection instead.
        None => Err(CallError::Unavailable { message: format!("this master does not know export {id}") }),
    }
}

/// Returns the directory at a path from the root of the group's cell.
pub(crate) fn find_directory(
    leases: &mut LeaseTable,
    group: &Group,
    now: Now,
    request: &pb::FindDirectoryRequest,
) -> Result<Action, CallError> {
    group.must_serve_reads(now.mono)?;
    at_most(request.path.len(), EXPORT_PATH_MAX, "path")?;
    let mut access = Access::new(leases, group.state(), None, now);
    let found = walk(group.state(), &request.path, &mut access);
    if access.must_wait() {
        return Ok(access.wait());
    }
    respond(&pb::FindDirectoryReply { inode: found?.0.raw() })
}

/// Follows a path until it ends or reaches a junction, and returns whether it ended. Symbolic links are not followed. The
/// result is valid only if the access need not wait for clients' delegated operations.
pub(super) fn walk(
    state: &MetaState,
    path: &[u8],
    access: &mut Access<'_>,
) -> Result<(InodeId, bool), FsError> {
    walk_from(state, state.cell().root(), path, access)
}

/// Like [`walk`], from any directory.
pub(super) fn walk_from(
    state: &MetaState,
    mut at: InodeId,
    path: &[u8],
    access: &mut Access<'_>,
) -> Result<(InodeId, bool), FsError> {
    for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
        if state.cell_map().junction_at(at).is_some() {
            return Ok((at, false));
        }
        access.entries(at);
        let attr =
            state.namespace().attributes_at(at, &FileName::parse(name).map_err(|_| FsError::Invalid)?)?;
        if attr.kind != FileKind::Directory {
            return Err(FsError::NotDirectory);
        }
        at = attr.inode;
    }
    Ok((at, true))
}

fn put(
    leases: &mut LeaseTable,
    root: &Group,
    now: Now,
    request: &pb::PutExportRequest,
) -> Result<Action, CallError> {
    let state = root.state();
    require_version(state, FormatVersion::SECURITY, "exports")?;
    let Some(wire) = &request.export else { return rejected("the request has no export".into()) };
    let mut export = Export::try_from(wire).or_else(|error| rejected(error.to_string()))?;
    export.networks.sort();
    export.networks.dedup();
    if export.id == ExportId::NEW {
        if state.access().security().mode == TlsMode::Off {
            return rejected("exports need TLS, which is off: run `mooseng tls set optional`".into());
        }
        let mut access = Access::new(leases, state, None, now);
        let found = walk(state, &export.path, &mut access);
        if access.must_wait() {
            return Ok(access.wait());
        }
        let (at, is_whole) = found.or_else(|error| rejected(format!("{}: {error}", shown(&export.path))))?;
        export.root = match state.cell_map().junction_at(at) {
            Some(junction) => root_in_junction(state, junction, is_whole, &export)?,
            None => at,
        };
        export.cell = export.root.cell();
    }
    let planned = state.access().plan_export(&export).map_err(|error| not_applied(error, &export.name))?;
    if request.dry_run || state.access().export_by_id(planned.id).is_some_and(|old| **old == planned) {
        return respond(&pb::Export::from(&planned));
    }
    let context = Context::Export((&planned).into());
    Ok(propose(ExportCommand::Put(Box::new(export)), context))
}

/// Returns the root of an export at or below a junction. The root cell does not know the directories below, so the
/// request names the inode.
fn root_in_junction(
    state: &MetaState,
    junction: &Junction,
    is_junction: bool,
    export: &Export,
) -> Result<InodeId, CallError> {
    let is_attached =
        state.cell_map().junction_of(export.root.cell()).is_some_and(|other| other.id == junction.id);
    match junction.primary {
        _ if is_junction => Ok(junction.id.root()),
        _ if !is_attached || ObjectId::of(export.root) == ObjectId::ROOT => rejected(format!(
            "{} is inside a cell: set `root` to the inode that FindDirectory returns in that cell",
            shown(&export.path)
        )),
        // The junction's id outlives every promotion.
        Some(_) => Ok(ObjectId::of(export.root).in_cell(junction.id)),
        None => Ok(export.root),
    }
}

fn remove(state: &MetaState, request: &pb::RemoveExportRequest) -> Result<Action, CallError> {
    Export::check_name(&request.name).or_else(|error| rejected(error.to_string()))?;
    let export = state
        .access()
        .export_by_name(&request.name)
        .ok_or_else(|| not_applied(FsError::NotFound, &request.name))?;
    let reply = pb::Export::from(&**export);
    if request.dry_run {
        respond(&reply)
    } else {
        Ok(propose(ExportCommand::Remove(export.id), Context::Export(reply)))
    }
}

pub(in crate::service) fn propose(command: ExportCommand, context: Context) -> Action {
    Action::Propose { cell: CellId::ROOT, request: None, command: Box::new(command.into()), context }
}

/// Returns the reply to an applied change. Another creation may have taken the planned id.
pub(crate) fn changed(state: &MetaState, planned: pb::Export) -> Vec<u8> {
    state.access().export_by_name(&planned.name).map_or(planned, |export| (&**export).into()).encode_to_vec()
}

/// Explains why the state refuses a change of an export.
pub(crate) fn not_applied(error: FsError, name: &str) -> CallError {
    let message = match error {
        FsError::Exists => format!("an export named {name} exists: choose another name, or change it"),
        FsError::NotFound => format!("there is no export {name}: see `mooseng export list`"),
        FsError::Stale => format!("export {name} was changed meanwhile: repeat the command"),
        FsError::Invalid => "the name and directory of an export never change: create another export".into(),
        FsError::NoSpace => format!(
            "a cluster has at most {EXPORTS_MAX} exports with {EXPORT_NETWORKS_TOTAL_MAX} networks in all: remove some first"
        ),
        error => return error.into(),
    };
    CallError::Rejected { message }
}

/// Describes an administrator's command for the event log, as its subject and message.
pub(crate) fn describe(state: &MetaState, command: &ExportCommand) -> Option<(String, String)> {
    let (name, done) = match command {
        ExportCommand::SetS3Key { key, is_valid } => {
            let name = mooseng_protocol::s3::access_key(key.id);
            let done = if *is_valid { "created" } else { "revoked" };
            return Some((name.clone(), format!("S3 key {name} of user {} was {done}", key.uid)));
        }
        // `rate_limits::describe` describes it.
        ExportCommand::SetRateLimit(_) => return None,
        ExportCommand::Remove(id) => (&state.access().export_by_id(*id)?.name, "removed".to_owned()),
        ExportCommand::Put(export) => {
            let done = if export.id == ExportId::NEW { "created" } else { "changed" };
            let access = if export.read_only { "read-only" } else { "writable" };
            let networks = match export.networks.as_slice() {
                [] => "any address".into(),
                [only] => only.to_string(),
                several => format!("{} networks", several.len()),
            };
            let squash = export.squash.name();
            let path = shown(&export.path);
            (&export.name, format!("{done}: {access}, squash {squash}, from {networks}, at {path}"))
        }
    };
    Some((name.clone(), format!("export {name} was {done}")))
}

fn shown(path: &[u8]) -> String {
    String::from_utf8_lossy(path).escape_debug().to_string()
}
