//! Opens and resumes sessions.

use std::time::Duration;

use mooseng_meta::{ClusterCommand, MetaState, SessionRow};
use mooseng_protocol::convert::id16;
use mooseng_protocol::limits::{CLIENT_NAME_MAX, OPEN_MAX, WRITE_BACK_MAX};
use mooseng_protocol::pb;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::CallError;
use mooseng_types::{FormatVersion, FsError, SessionId};

use super::changes::{copies, inode, session};
use crate::conn::ConnId;
use crate::group::Groups;
use crate::lease::{TERM, epoch_at};
use crate::registry::sessions::{Traffic, export_of};
use crate::service::dispatch::{Action, Context, at_most, respond};
use crate::service::reply::{master_addresses, region_map_for};
use crate::service::{Service, ServiceConfig, locks};
use crate::wire::read_cell;

/// Opens a session. With `replaces`, a disconnected session of the same name is assumed to belong to the mount's dead
/// predecessor. That session expires soon, so that its leases block no one, unless it shows activity first: two mounts
/// may share a name.
pub(super) fn open_session(
    service: &mut Service,
    groups: &Groups,
    from: &Principal,
    it: pb::OpenSessionRequest,
) -> Result<Action, CallError> {
    let group = groups.of(read_cell(it.cell)?)?;
    group.must_take_changes()?;
    let cell = group.cell();
    let client = id16(&it.client_id, "client_id")?;
    if !from.may_act_for(client) {
        return Err(CallError::Rejected {
            message: "a client must open sessions under the id of its hello".into(),
        });
    }
    let mut name = it.name;
    name.truncate(name.floor_char_boundary(CLIENT_NAME_MAX));
    if it.replaces {
        // A client that reclaims its own session is not its successor.
        let is_reachable =
            |other: [u8; 16]| export_of(&client).is_none_or(|export| export_of(&other) == Some(export));
        let is_predecessor =
            |row: &&SessionRow| row.name == name && row.client != client && is_reachable(row.client);
        for SessionRow { session, .. } in group.state().sessions().iter().filter(is_predecessor) {
            service.cell(cell).sessions.replaced(*session);
        }
    }
    let command = Box::new(ClusterCommand::OpenSession { client, name }.into());
    Ok(Action::Propose {
        cell,
        request: None,
        command,
        context: Context::OpenedSession(
            client,
            it.read_epoch,
            region_map_for(groups.root(), group).map(Box::new),
        ),
    })
}

/// Returns the reply for a newly opened session.
pub(crate) fn session_reply(
    config: &ServiceConfig,
    state: &MetaState,
    session: SessionId,
) -> pb::OpenSessionReply {
    let copies = copies(config, state).into();
    pb::OpenSessionReply {
        session: session.raw(),
        timeout_ms: timeout_ms(config),
        copies,
        read_lease_ms: None,
        write_back_bytes: None,
        locks: locks::are_supported(state),
        locks_revoked: state.locks().is_revoked(session),
        cell_read_only: state.is_read_only(),
        packed: state.format_version() >= FormatVersion::PACKED,
        regions: None,
    }
}

fn timeout_ms(config: &ServiceConfig) -> u32 {
    u32::try_from(config.session_timeout.as_millis()).unwrap_or(u32::MAX)
}

pub(super) fn resume_session(
    service: &mut Service,
    groups: &Groups,
    now: Duration,
    from: &Principal,
    conn: ConnId,
    it: &pb::ResumeSessionRequest,
) -> Result<Action, CallError> {
    let id = session(it.session);
    let group = groups.of_session(id)?;
    group.must_serve_reads(now)?;
    if !group.state().session_is_active(id) || service.cell(group.cell()).sessions.is_lapsed(id) {
        return Err(FsError::SessionExpired.into());
    }
    service.may_use(from, id)?;
    at_most(it.open_inodes.len(), OPEN_MAX, "open_inodes")?;
    at_most(it.delegated.len(), WRITE_BACK_MAX, "delegated")?;
    let cell = service.cell(group.cell());
    if cell.sessions.is_evicted(id) {
        return Err(CallError::Unavailable { message: "the session is being evicted".into() });
    }
    cell.sessions.resumed(id, conn, now);
    cell.sessions.set_losses(id, it.recent_losses);
    if group.state().role().flush_attempt() == Some(it.flushed_attempt) {
        cell.ledger.promotion.flushed(id, it.flushed_attempt, &it.flush_error);
    }
    if let Some(pb::Traffic { read_bytes, written_bytes, clock_ms }) = it.traffic {
        cell.sessions.set_traffic(id, Traffic { read_bytes, written_bytes, clock_ms });
    }
    if it.list_follows {
        cell.sessions.list_open(id, it.as_of, it.open_inodes.iter().map(|raw| inode(*raw)));
    }
    let epoch = epoch_at(group.state().format_version(), it.read_epoch);
    if !it.list_follows && cell.leases.is_new_epoch(id, epoch) {
        // The session has given up read leases under which files may be open.
        cell.sessions.mark_unconfirmed(id);
    }
    let counts = cell.leases.resumed(id, epoch, now);
    if counts {
        cell.leases.reclaim(id, it.delegated.iter().map(|raw| inode(*raw)));
    }
    service.send_recalls(group.cell(), now);
    service.poll_invalidations(group.cell(), now);
    respond(&pb::ResumeSessionReply {
        policy: crate::service::policy_version(groups.root().state()),
        timeout_ms: timeout_ms(&service.config),
        masters: master_addresses(group),
        locks: locks::are_supported(group.state()),
        locks_revoked: group.state().locks().is_revoked(id),
        cell_read_only: group.state().is_read_only(),
        packed: group.state().format_version() >= FormatVersion::PACKED,
        regions: region_map_for(groups.root(), group),
        refuses_growth: group.refuses_growth(),
        write_back_bytes: Some(service.reserve(group.state(), id, now)),
        read_lease_ms: (epoch > 0).then_some(if counts { TERM.as_millis() as u32 } else { 0 }),
    })
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::principal::Role;

    use super::*;
    use crate::core::testing::{Leader, framed, principal};

    /// Across regions, the workers run several times before the request's entry is applied.
    #[test]
    fn pending_reclaim_does_not_replace_its_own_session() {
        let request = |client| pb::OpenSessionRequest {
            client_id: vec![client; 16].into(),
            name: "host:/mnt".into(),
            replaces: true,
            ..Default::default()
        };
        for (client, sessions_left) in [(1, 1), (2, 0)] {
            let mut leader = Leader::new();
            leader.call(1, &request(1)).unwrap();
            leader.core.closed(leader.now, framed(1));
            leader.pass(Duration::from_secs(3));
            let from = Principal { client: Some([client; 16]), ..principal(Role::Client) };
            open_session(&mut leader.core.service, &leader.core.groups, &from, request(client)).unwrap();
            leader.pass(Duration::from_secs(3));
            assert_eq!(leader.core.state().sessions().len(), sessions_left, "client {client}");
        }
    }
}
