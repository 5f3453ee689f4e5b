//! Chunkserver administration: draining, maintenance mode and removal.

use std::time::Duration;

use bytes::Bytes;
use mooseng_meta::{ClusterCommand, Command, ServerMode};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::{CHUNK_SIZE, CellId, ClassId, ClassState, FormatVersion, ServerId, TimeNs};

use crate::group::{Groups, Now};
use crate::multiregion::placement::Fit;
use crate::registry::KnownServer;
use crate::service::action::{Action, Context, respond};
use crate::service::cluster::Cluster;
use crate::service::decoding::{decode, rejected, require_version};
use crate::service::overview::Overview;

/// The maximum duration of maintenance mode.
const MAINTENANCE_MAX_S: u64 = 30 * 24 * 3600;

/// Replies to a chunkserver administration request, or returns the command to propose.
pub(crate) fn dispatch(
    view: Overview<'_>,
    groups: &Groups,
    now: Now,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    groups.root().must_serve_reads(now.mono)?;
    require_version(groups.root().state(), FormatVersion::CLASSES, "server modes")?;
    match kind {
        pb::SetServerModeRequest::KIND => set_mode(view.cluster, groups, now, &decode(body)?),
        pb::ForgetServerRequest::KIND => forget(view, groups, now, &decode(body)?),
        kind => rejected(format!("a master does not serve {kind:#x}")),
    }
}

fn set_mode(
    cluster: &Cluster,
    groups: &Groups,
    now: Now,
    request: &pb::SetServerModeRequest,
) -> Result<Action, CallError> {
    let (server, known) = find(cluster, request.server)?;
    let mode = match request.mode() {
        pb::ServerMode::Normal => ServerMode::Normal,
        pb::ServerMode::Draining => ServerMode::Draining,
        pb::ServerMode::Maintenance if (1..=MAINTENANCE_MAX_S).contains(&request.maintenance_s) => {
            let time = i64::try_from(request.maintenance_s * 1_000_000_000).unwrap_or(i64::MAX);
            ServerMode::Maintenance { until: TimeNs::from_raw(now.wall.raw().saturating_add(time)) }
        }
        pb::ServerMode::Maintenance => {
            return rejected("maintenance lasts from a second to 30 days".into());
        }
    };
    if mode == ServerMode::Draining && known.is_up(now.mono) && !known.has_reported(CellId::ROOT) {
        let message = format!("{} has not reported its copies to this master yet", known.name);
        return Err(CallError::Unavailable { message });
    }
    let warnings =
        if mode == ServerMode::Draining { drain_obstacles(cluster, groups, now, server) } else { Vec::new() };
    if !warnings.is_empty() && !request.force && !request.dry_run {
        let name = &known.name;
        return rejected(format!(
            "{name} cannot be drained: {}; --force drains it anyway",
            warnings.join("; ")
        ));
    }
    if request.dry_run {
        return respond(&pb::SetServerModeReply { copies: copies_on(cluster, groups, server), warnings });
    }
    propose(groups, ClusterCommand::SetServerMode { server, mode })
}

/// Returns the number of a server's copies. The registry lists only those of the cells that this master leads, so in a
/// cluster with several cells the counts that the server reports for its disks are used.
fn copies_on(cluster: &Cluster, groups: &Groups, server: ServerId) -> u64 {
    if groups.root().state().cell_map().is_empty() {
        return cluster.registry.count_replicas(server);
    }
    let disks = cluster.registry.get(server).into_iter().flat_map(|known| &known.disks);
    disks.map(|disk| disk.copies).fold(0, u64::saturating_add)
}

/// Returns the reasons why other cells could not meet their goals without a server.
fn cells_that_need(
    cluster: &Cluster,
    groups: &Groups,
    now: Duration,
    server: ServerId,
    known: &KnownServer,
) -> Vec<String> {
    let state = groups.root().state();
    let region = known.place.region.as_str();
    let mut found = Vec::new();
    for cell in state.cell_map().cells.values().filter(|cell| cell.region.is_empty() || cell.region == region)
    {
        let report = groups.reports().fresh(cell.id, now).and_then(|report| report.dependencies.as_ref());
        let Some(report) = report else {
            found.push(format!("cell {} may need it, and does not report", cell.id.raw()));
            continue;
        };
        let mut all = cluster.registry.candidates(now, &[]);
        all.retain(|candidate| cell.region.is_empty() || candidate.region == region);
        let others: Vec<_> = all.iter().filter(|candidate| candidate.server != server).copied().collect();
        // The report does not count the objects of the default class (0), so that is always taken to be in use.
        let in_use = [ClassId::from_raw(0)].into_iter().chain(report.class_objects.keys().copied());
        for class in in_use.filter_map(|id| state.goals().class(id)) {
            let goal =
                if cell.region.is_empty() { class.keep.clone() } else { class.keep.clone().within(region) };
            let before = Fit::of(&goal, class.strictness, &all);
            let after = Fit::of(&goal, class.strictness, &others);
            // A class needs the server if its goal is met only with it, or if no copy at all has a place without it.
            if (before.is_met() && !after.is_met()) || (before.placed > 0 && after.placed == 0) {
                found.push(format!("class {} ({goal}) needs it in cell {}", class.name, cell.id.raw()));
            }
        }
    }
    found
}

/// Returns the reasons why a server's copies cannot be moved elsewhere.
fn drain_obstacles(cluster: &Cluster, groups: &Groups, now: Now, server: ServerId) -> Vec<String> {
    let all = cluster.registry.candidates(now.mono, &[]);
    let others = cluster.registry.candidates(now.mono, &[server]);
    let mut found = Vec::new();
    let state = groups.root().state();
    // The objects of the default class are not counted (`None`), so it is always taken to be in use.
    let in_use =
        state.goals().classes().into_iter().filter(|(id, _)| state.goals().objects_of(*id) != Some(0));
    for (_, class) in in_use {
        let fit = |servers| Fit::of(class.goal(ClassState::Keep), class.strictness, servers);
        if fit(&all).is_met() && !fit(&others).is_met() {
            found.push(format!("class {} ({}) needs it", class.name, class.keep));
        }
    }
    let Some(known) = cluster.registry.get(server) else { return found };
    found.extend(cells_that_need(cluster, groups, now.mono, server, known));
    // The used space includes data that is not ours and will not move, so it is capped at a whole chunk per copy.
    let most = copies_on(cluster, groups, server).saturating_mul(CHUNK_SIZE);
    let used = known.total_bytes().saturating_sub(known.free_bytes()).min(most);
    let free_space = others.iter().map(|other| other.free_bytes).fold(0, u64::saturating_add);
    if used > free_space {
        let gib = |bytes: u64| bytes as f64 / (1u64 << 30) as f64;
        found.push(format!(
            "its copies may take {:.1} GiB, and the other running servers have {:.1} GiB free",
            gib(used),
            gib(free_space)
        ));
    }
    found
}

fn forget(
    view: Overview<'_>,
    groups: &Groups,
    now: Now,
    request: &pb::ForgetServerRequest,
) -> Result<Action, CallError> {
    let (server, known) = find(view.cluster, request.server)?;
    let name = &known.name;
    if known.is_up(now.mono) {
        return rejected(format!("{name} is up: stop it first"));
    }
    if !groups.root().state().cell_map().is_empty() && known.mode != ServerMode::Draining {
        return rejected(format!(
            "other cells may still place copies on {name}: drain it first: mooseng server drain {name}"
        ));
    }
    if let Some(unknown) = view.inheritance.dependents(groups, now.mono).find_map(Result::err) {
        return Err(unknown.error(&format!("whether {name} is empty")));
    }
    match is_empty(view, groups, server, now.mono) {
        Some(true) => propose(groups, ClusterCommand::ForgetServer { server }),
        Some(false) => rejected(format!(
            "chunks count copies that only {name} may have: bring it back or adopt its disks, or wait until they are re-replicated: mooseng chunk matrix"
        )),
        None => rejected(format!(
            "this master cannot list the copies on {name}: the server-to-chunk index is incomplete; retry later"
        )),
    }
}

/// Whether no chunk of any cell counts a copy on this server; `None` if this master cannot determine that. Other cells
/// tell only for a draining server, since their answer for any other could be outdated at once.
pub(crate) fn is_empty(view: Overview<'_>, groups: &Groups, server: ServerId, now: Duration) -> Option<bool> {
    let map = groups.root().state().cell_map();
    // This loop covers the groups that are not in the map: the root group, and those of the setting `cells`.
    for group in
        groups.iter().filter(|group| map.cell(group.cell()).is_none() && !map.was_removed(group.cell()))
    {
        // Only the cell's leader can answer for it.
        view.cells.led(group.cell())?;
        if !group.state().chunk_table().replicas_on(server, None, 1)?.is_empty() {
            return Some(false);
        }
    }
    let known = view.cluster.registry.get(server)?;
    if !map.is_empty() && known.mode != ServerMode::Draining {
        return None;
    }
    for dependent in view.inheritance.dependents(groups, now) {
        // A cell without a current report leaves the answer unknown.
        let (_, dependencies) = dependent.ok()?;
        if !dependencies.drained.contains(&server) {
            return Some(false);
        }
    }
    Some(true)
}

fn find(cluster: &Cluster, raw: u32) -> Result<(ServerId, &KnownServer), CallError> {
    let server = ServerId::from_raw(raw);
    let unknown = || CallError::Rejected { message: format!("there is no chunkserver {raw}") };
    cluster.registry.get(server).map(|known| (server, known)).ok_or_else(unknown)
}

fn propose(groups: &Groups, command: ClusterCommand) -> Result<Action, CallError> {
    let command = Box::new(Command::from(command));
    Ok(Action::Propose { cell: groups.root().cell(), request: None, command, context: Context::Empty })
}
