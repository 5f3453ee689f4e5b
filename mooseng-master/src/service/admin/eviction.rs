//! Begins and cancels the [eviction](crate::service::eviction) of a session.

use std::time::Duration;

use mooseng_protocol::frame::Header;
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::SessionId;

use crate::conn::ConnId;
use crate::group::Groups;
use crate::lease::FENCE;
use crate::registry::sessions::display_name;
use crate::service::action::{Action, Context};
use crate::service::audit;
use crate::service::cells::Cells;
use crate::service::decoding::rejected;
use crate::service::eviction::Eviction;

/// The most evictions that wait at a time, per cell.
const EVICTIONS_MAX: usize = 256;

/// Stops renewing a session's leases, and schedules its end.
pub(in crate::service) fn begin(
    cells: &mut Cells,
    groups: &Groups,
    now: Duration,
    caller: (ConnId, Header),
    request: &pb::EvictSessionRequest,
) -> Result<Action, CallError> {
    let session = SessionId::from_raw(request.session);
    let group = groups.of_session(session)?;
    group.must_serve_reads(now)?;
    let Some(row) = group.state().session_table().sessions().into_iter().find(|row| row.session == session)
    else {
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

/// Lets a session continue if the refused proposal with this context was its eviction.
pub(in crate::service) fn cancel(cells: &mut Cells, context: &Context) {
    if let Context::Audited(audited) = context
        && let Context::ClosedSession(session) = audited.1
    {
        cells.state(session.cell()).sessions.set_evicted(session, false);
    }
}
