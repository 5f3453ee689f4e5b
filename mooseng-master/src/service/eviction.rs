//! Evicts sessions at an administrator's request.
//!
//! Unlike a session that expires, an evicted one may have valid read leases and delegations. Ending it at once would let
//! other clients change what its client still serves from its cache. So the leader first stops renewing them, and ends
//! the session when they have expired.

use std::time::Duration;

use mooseng_meta::event::Event;
use mooseng_meta::{ClusterCommand, Command};
use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::SessionId;

use super::audit;
use super::cells::Cells;
use super::dispatch::{Action, Context, rejected};
use super::pending::Proposer;
use crate::conn::ConnId;
use crate::group::Groups;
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

/// Stops renewing a session's leases, and schedules its end.
pub(super) fn begin(
    cells: &mut Cells,
    groups: &Groups,
    now: Duration,
    caller: (ConnId, Header),
    request: &pb::EvictSessionRequest,
) -> Result<Action, CallError> {
    let session = SessionId::from_raw(request.session);
    let group = groups.of_session(session)?;
    group.must_serve_reads(now)?;
    let Some(row) = group.state().sessions().into_iter().find(|row| row.session == session) else {
        return rejected(format!("there is no session {}: see mooseng session list", request.session));
    };
    let cell = cells.state(group.cell());
    if cell.evictions.len() >= EVICTIONS_MAX {
        return Err(CallError::Unavailable { message: "too many evictions are in progress".into() });
    }
    cell.sessions.set_evicted(session, true);
    let name = display_name(&row.name);
    let event = audit::event("session", name, &format!("session {} of {name} was evicted", request.session));
    cell.evictions.push_back(Eviction { session, due: now + FENCE, event, caller });
    Ok(Action::Later(group.cell()))
}

impl Eviction {
    /// Whether the session's leases have expired.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.due <= now
    }

    /// Returns the command that ends the session, and the administrator who waits for it.
    pub(super) fn into_proposal(self) -> (Proposer, Command) {
        let Self { session, event, caller: (conn, header), .. } = self;
        tracing::warn!(%session, client = event.subject, "evicting a session; its uncommitted data is lost");
        let context = Context::Audited(Box::new((event, Context::ClosedSession(session))));
        (Proposer::Client { conn, header, context }, ClusterCommand::CloseSession { session }.into())
    }
}

/// Lets a session continue if the refused proposal with this context was its eviction.
pub(super) fn cancel(cells: &mut Cells, context: &Context) {
    if let Context::Audited(audited) = context
        && let Context::ClosedSession(session) = audited.1
    {
        cells.state(session.cell()).sessions.set_evicted(session, false);
    }
}
