//! Requests for the event log.

use std::time::Duration;

use mooseng_meta::event::{Event, EventRow};
use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_types::FormatVersion;

use crate::group::Group;
use crate::service::action::{Action, respond};
use crate::service::decoding::require_version;

/// The maximum number of events in one reply.
const LIST_MAX: u32 = 1000;

/// Returns a page of the log.
pub(crate) fn list(
    group: &Group,
    now: Duration,
    request: &pb::ListEventsRequest,
) -> Result<Action, CallError> {
    if !request.allow_stale {
        group.must_serve_reads(now)?;
    }
    let state = group.state();
    require_version(state, FormatVersion::OPERATIONS, "events")?;
    let limit = if request.limit == 0 { LIST_MAX } else { request.limit.min(LIST_MAX) };
    let last = state.event_log().last_event();
    let event = |EventRow { number, time, event: Event { kind, subject, message, actor } }| {
        pb::ClusterEvent { number, time_ns: time.raw(), kind, subject, message, actor }
    };
    // Without a starting point, the page has the newest events.
    let rows =
        state.event_log().events(request.after.unwrap_or(last.saturating_sub(limit.into())), limit as usize);
    respond(&pb::ListEventsReply {
        events: rows.into_iter().map(event).collect(),
        first: state.event_log().first_event(),
        last,
    })
}
