//! Cell requests: the map, and the creation and removal of cells. The cell worker completes both.

pub(crate) mod map;
mod members;
mod mirrors;
mod replication_settings;
#[cfg(test)]
mod tests;
mod voters;

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::cells::{CELLS_MAX, JUNCTION_DEPTH_MAX};
use mooseng_meta::{Cell, CellCommand, CellPhase, Junction, MetaState, Reply};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_types::{CellId, FileKind, FileName, FormatVersion, FsError, InodeId};
use prost::Message as _;

use self::voters::Candidate;
use crate::group::{Group, Groups, Now};
use crate::lease::{Access, LeaseTable};
use crate::service::action::{Action, Context, respond};
use crate::service::cluster::Cluster;
use crate::service::decoding::{decode, rejected, require_version};

/// Each name of a path, with the directory that holds it.
type Path = Vec<(InodeId, FileName)>;

/// Replies to a cell request, or returns the command to propose.
pub(crate) fn dispatch(
    cluster: &Cluster,
    leases: &mut LeaseTable,
    groups: &Groups,
    now: Now,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    match kind {
        pb::CreateCellRequest::KIND => create(cluster, leases, groups, now, &decode(body)?),
        pb::RemoveCellRequest::KIND => remove(groups, now, &decode(body)?),
        pb::AddMirrorRequest::KIND => mirrors::add(cluster, groups, now, &decode(body)?),
        pb::SetMirrorRequest::KIND => mirrors::set(groups, now, &decode(body)?),
        kind => rejected(format!("a master does not serve {kind:#x}")),
    }
}

fn create(
    cluster: &Cluster,
    leases: &mut LeaseTable,
    groups: &Groups,
    now: Now,
    request: &pb::CreateCellRequest,
) -> Result<Action, CallError> {
    let root = groups.root();
    let state = groups.root().state();
    root.must_serve_reads(now.mono)?;
    require_version(state, FormatVersion::CELLS, "cells")?;
    if !request.shared
        && (request.regions.len() > 1 || request.interval_ms.or(request.bandwidth_limit).is_some())
    {
        return rejected(
            "only a shared directory has several regions, an interval or a bandwidth limit".into(),
        );
    }
    // An empty name means that the request names no region.
    let region = request.regions.first().map_or("", String::as_str);
    let names = parse_path(&request.path)?;
    let mut access = Access::new(leases, state, None, now);
    let found = resolve(state, &names, &mut access);
    if access.must_wait() {
        return Ok(access.wait());
    }
    let path = match found? {
        Found::Free(path) if request.shared => {
            return members::create(cluster, groups, now.mono, path, request);
        }
        Found::Free(path) => path,
        // A junction without a primary is a shared directory.
        Found::Junction(junction) if junction.primary.is_none() => {
            return members::repeated(groups, now.mono, junction, request);
        }
        Found::Junction(junction) => return repeated(groups, now, junction, request),
    };
    if state.cell_map().cells.len() >= CELLS_MAX {
        return rejected(format!("the cluster has {CELLS_MAX} cells, which is the limit: remove one first"));
    }
    // The configuration key `cells` starts groups that the map does not know, so the new id must follow theirs too.
    let after = groups.iter().map(Group::cell).max().unwrap_or(CellId::ROOT);
    let Some(id) = state.cell_map().next_id(after) else {
        return rejected("all cell numbers have been used, and none is used twice".into());
    };
    let mut notes = check_region(cluster, state, region)?;
    let choice = voters::choose(&candidates(root, now.mono), region, &request.masters).or_else(rejected)?;
    notes.extend(choice.notes);
    let region = region.to_owned();
    let voters = choice.voters;
    if request.dry_run {
        let cell = Cell {
            id,
            junction: id,
            slot: 0,
            region,
            voters,
            phase: CellPhase::Creating,
            settings: mooseng_meta::MirrorSettings::default(),
        };
        return respond(&pb::ChangeCellsReply { cells: vec![map::unreported(state, &cell)], notes });
    }
    Ok(propose(CellCommand::Create { path, region, voters, after }, Vec::new(), notes))
}

fn propose(command: CellCommand, cells: Vec<pb::CellInfo>, notes: Vec<String>) -> Action {
    let command = Box::new(command.into());
    let context = Context::Cells(pb::ChangeCellsReply { cells, notes });
    Action::Propose { cell: CellId::ROOT, request: None, command, context }
}

/// Answers a request for a junction that exists. A creation that is still under way may be repeated.
fn repeated(
    groups: &Groups,
    now: Now,
    junction: &Junction,
    request: &pb::CreateCellRequest,
) -> Result<Action, CallError> {
    let is_same = |cell: &&Cell| {
        cell.phase == CellPhase::Creating
            && cell.region == request.regions.concat()
            && (request.masters.is_empty() || voters::sorted(&request.masters) == cell.voters)
    };
    let Some(cell) = groups.root().state().cell_map().cell(junction.id).filter(is_same) else {
        return rejected(format!("{} is cell {} already", shown(&junction.path()), junction.id.raw()));
    };
    respond(&pb::ChangeCellsReply { cells: vec![map::info(groups, now.mono, cell)], notes: Vec::new() })
}

fn shown(path: &[u8]) -> String {
    String::from_utf8_lossy(path).into_owned()
}

fn parse_path(path: &[u8]) -> Result<Vec<FileName>, CallError> {
    let parts = path.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b"."));
    let names: Result<Vec<_>, _> = parts.take(JUNCTION_DEPTH_MAX + 1).map(FileName::parse).collect();
    match names {
        Ok(names) if names.is_empty() => {
            rejected("the root directory is cell 0: name a directory below it".into())
        }
        Ok(names) if names.len() > JUNCTION_DEPTH_MAX => {
            rejected(format!("the path of a cell has at most {JUNCTION_DEPTH_MAX} components"))
        }
        Ok(names) => Ok(names),
        Err(_) => rejected("the path contains `..`, a NUL byte or a name of more than 255 bytes".into()),
    }
}

/// What is at the path of a new cell.
enum Found<'a> {
    /// Nothing, or an empty directory.
    Free(Path),
    Junction(&'a Junction),
}

/// Follows a path. The result is valid only if the access need not wait for clients' delegated operations.
fn resolve<'a>(
    state: &'a MetaState,
    names: &[FileName],
    access: &mut Access<'_>,
) -> Result<Found<'a>, CallError> {
    let mut directory = InodeId::ROOT;
    let mut path = Path::new();
    let mut text = String::new();
    access.entries(directory);
    for name in names {
        if let Some(junction) = state.cell_map().junction_at(directory) {
            return rejected(format!("{text} is cell {}, and cells cannot be nested", junction.id.raw()));
        }
        text = format!("{text}/{}", shown(name.as_bytes()));
        path.push((directory, name.clone()));
        directory = match state.namespace().attributes_at(directory, name) {
            Ok(attr) if attr.kind == FileKind::Directory => attr.inode,
            Ok(_) => return rejected(format!("{text} is not a directory")),
            Err(FsError::NotFound) if path.len() == names.len() => return Ok(Found::Free(path)),
            Err(FsError::NotFound) => return rejected(format!("{text} does not exist: create it first")),
            Err(error) => return Err(error.into()),
        };
        access.entries(directory);
    }
    match state.cell_map().junction_at(directory) {
        Some(junction) => Ok(Found::Junction(junction)),
        None if state.namespace().attributes(directory)?.size > 0 => rejected(format!(
            "{text} is not empty: create the cell at a new directory, and then copy the files into it"
        )),
        None => Ok(Found::Free(path)),
    }
}

/// Refuses a region that cannot store the cell's chunks. Returns notes for the operator.
fn check_region(cluster: &Cluster, state: &MetaState, region: &str) -> Result<Vec<String>, CallError> {
    let layout = &state.regions().layout;
    let names = layout.data_regions().collect::<Vec<_>>().join(", ");
    match (region.is_empty(), layout.regions.is_empty()) {
        (true, true) => return Ok(Vec::new()),
        (false, true) => {
            return rejected("the cluster has no regions: add them with `mooseng region add REGION`".into());
        }
        // Such a cell would look stretched, but would not survive the loss of a region.
        (true, false) => {
            return rejected(format!(
                "a cell keeps its files in one region: choose among {names} with --region"
            ));
        }
        (false, false) if layout.get(region).is_none() => {
            return rejected(format!("unknown region {region:?}: choose among {names}"));
        }
        (false, false) => {}
    }
    let servers = cluster.registry.iter().filter(|(_, server)| server.place.region == region).count();
    if servers == 0 || !layout.holds_data(region) {
        return rejected(format!("region {region} has no chunkserver that could store the cell's files"));
    }
    let note = format!("region {region} has one chunkserver, so the cell's files have only one copy");
    Ok((servers == 1).then_some(note).into_iter().collect())
}

fn candidates(root: &Group, now: Duration) -> Vec<Candidate<'_>> {
    let state = root.state();
    let members = root.members().members.iter();
    members
        .map(|member| {
            let number = member.id.number();
            Candidate {
                number,
                name: &member.name,
                region: super::regions::region_of(root, member, now),
                responds: member.id == root.config().id || root.node().is_active(member.id),
                cells: state.cell_map().cells.values().filter(|cell| cell.voters.contains(&number)).count(),
            }
        })
        .collect()
}

fn remove(groups: &Groups, now: Now, request: &pb::RemoveCellRequest) -> Result<Action, CallError> {
    groups.root().must_serve_reads(now.mono)?;
    let map = groups.root().state().cell_map();
    let number = request.cell;
    let id = u16::try_from(number).ok().map(CellId::from_raw);
    let cell = match id.and_then(|id| map.cell(id)) {
        Some(cell) => cell,
        None if number == 0 => return rejected("the root cell cannot be removed".into()),
        // The request may be a retry.
        None if id.is_some_and(|id| map.was_removed(id)) => return respond(&pb::ChangeCellsReply::default()),
        None => return rejected(format!("there is no cell {number}: see `mooseng cell list`")),
    };
    // The rules depend on the junction. First comes an established member of a shared directory that has other members,
    // then a cell of a junction with mirrors, and last any other cell.
    if map.is_member(cell.id) && cell.phase != CellPhase::Creating && map.siblings(cell.id).next().is_some() {
        return members::remove(groups, now.mono, cell, request);
    }
    if let Some(verdict) = mirrors::check_removal(groups, now.mono, cell, request.force) {
        verdict?;
        let cells = vec![map::info(groups, now.mono, cell)];
        if request.dry_run {
            return respond(&pb::ChangeCellsReply { cells, notes: Vec::new() });
        }
        return Ok(propose(
            CellCommand::Remove { cell: cell.id, only_if_creating: false },
            cells,
            Vec::new(),
        ));
    }
    let report = groups.reports().fresh(cell.id, now.mono);
    let is_creating = cell.phase == CellPhase::Creating;
    if !request.force && !is_creating && report.is_none() {
        return rejected(format!(
            "cell {number} has no leader, so it may have files: start its masters, or destroy it with --force"
        ));
    }
    // A report may be outdated, so an active cell decides for itself, after `BeginRemoval`, whether it is empty. Only a
    // dry run and a cell that is being created are judged by the report. The count leaves out the root directory.
    let objects = report.map_or(0, |report| report.inodes.saturating_sub(1));
    if !request.force && objects > 0 && (request.dry_run || is_creating) {
        return rejected(format!(
            "cell {number} is not empty: it has {objects} objects, including its trash and open files"
        ));
    }
    let cells = vec![map::info(groups, now.mono, cell)];
    if request.dry_run {
        return respond(&pb::ChangeCellsReply { cells, notes: Vec::new() });
    }
    let command = if request.force || is_creating {
        CellCommand::Remove { cell: cell.id, only_if_creating: !request.force }
    } else {
        CellCommand::BeginRemoval { cell: cell.id }
    };
    Ok(propose(command, cells, Vec::new()))
}

/// Returns the reply to an applied change. A creation adds the cells of the new junction.
pub(crate) fn changed(state: &MetaState, mut reply: pb::ChangeCellsReply, response: &Reply) -> Vec<u8> {
    if let Reply::Attr(attr) = response
        && let Some(junction) = state.cell_map().junction_at(attr.inode)
    {
        reply.cells.extend(state.cell_map().cells_of(junction.id).map(|cell| map::unreported(state, cell)));
    }
    reply.encode_to_vec()
}

/// Returns the error for a change that the state refused. A retry explains what has changed meanwhile.
pub(crate) fn not_applied(error: FsError) -> CallError {
    match error {
        FsError::Stale | FsError::NotFound | FsError::NotEmpty | FsError::NotDirectory => {
            CallError::Unavailable { message: "the cell or its directory changed meanwhile".into() }
        }
        error => error.into(),
    }
}

/// Describes an administrator's command for the event log, as its subject and message.
pub(crate) fn describe(state: &MetaState, command: &CellCommand) -> Option<(String, String)> {
    let of = |cell: &CellId, done: &str| {
        let path = shown(&state.cell_map().junction_of(*cell)?.path());
        Some((path.clone(), format!("cell {} at {path} {done}", cell.raw())))
    };
    let text =
        |path: &Path| path.iter().fold(String::new(), |text, (_, name)| text + "/" + &shown(name.as_bytes()));
    let map = state.cell_map();
    match command {
        CellCommand::CreateShared { path, sites, .. } => {
            let path = text(path);
            let regions = Vec::from_iter(sites.iter().map(|site| site.region.as_str())).join(", ");
            Some((path.clone(), format!("a shared directory was created at {path} in the regions {regions}")))
        }
        CellCommand::BeginRemoval { cell } if map.siblings(*cell).next().is_some() => {
            of(cell, "was set to be removed once another member has its changes")
        }
        CellCommand::Create { path, region, .. } => {
            let path = text(path);
            let place = if region.is_empty() { String::new() } else { format!(" in region {region}") };
            Some((path.clone(), format!("a cell was created at {path}{place}")))
        }
        CellCommand::AddMirror { junction, region, .. } => {
            let junction = map.junctions.get(junction)?;
            let path = shown(&junction.path());
            let kind = junction.primary.map_or("member", |_| "mirror");
            Some((path.clone(), format!("a {kind} of {path} was added in region {region}")))
        }
        CellCommand::SetMirror { cell, .. } => of(cell, "got new mirror settings"),
        CellCommand::Remove { cell, .. }
            if state.cell_map().junction_of(*cell)?.primary.is_some_and(|primary| primary != *cell) =>
        {
            of(cell, "was removed as a mirror")
        }
        CellCommand::BeginRemoval { cell } => of(cell, "was set to be removed if it is empty"),
        CellCommand::Remove { cell, only_if_creating: true } => {
            of(cell, "was removed before it became active")
        }
        CellCommand::Remove { cell, only_if_creating: false } => of(cell, "was removed by force"),
        _ => None,
    }
}
