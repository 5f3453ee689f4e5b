//! Traces requests: gives each a span, and finds those that wait too long for their reply.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_protocol::frame::Header;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::CellId;
use tracing::{Level, Span, field};

use super::action::Envelope;
use crate::conn::ConnId;
use crate::group::Group;

/// The wait after which a request is slow. It is below the time for which a request is parked.
const SLOW_AFTER: Duration = Duration::from_millis(750);
/// The round trips between regions that a request may take in addition: a recall and two commits.
const ROUND_TRIPS: u32 = 3;
/// The interval at which a cell's requests are checked.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The shortest time between two warnings about a cell.
const WARN_EVERY: Duration = Duration::from_secs(10);
/// The most requests that are watched. Further ones are served all the same.
const WATCHED_MAX: usize = 16_384;

/// Returns the span of a request. Its id is the frame's request number, which is unique on its connection.
pub(super) fn request_span(envelope: Envelope<'_>) -> Span {
    let Envelope { from, conn, header, .. } = envelope;
    tracing::debug_span!(
        "request",
        id = header.request,
        kind = rpc::name(header.kind),
        ?conn,
        peer = %from,
        session = field::Empty
    )
}

/// Adds the session to the span of the current request, unless it is 0.
pub(super) fn record_session(session: u64) {
    if session != 0 && tracing::span_enabled!(Level::DEBUG) {
        Span::current().record("session", session);
    }
}

#[derive(Debug)]
struct Watched {
    cell: CellId,
    header: Header,
    since: Duration,
    span: Span,
}

/// The requests that wait for the log or for other clients.
///
/// Scans, evictions, restarts and follower reads wait by design, and are not watched. A wait for a file lock keeps no
/// request open.
#[derive(Debug, Default)]
pub(super) struct Unanswered {
    requests: BTreeMap<(ConnId, u64), Watched>,
    next_check: BTreeMap<CellId, Duration>,
}

/// The request of a cell that has waited longest.
#[derive(Debug)]
pub(super) struct SlowRequest {
    pub(super) conn: ConnId,
    pub(super) header: Header,
    waited: Duration,
    /// The number of other slow requests.
    others: usize,
}

impl Unanswered {
    /// Watches a request until it is answered. One that is dispatched again keeps its start.
    pub(super) fn watch(&mut self, cell: CellId, envelope: Envelope<'_>, span: &Span) {
        let Envelope { conn, header, now, .. } = envelope;
        if self.requests.len() < WATCHED_MAX {
            let watched = || Watched { cell, header, since: now.mono, span: span.clone() };
            self.requests.entry((conn, header.request)).or_insert_with(watched);
        }
    }

    /// Returns the span of a request, in which its work continues.
    pub(super) fn span(&self, conn: ConnId, header: Header) -> Span {
        if !tracing::span_enabled!(Level::DEBUG) {
            return Span::none();
        }
        self.requests.get(&(conn, header.request)).map_or_else(Span::none, |watched| watched.span.clone())
    }

    pub(super) fn answered(&mut self, conn: ConnId, header: Header, error: Option<&CallError>) {
        let error = error.map(field::display);
        match self.requests.remove(&(conn, header.request)) {
            Some(watched) => tracing::trace!(parent: &watched.span, error, "replied"),
            None => tracing::trace!(id = header.request, error, "replied"),
        }
    }

    pub(super) fn disconnected(&mut self, conn: ConnId) {
        self.requests.extract_if((conn, 0)..=(conn, u64::MAX), |_, _| true).for_each(drop);
    }

    pub(super) fn cell_stopped(&mut self, cell: CellId) {
        self.requests.retain(|_, request| request.cell != cell);
        self.next_check.remove(&cell);
    }

    /// Returns the slowest request of a group's cell, if a warning is due.
    pub(super) fn poll(&mut self, group: &Group, now: Duration) -> Option<SlowRequest> {
        let next_check = self.next_check.entry(group.cell()).or_default();
        if now < *next_check {
            return None;
        }
        *next_check = now + CHECK_EVERY;
        let limit = SLOW_AFTER + ROUND_TRIPS * group.rtt_max();
        let slow = self
            .requests
            .iter()
            .filter(|(_, request)| request.cell == group.cell() && now >= request.since + limit);
        let (&(conn, _), slowest) = slow.clone().min_by_key(|(_, request)| request.since)?;
        *next_check = now + WARN_EVERY;
        Some(SlowRequest {
            conn,
            header: slowest.header,
            waited: now - slowest.since,
            others: slow.count() - 1,
        })
    }
}

impl SlowRequest {
    pub(super) fn warn(&self, cell: CellId, peer: Option<&Principal>, cause: &str) {
        tracing::warn!(
            id = self.header.request,
            kind = rpc::name(self.header.kind),
            conn = ?self.conn,
            peer = peer.map(field::display),
            cell = cell.raw(),
            waited_ms = self.waited.as_millis() as u64,
            waits_for = cause,
            others = self.others,
            "a request is slow"
        );
    }
}

#[cfg(test)]
mod tests;
