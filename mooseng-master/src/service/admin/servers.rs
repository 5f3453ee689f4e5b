//! Chunkserver administration: draining, maintenance mode and removal.

use bytes::Bytes;
use mooseng_meta::{ClusterCommand, Command, ServerMode};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::{CHUNK_SIZE, ClassState, FormatVersion, ServerId, TimeNs};

use crate::group::{Groups, Now};
use crate::multiregion::placement::Fit;
use crate::registry::KnownServer;
use crate::service::Service;
use crate::service::dispatch::{Action, Context, decode, rejected, require_version, respond};

/// The maximum duration of maintenance mode.
const MAINTENANCE_MAX_S: u64 = 30 * 24 * 3600;

/// Replies to a chunkserver administration request, or returns the command to propose.
pub(crate) fn dispatch(
    service: &Service,
    groups: &Groups,
    now: Now,
    kind: u16,
    body: Bytes,
) -> Result<Action, CallError> {
    groups.root().must_serve_reads(now.mono)?;
    require_version(groups.root().state(), FormatVersion::CLASSES, "server modes")?;
    match kind {
        pb::SetServerModeRequest::KIND => set_mode(service, groups, now, &decode(body)?),
        pb::ForgetServerRequest::KIND => forget(service, groups, now, &decode(body)?),
        kind => rejected(format!("a master does not serve {kind:#x}")),
    }
}

fn set_mode(
    service: &Service,
    groups: &Groups,
    now: Now,
    it: &pb::SetServerModeRequest,
) -> Result<Action, CallError> {
    let (server, known) = find(service, it.server)?;
    let mode = match it.mode() {
        pb::ServerMode::Normal => ServerMode::Normal,
        pb::ServerMode::Draining => ServerMode::Draining,
        pb::ServerMode::Maintenance if (1..=MAINTENANCE_MAX_S).contains(&it.maintenance_s) => {
            let time = i64::try_from(it.maintenance_s * 1_000_000_000).unwrap_or(i64::MAX);
            ServerMode::Maintenance { until: TimeNs::from_raw(now.wall.raw().saturating_add(time)) }
        }
        pb::ServerMode::Maintenance => {
            return rejected("maintenance lasts from a second to 30 days".into());
        }
    };
    if mode == ServerMode::Draining && known.is_up(now.mono) && !known.reported {
        let message = format!("{} has not reported its copies to this master yet", known.name);
        return Err(CallError::Unavailable { message });
    }
    let warnings =
        if mode == ServerMode::Draining { blocking_lease(service, groups, now, server) } else { Vec::new() };
    if !warnings.is_empty() && !it.force && !it.dry_run {
        let name = &known.name;
        return rejected(format!(
            "{name} cannot be drained: {}; --force drains it anyway",
            warnings.join("; ")
        ));
    }
    if it.dry_run {
        return respond(&pb::SetServerModeReply { copies: known.copies.len() as u64, warnings });
    }
    propose(groups, ClusterCommand::SetServerMode { server, mode })
}

/// Returns the reasons why a server's copies cannot be moved elsewhere.
fn blocking_lease(service: &Service, groups: &Groups, now: Now, server: ServerId) -> Vec<String> {
    let all = service.registry.candidates(now.mono, &[]);
    let others = service.registry.candidates(now.mono, &[server]);
    let mut found = Vec::new();
    let state = groups.root().state();
    // The objects of the default class are not counted.
    let in_use = state.classes().into_iter().filter(|(id, _)| state.objects_of(*id) != Some(0));
    for (_, class) in in_use {
        let fit = |servers| Fit::of(class.goal(ClassState::Keep), class.strictness, servers);
        if fit(&all).is_met() && !fit(&others).is_met() {
            found.push(format!("class {} ({}) needs it", class.name, class.keep));
        }
    }
    let Some(known) = service.registry.get(server) else { return found };
    // Other data on its disks is not moved.
    let most = (known.copies.len() as u64).saturating_mul(CHUNK_SIZE);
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
    service: &Service,
    groups: &Groups,
    now: Now,
    it: &pb::ForgetServerRequest,
) -> Result<Action, CallError> {
    let (server, known) = find(service, it.server)?;
    let name = &known.name;
    if known.is_up(now.mono) {
        return rejected(format!("{name} is up: stop it first"));
    }
    match is_empty(service, groups, server) {
        Some(true) => propose(groups, ClusterCommand::ForgetServer { server }),
        Some(false) => rejected(format!(
            "chunks count copies that only {name} may have: bring it back, or wait until they are re-replicated: mooseng chunk matrix"
        )),
        None => rejected(format!(
            "this master cannot list the copies on {name}: another master leads a cell, or the server-to-chunk index is incomplete; retry later"
        )),
    }
}

/// Whether no chunk counts a copy on this server; `None` if this master cannot determine that.
pub(crate) fn is_empty(service: &Service, groups: &Groups, server: ServerId) -> Option<bool> {
    for group in groups.iter() {
        service.cells.get(&group.cell()).filter(|cell| cell.leads)?;
        if !group.state().replicas_on(server, None, 1)?.is_empty() {
            return Some(false);
        }
    }
    Some(true)
}

fn find(service: &Service, raw: u32) -> Result<(ServerId, &KnownServer), CallError> {
    let server = ServerId::from_raw(raw);
    let unknown = || CallError::Rejected { message: format!("there is no chunkserver {raw}") };
    service.registry.get(server).map(|known| (server, known)).ok_or_else(unknown)
}

fn propose(groups: &Groups, command: ClusterCommand) -> Result<Action, CallError> {
    let command = Box::new(Command::from(command));
    Ok(Action::Propose { cell: groups.root().cell(), request: None, command, context: Context::Empty })
}
