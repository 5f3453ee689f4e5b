//! Evicts sessions at an administrator's request.
//!
//! Unlike a session that expires, an evicted one may have valid read leases and delegations. Ending it at once would let
//! other clients change what its client still serves from its cache. So the leader first stops renewing them, and ends
//! the session when they have expired.

use std::time::Duration;

use mooseng_meta::event::Event;
use mooseng_meta::{ClusterCommand, Command};
use mooseng_protocol::frame::Header;
use mooseng_types::SessionId;

use super::action::Context;
use super::pending::Proposer;
use crate::conn::ConnId;
use crate::lease::FENCE;

// The worker that ends the sessions of revoked clients must wait as long as an eviction.
const _: () = assert!(crate::worker::REVOKED_SILENCE.as_millis() >= FENCE.as_millis());

/// A request that waits for the session's leases to expire.
#[derive(Debug)]
pub(super) struct Eviction {
    pub(super) session: SessionId,
    pub(super) due: Duration,
    pub(super) event: Event,
    pub(super) caller: (ConnId, Header),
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
