//! Opens and resumes sessions.

use mooseng_meta::{ClusterCommand, MetaState, SessionRow};
use mooseng_protocol::convert::id16;
use mooseng_protocol::limits::{CLIENT_NAME_MAX, INVALIDATE_MAX, OPEN_MAX, WRITE_BACK_MAX};
use mooseng_protocol::status::CallError;
use mooseng_protocol::{pb, schema};
use mooseng_types::{FormatVersion, FsError, InodeId, SessionId, TimeNs};

use super::call::Call;
use super::operation::{Change, Operation};
use crate::lease::{TERM, epoch_at};
use crate::registry::sessions::{Machine, Traffic, export_of};
use crate::service::action::{Action, ChangeRequest, Context, respond};
use crate::service::decoding::{at_most, inode, session, session_of};
use crate::service::placement::copies;
use crate::service::reply_parts::{master_addresses, region_map_for};
use crate::service::screen::{Screen, Screened};
use crate::service::{ServiceConfig, lock_handler, rate_limits};
use crate::wire::read_cell;

/// A client's clock may be off by this much. The time that a keep-alive is on its way counts too.
const CLIENT_SKEW_MAX_S: i64 = 60;
/// The most hazards that are kept from one keep-alive.
const HAZARDS_MAX: usize = 8;
/// The most demands for a rate in one keep-alive. A gateway reports its own, and one for each export.
const DEMANDS_MAX: usize = 1 + mooseng_types::export::EXPORTS_MAX;

/// Opens a session. With `replaces`, a disconnected session of the same name is assumed to belong to the mount's dead
/// predecessor. That session expires soon, so that its leases block no one, unless it shows activity first: two mounts
/// may share a name.
pub(super) fn open_session(
    call: &mut Call<'_>,
    request: pb::OpenSessionRequest,
) -> Result<Action, CallError> {
    let Call { groups, from, .. } = *call;
    let group = groups.of(read_cell(request.cell)?)?;
    group.must_take_changes()?;
    let cell = group.cell();
    let client = id16(&request.client_id, "client_id")?;
    if !from.may_act_for(client) {
        return Err(CallError::Rejected {
            message: "a client must open sessions under the id of its hello".into(),
        });
    }
    let mut name = request.name;
    name.truncate(name.floor_char_boundary(CLIENT_NAME_MAX));
    if request.replaces {
        // A predecessor has the same name and another client id: a client that reclaims its own session replaces
        // nothing. A client of an export can replace only sessions of that export.
        let is_reachable =
            |other: [u8; 16]| export_of(&client).is_none_or(|export| export_of(&other) == Some(export));
        let is_predecessor =
            |row: &&SessionRow| row.name == name && row.client != client && is_reachable(row.client);
        for SessionRow { session, .. } in
            group.state().session_table().sessions().iter().filter(is_predecessor)
        {
            call.cells.state(cell).sessions.replaced(*session);
        }
    }
    let command = Box::new(ClusterCommand::OpenSession { client, name }.into());
    Ok(Action::Propose {
        cell,
        request: None,
        command,
        context: Context::OpenedSession(
            client,
            request.read_epoch,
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
        locks: lock_handler::are_supported(state),
        locks_revoked: state.session_table().locks().is_revoked(session),
        cell_read_only: state.cells().is_read_only(),
        packed: state.format_version() >= FormatVersion::PACKED,
        regions: None,
        quotas: crate::service::reply_parts::quota_notice(state, []),
    }
}

fn timeout_ms(config: &ServiceConfig) -> u32 {
    u32::try_from(config.session_timeout.as_millis()).unwrap_or(u32::MAX)
}

impl Operation for schema::ResumeSessionRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let groups = call.groups;
        let now = call.now.mono;
        let id = session(self.session);
        let group = groups.of_session(id)?;
        group.must_serve_reads(now)?;
        if !group.state().session_table().session_is_active(id)
            || call.cells.state(group.cell()).sessions.is_lapsed(id)
        {
            return Err(FsError::SessionExpired.into());
        }
        call.may_use(id)?;
        at_most(self.open_inodes.len(), OPEN_MAX, "open_inodes")?;
        at_most(self.delegated.len(), WRITE_BACK_MAX, "delegated")?;
        at_most(self.rates.as_ref().map_or(0, |report| report.demands.len()), DEMANDS_MAX, "demands")?;
        let cell = call.cells.state(group.cell());
        if cell.sessions.is_evicted(id) {
            return Err(CallError::Unavailable { message: "the session is being evicted".into() });
        }
        cell.sessions.resumed(id, call.conn, now);
        cell.sessions.set_losses(id, self.recent_losses);
        cell.sessions.set_machine(id, machine(&self, call.now.wall));
        if group.state().role().flush_attempt() == Some(self.flushed_attempt) {
            cell.ledger.promotion.flushed(id, self.flushed_attempt, &self.flush_error);
        }
        if let Some(pb::Traffic { read_bytes, written_bytes, clock_ms }) = self.traffic {
            cell.sessions.set_traffic(id, Traffic { read_bytes, written_bytes, clock_ms });
        }
        if self.list_follows {
            cell.sessions.list_open(id, self.as_of, self.open_inodes.iter().map(|raw| inode(*raw)));
        }
        let epoch = epoch_at(group.state().format_version(), self.read_epoch);
        if !self.list_follows && cell.leases.is_new_epoch(id, epoch) {
            // A new epoch means that the session has given up its read leases, under which it may have opened files
            // without reporting them. This request does not list its open files, so they are unknown.
            cell.sessions.mark_unconfirmed(id);
        }
        let are_leases_valid = cell.leases.resumed(id, epoch, now);
        if are_leases_valid {
            cell.leases.reclaim(id, self.delegated.iter().map(|raw| inode(*raw)));
        }
        cell.recaller(call.out).send_recalls(now);
        cell.invalidator(call.out).poll_invalidations(now);
        let address = call.cluster.versions.address(call.conn);
        let mut shares = Vec::new();
        // A request without a report on rates, such as a probe for the leader, leaves the session's last report in
        // force.
        if let Some(report) = self.rates {
            shares =
                rate_limits::shares(groups.root().state(), group.state(), cell, id, address, &report, now);
        }
        respond(&schema::ResumeSessionReply {
            shares,
            policy: crate::service::policy_version(groups.root().state()),
            timeout_ms: timeout_ms(&call.cluster.config),
            masters: master_addresses(group),
            locks: lock_handler::are_supported(group.state()),
            locks_revoked: group.state().session_table().locks().is_revoked(id),
            cell_read_only: group.state().cells().is_read_only(),
            packed: group.state().format_version() >= FormatVersion::PACKED,
            regions: region_map_for(groups.root(), group),
            refuses_growth: group.storage().refuses_growth(),
            quotas: crate::service::reply_parts::quota_notice(
                group.state(),
                group.state().accounts().excess_credit(id, group.steady_time(call.now)),
            ),
            write_back_bytes: Some(call.delegator(group.cell()).reserve(group.state(), id, now)),
            // A session with epoch 0 takes no read leases.
            read_lease_ms: (epoch > 0).then_some(if are_leases_valid { TERM.as_millis() as u32 } else { 0 }),
        })
    }
}

fn machine(request: &schema::ResumeSessionRequest, now: TimeNs) -> Machine {
    let skew_s = request.wall_ns.map_or(0, |wall_ns| wall_ns.saturating_sub(now.raw()) / 1_000_000_000);
    Machine {
        clock_skew_s: if skew_s.abs() > CLIENT_SKEW_MAX_S { skew_s } else { 0 },
        hazards: request.hazards.iter().copied().take(HAZARDS_MAX).collect(),
    }
}

impl Screened for schema::ResumeSessionRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.open_inodes.len(), OPEN_MAX, "open_inodes")?;
        at_most(self.delegated.len(), WRITE_BACK_MAX, "delegated")?;
        self.open_inodes.retain(|raw| screen.admits(*raw));
        // A client reclaims the delegations under which it has buffered changes. Those changes may themselves remove
        // its permission to write, or follow one that did, so an object's owner keeps its delegation too.
        let may_write = screen.view.check_writable().is_ok();
        let is_owner = |raw| screen.view.check_owner(inode(raw)).is_ok();
        self.delegated
            .retain(|raw| may_write && screen.admits(*raw) && (screen.may_buffer(*raw) || is_owner(*raw)));
        Ok(())
    }
}

impl Change for pb::CloseSessionRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    /// It affects only what its session holds.
    fn confine(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let session = session_of(self.meta);
        let command = ClusterCommand::CloseSession { session };
        Ok(ChangeRequest::new(self.meta, command, Context::ClosedSession(session)))
    }
}

impl Change for pb::RestartSessionRequest {
    const SINCE: FormatVersion = FormatVersion::RESILIENCE;

    fn meta(&self) -> Option<pb::RequestMeta> {
        self.meta
    }

    /// It affects only what its session holds.
    fn confine(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
        Ok(())
    }

    fn command(self, _: &mut Call<'_>) -> Result<ChangeRequest, CallError> {
        let command = ClusterCommand::RestartSession { session: session_of(self.meta) };
        Ok(ChangeRequest::new(self.meta, command, Context::Empty))
    }
}

impl Operation for pb::AcknowledgeRecallRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    /// Records that the session has queued a recall.
    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let Call { groups, conn, .. } = *call;
        let session = session(self.session);
        let cell = groups.of_session(session)?.cell();
        call.may_use(session)?;
        call.cells.state(cell).recalls.acknowledged(session, self.number, conn);
        respond(&pb::Empty {})
    }
}

impl Screened for pb::AcknowledgeRecallRequest {
    fn session(&self) -> u64 {
        self.session
    }

    /// It affects only what its session holds.
    fn screen(&mut self, _: &Screen<'_>) -> Result<(), CallError> {
        Ok(())
    }
}

impl Operation for pb::AcknowledgeForgetRequest {
    const SINCE: FormatVersion = FormatVersion::FIRST;

    fn serve(self, call: &mut Call<'_>) -> Result<Action, CallError> {
        let Call { groups, now, .. } = *call;
        at_most(self.open_inodes.len(), INVALIDATE_MAX, "open_inodes")?;
        at_most(self.still_delegated.len(), WRITE_BACK_MAX, "still_delegated")?;
        at_most(self.watched.len(), INVALIDATE_MAX, "watched")?;
        let session = session(self.session);
        let cell = groups.of_session(session)?.cell();
        call.may_use(session)?;
        let here = call.cells.state(cell);
        for raw in &self.open_inodes {
            here.sessions.open(session, InodeId::from_raw(*raw), self.open_number);
        }
        let retained: Vec<InodeId> = self.still_delegated.iter().copied().map(InodeId::from_raw).collect();
        here.leases.recall_unwatched(session, self.read_epoch, self.number, &self.watched);
        here.leases.acknowledge_retaining(session, self.read_epoch, self.number, &retained);
        here.invalidator(call.out).poll_invalidations(now.mono);
        respond(&pb::Empty {})
    }
}

impl Screened for pb::AcknowledgeForgetRequest {
    fn session(&self) -> u64 {
        self.session
    }

    fn screen(&mut self, screen: &Screen<'_>) -> Result<(), CallError> {
        at_most(self.open_inodes.len(), INVALIDATE_MAX, "open_inodes")?;
        at_most(self.still_delegated.len(), WRITE_BACK_MAX, "still_delegated")?;
        self.open_inodes.retain(|raw| screen.admits(*raw));
        self.still_delegated.retain(|raw| screen.admits(*raw) && screen.may_buffer(*raw));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mooseng_protocol::principal::{Principal, Role};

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
            let crate::service::Service { cluster, cells, pending, out, metrics, .. } =
                &mut leader.core.service;
            let groups = &leader.core.groups;
            let conn = framed(1);
            let now = leader.now;
            let mut call = Call { cluster, cells, pending, out, metrics, groups, from: &from, conn, now };
            open_session(&mut call, request(client)).unwrap();
            leader.pass(Duration::from_secs(3));
            assert_eq!(
                leader.core.state().session_table().sessions().len(),
                sessions_left,
                "client {client}"
            );
        }
    }
}
