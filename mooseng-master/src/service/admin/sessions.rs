//! Lists the clients' sessions.

use std::collections::BTreeSet;
use std::time::Duration;

use mooseng_meta::{MetaState, SessionRow};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::InodeId;

use crate::group::Group;
use crate::registry::sessions::display_name;
use crate::service::action::{Action, respond};
use crate::service::cells::CellState;
use crate::service::cluster::Cluster;
use crate::service::overview::{Overview, led};

/// The maximum number of sessions in one reply, and of inodes and write leases per session.
const LIST_MAX: usize = 1000;

/// Returns a page of a cell's sessions.
pub(crate) fn list(
    view: Overview<'_>,
    group: &Group,
    now: Duration,
    request: &pb::ListSessionsRequest,
) -> Result<Action, CallError> {
    // `only` selects a single session, whose inodes are then listed too. 0 selects all sessions.
    let is_wanted = |row: &SessionRow| {
        row.session.raw() > request.after && (request.only == 0 || row.session.raw() == request.only)
    };
    let mut sessions = Vec::new();
    let cell = led(view, group, now)?;
    let delegations = cell.leases.delegations_by_session(now);
    for row in group.state().session_table().sessions().into_iter().filter(is_wanted).take(LIST_MAX) {
        let delegations = delegations.get(&row.session).copied().unwrap_or(0);
        let status = status(view.cluster, group.state(), cell, now, row, request.only != 0);
        sessions.push(schema::SessionStatus { delegations, ..status });
    }
    respond(&schema::ListSessionsReply { end: sessions.len() < LIST_MAX, sessions })
}

fn status(
    cluster: &Cluster,
    state: &MetaState,
    cell: &CellState,
    now: Duration,
    SessionRow { session, name, client }: SessionRow,
    with_inodes: bool,
) -> schema::SessionStatus {
    let conn = cell.sessions.conn(session);
    let sessions = &cell.sessions;
    let address = conn.and_then(|conn| cluster.versions.address(conn)).or(sessions.last_address(session));
    let chunks = state.session_table().write_leases_of(session, LIST_MAX);
    let inodes_max = if with_inodes { LIST_MAX } else { 0 };
    let written: BTreeSet<u64> =
        chunks.iter().take(inodes_max).filter_map(|chunk| Some(state.chunk(*chunk)?.inode.raw())).collect();
    let state = match conn {
        _ if !state.session_table().session_is_active(session) => "lapsed",
        Some(_) => "active",
        None => "disconnected",
    };
    schema::SessionStatus {
        session: session.raw(),
        name: display_name(&name).into(),
        address: address.map(|address| address.to_canonical().to_string()).unwrap_or_default(),
        region: conn.map_or("", |conn| cluster.versions.region(conn)).into(),
        state: state.into(),
        certificate: conn.map(|conn| cluster.certificate_of(conn)).unwrap_or_default(),
        idle_ms: u64::try_from(sessions.idle(session, now).as_millis()).unwrap_or(u64::MAX),
        open_files: sessions.open_files(session).map(|files| files.len() as u64),
        read_leases: cell.leases.read_leases(session, now) as u64,
        write_leases: chunks.len() as u64,
        traffic: sessions.traffic(session).map(|traffic| pb::Traffic {
            read_bytes: traffic.read_bytes,
            written_bytes: traffic.written_bytes,
            clock_ms: traffic.clock_ms,
        }),
        operations_per_s: Some(cell.recent.load.per_second(&client, now)),
        recent_losses: sessions.losses(session),
        open_inodes: sessions
            .open_files(session)
            .into_iter()
            .flatten()
            .take(inodes_max)
            .map(InodeId::raw)
            .collect(),
        written_inodes: written.into_iter().collect(),
        ..Default::default()
    }
}
