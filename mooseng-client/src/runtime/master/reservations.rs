//! The request that reserves chunk ids for small files.

use std::sync::atomic::Ordering;

use super::MasterClient;
use crate::common::interrupt;
use crate::pure::rpc::Kind;
use crate::pure::writeback::reservations::{ReserveOutcome, ReserveRequest};
use crate::runtime::messages::packed as messages;
use crate::runtime::revocations::Subject;

impl MasterClient {
    /// Whether the cluster's format version is known to have packed chunks. Never reverts to `false`.
    pub(crate) fn supports_packed(&self) -> bool {
        self.supports_packed.load(Ordering::Relaxed)
    }

    /// Records what the reply to a session request says about packed chunks.
    pub(crate) fn set_supports_packed(&self, is_supported: bool) {
        self.supports_packed.fetch_or(is_supported, Ordering::Relaxed);
    }

    /// Reserves chunk ids and returns reservations. Delegated operations are not flushed, because they may wait for
    /// the content that needs the ids.
    pub(crate) fn reserve_chunks(&self, request: &ReserveRequest) -> ReserveOutcome {
        // The request waits out a leader change: a reservation whose reply is lost lasts as long as the session.
        let send =
            || self.numbered(Kind::Bound, "reserve chunks", |meta| messages::reserve_chunks(meta, request));
        let reply = interrupt::masked(|| self.revocations.scope(Subject::Unaffected, send));
        match reply.and_then(|reply| Ok(messages::reserved(request, reply)?)) {
            Ok(reservation) => ReserveOutcome::Applied(reservation),
            Err(error) => {
                tracing::debug!(%error, "failed to reserve chunks; small files use write leases for a while");
                ReserveOutcome::Failed
            }
        }
    }
}
