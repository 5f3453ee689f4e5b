//! Evicts sessions at an administrator's request.
//!
//! Unlike a session that expires, an evicted one may have valid read leases and delegations. Ending it at once would let
//! other clients change what its client still serves from its cache. So the leader first stops renewing them, and ends
//! the session when they have expired.

use std::time::Duration;

use mooseng_meta::ClusterCommand;
use mooseng_meta::event::Event;
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::SessionId;

use super::dispatch::{Action, Context, rejected};
use super::pending::Proposer;
use super::{Service, audit};
use crate::conn::ConnId;
use crate::group::{Group, Groups};
use crate::lease::FENCE;
use crate::registry::sessions::display_name;

// The worker that ends the sessions of revoked clients must wait as long as an eviction.
const _: () = assert!(crate::worker::REVOKED_SILENCE.as_millis() >= FENCE.as_millis());

/// The most evictions that wait at a time, per cell.
const EVICTIONS_MAX: usize = 256;

/// A request that waits for the session's leases to expire.
#[derive(Debug)]
pub(super) struct Eviction {
    session: SessionId,
    due: Duration,
    pub(super) event: Event,
    pub(super) caller: (ConnId, Header),
}

impl Service {
    /// Stops renewing a session's leases, and schedules its end.
    pub(super) fn begin_eviction(
        &mut self,
        groups: &Groups,
        now: Duration,
        caller: (ConnId, Header),
        it: &pb::EvictSessionRequest,
    ) -> Result<Action, CallError> {
        let session = SessionId::from_raw(it.session);
        let group = groups.of_session(session)?;
        group.must_serve_reads(now)?;
        let Some(row) = group.state().sessions().into_iter().find(|row| row.session == session) else {
            return rejected(format!("there is no session {}: see mooseng session list", it.session));
        };
        let cell = self.cell(group.cell());
        if cell.evictions.len() >= EVICTIONS_MAX {
            return Err(CallError::Unavailable { message: "too many evictions are in progress".into() });
        }
        cell.sessions.set_evicted(session, true);
        let name = display_name(&row.name);
        let event = audit::event("session", name, &format!("session {} of {name} was evicted", it.session));
        cell.evictions.push_back(Eviction { session, due: now + FENCE, event, caller });
        Ok(Action::Later(group.cell()))
    }

    /// Proposes the end of the sessions whose leases have expired.
    pub(super) fn poll_evictions(&mut self, group: &mut Group, now: Duration) {
        while let Some(due) = self.cell(group.cell()).evictions.pop_front_if(|it| it.due <= now) {
            let Eviction { session, event, caller: (conn, header), .. } = due;
            tracing::warn!(%session, client = event.subject, "evicting a session; its uncommitted data is lost");
            let context = Context::Audited(Box::new((event, Context::ClosedSession(session))));
            let command = ClusterCommand::CloseSession { session }.into();
            self.propose(group, now, Proposer::Client { conn, header, context }, None, command);
        }
    }

    /// Lets a session continue if the refused proposal with this context was its eviction.
    pub(super) fn cancel_eviction(&mut self, context: &Context) {
        if let Context::Audited(audited) = context
            && let Context::ClosedSession(session) = audited.1
        {
            self.cell(session.cell()).sessions.set_evicted(session, false);
        }
    }
}
