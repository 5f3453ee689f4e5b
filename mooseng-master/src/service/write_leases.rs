//! Handles requests that conflict with a chunk write lease: recalls the lease, and proposes the parked request once the
//! lease is gone.
//!
//! Other obstacles park a request too, such as a snapshot or a lost chunk. They appear as a `LeaseConflict` whose
//! holder is `NO_SESSION`.

pub(super) mod recall;

use std::time::Duration;

use mooseng_meta::{LeaseChanges, LeaseConflict, MetaState};
use mooseng_protocol::status::CallError;
use mooseng_types::{FsError, InodeId};

use self::recall::Recaller;
use super::lost_chunks::{blocking_loss, missing_at};
use super::pending::PendingProposals;
use crate::group::{Group, Proposal};
use crate::multiregion::importer::Search;
use crate::registry::Registry;
use crate::repair::{Ledger, Readability};
use crate::write_lease::cut::Cutter;
use crate::write_lease::{NO_SESSION, Parked, Waiting, blocking_lease, chunk_to_decode, is_held};

/// The interval for rechecking whether leases still conflict and their recalls are still needed.
const RECHECK_EVERY: Duration = Duration::from_millis(250);

/// Parks a cell's proposals while something blocks their chunk.
pub(super) struct Parking<'a> {
    pub(super) parked: &'a mut Parked,
    pub(super) recaller: Recaller<'a>,
    pub(super) ledger: &'a mut Ledger,
    pub(super) cutter: &'a Cutter,
    pub(super) search: Option<&'a Search>,
}

impl Parking<'_> {
    /// Returns what keeps a proposal from being made now.
    pub(super) fn blocking_lease(&self, state: &MetaState, proposal: &Proposal) -> Option<LeaseConflict> {
        // A loss comes first, because revoking a lapsed writer's lease would also change the chunk's tag.
        blocking_loss(self.search, self.ledger, state, &proposal.command)
            .or_else(|| blocking_lease(state, &self.ledger.quiescer, self.cutter, proposal))
            .or_else(|| self.parked.tree_cuts.blocking(state, proposal))
    }

    /// Whether a writer waits for the merge of a stack of patches that has lost a chunk, which nothing is going to
    /// bring back. An absent server may return after any time, so its writers keep waiting.
    pub(super) fn awaits_lost_data(
        &self,
        state: &MetaState,
        registry: &Registry,
        lease: LeaseConflict,
        now: Duration,
    ) -> bool {
        let at = (lease.inode, lease.index);
        let is_lost = |chunk| Readability::of(chunk, state, registry, self.ledger, now) == Readability::Lost;
        lease.holder == NO_SESSION
            && missing_at(state, self.ledger, at).is_some_and(is_lost)
            && state.shared_chunks().needs_copy(at)
            && !self.ledger.holds_deletions
            && !self.search.is_some_and(|search| search.may_supply(at))
    }

    /// Handles an applied entry. Of the requests that wait for a lease on the same file, proposes the first unblocked
    /// one; the others wait for its outcome.
    pub(super) fn leases_moved(&mut self, group: &mut Group, moved: LeaseChanges, now: Duration) {
        if moved == LeaseChanges::None {
            return;
        }
        self.recaller.end_recalls(group, moved);
        let mut resumed_files: Vec<InodeId> = Vec::new();
        for mut waiting in std::mem::take(&mut self.parked.requests) {
            let inode = waiting.lease.inode;
            let is_affected = moved == LeaseChanges::Any || moved == LeaseChanges::Of(inode);
            if !is_affected || resumed_files.contains(&inode) || is_held(group.state(), waiting.lease) {
                self.parked.requests.push(waiting);
                continue;
            }
            match self.blocking_lease(group.state(), &waiting.proposal) {
                None => {
                    resumed_files.push(inode);
                    group.enqueue(waiting.proposal);
                }
                Some(lease) => {
                    if lease != waiting.lease {
                        self.recall_blocking(group.state(), lease, now);
                    }
                    waiting.lease = lease;
                    self.parked.requests.push(waiting);
                }
            }
        }
    }

    /// Refuses requests that have waited too long, and renews the recalls of leases that still conflict.
    pub(super) fn poll_parked(&mut self, pending: &mut PendingProposals, group: &mut Group, now: Duration) {
        let parked = &mut *self.parked;
        if parked.requests.is_empty() {
            return;
        }
        let expired: Vec<Waiting> = parked.requests.extract_if(.., |request| request.until <= now).collect();
        let is_recheck_due = now.saturating_sub(parked.checked_at) >= RECHECK_EVERY;
        if is_recheck_due {
            parked.checked_at = now;
        }
        for waiting in expired {
            pending.fail(self.recaller.out, waiting.proposal.ticket, &CallError::Refused(FsError::LeaseHeld));
        }
        if !is_recheck_due {
            return;
        }
        // A proposal that was refused, or could not be made, has not woken the other waiters.
        self.leases_moved(group, LeaseChanges::Any, now);
        let requests = &self.parked.requests;
        let mut leases: Vec<_> = requests.iter().map(|request| request.lease).collect();
        leases.sort_unstable_by_key(|lease| (lease.inode, lease.index));
        leases.dedup();
        for lease in leases {
            self.recall_blocking(group.state(), lease, now);
        }
    }

    /// Recalls the lease that blocks a request. A conflict whose holder is `NO_SESSION` has no lease to recall; if its
    /// cause is an erasure-coded chunk, that is decoded into full copies.
    pub(super) fn recall_blocking(&mut self, state: &MetaState, lease: LeaseConflict, now: Duration) {
        if lease.holder != NO_SESSION {
            return self.recaller.recall(state, lease.inode, lease.index, now);
        }
        let found = state.chunk_table().locate(lease.inode, lease.index, 1).unwrap_or_default();
        if let Some(chunk) = found.first().and_then(|(_, chunk, row)| chunk_to_decode(state, *chunk, row)) {
            self.ledger.request_decode(chunk, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use mooseng_protocol::frame::{Frame, Header};
    use mooseng_protocol::pb;
    use mooseng_protocol::rpc::Rpc;
    use mooseng_types::CellId;

    use super::*;
    use crate::conn::ConnId;
    use crate::core::testing::{Leader, number};
    use crate::service::tests::leases::{grant, held, meta, release};
    use crate::write_lease::parked::{PARK_MAX, PARKED_MAX};

    /// Returns the connections that were sent a recall since the last call.
    fn recalled(leader: &mut Leader) -> Vec<u64> {
        let pushed = std::mem::take(&mut leader.pushed).into_iter();
        pushed
            .filter(|(_, frame)| frame.header.kind == pb::Recall::KIND)
            .map(|(conn, _)| number(conn))
            .collect()
    }

    /// Returns the connection and request number of each reply.
    fn answered(replies: &[(ConnId, Frame)]) -> Vec<(u64, u64)> {
        replies.iter().map(|(conn, frame)| (number(*conn), frame.header.request)).collect()
    }

    fn log_end(leader: &Leader) -> u64 {
        leader.core.state().applied_index()
    }

    #[test]
    fn conflicting_request_is_parked_without_log_entry() {
        let (mut leader, inode, first) = held();
        let before = log_end(&leader);
        assert_eq!(leader.send(2, 7, &grant(2, 1, inode)), []);
        assert_eq!(leader.send(3, 8, &grant(3, 1, inode)), []);
        assert_eq!(log_end(&leader), before);
        assert_eq!(recalled(&mut leader), [1], "once");

        let replies = leader.send(1, 9, &release(1, 3, inode));
        assert_eq!(answered(&replies), [(1, 9), (2, 7)], "the first waiter gets the lease");
        let reply = Leader::read::<pb::GrantWriteRequest>(&replies[1].1).unwrap();
        assert_eq!(
            (reply.chunk, reply.version),
            (first.chunk + 1, 1),
            "of the first one nothing was committed"
        );
        assert_eq!(log_end(&leader), before + 2);
        assert_eq!(recalled(&mut leader), [2], "the new holder is recalled");

        let replies = leader.send(2, 10, &release(2, 2, inode));
        assert_eq!(answered(&replies), [(2, 10), (3, 8)]);
    }

    #[test]
    fn truncate_and_inline_write_wait_for_lease() {
        let (mut leader, inode, chunk) = held();
        let committed = pb::CommittedChunk {
            index: 0,
            chunk: chunk.chunk,
            version: chunk.version,
            release: false,
            ..Default::default()
        };
        let commit = pb::CommitWriteRequest {
            meta: meta(1, 3),
            inode,
            size_at_least: 10,
            chunks: vec![committed],
            mtime_ns: None,
        };
        leader.call(1, &commit).unwrap();
        let truncate = pb::SetAttrRequest { meta: meta(2, 1), inode, size: Some(5), ..Default::default() };
        let small = pb::WriteInlineRequest {
            meta: meta(3, 1),
            inode,
            data: b"x".as_ref().into(),
            ..Default::default()
        };
        assert_eq!(leader.send(2, 7, &truncate), []);
        assert_eq!(leader.send(3, 8, &small), []);
        let close = pb::CloseSessionRequest { meta: meta(1, 4) };
        let replies = leader.send(1, 9, &close);
        assert_eq!(answered(&replies), [(1, 9), (2, 7), (3, 8)]);
        assert_eq!(Leader::read::<pb::SetAttrRequest>(&replies[1].1).unwrap().attr.unwrap().size, 5);
        let refused = Leader::read::<pb::WriteInlineRequest>(&replies[2].1);
        assert!(matches!(refused, Err(CallError::Refused(FsError::Invalid))), "the file has a chunk");
    }

    #[test]
    fn parked_request_times_out_after_repeated_recalls() {
        let (mut leader, inode, _) = held();
        // The chunkservers' arrival is logged as an event.
        leader.pass(Duration::from_millis(700));
        let before = log_end(&leader);
        assert_eq!(leader.send(2, 7, &grant(2, 1, inode)), []);
        leader.pass(PARK_MAX / 2);
        let recalls = recalled(&mut leader);
        assert!((2..=4).contains(&recalls.len()) && recalls.iter().all(|conn| *conn == 1), "{recalls:?}");
        let replies = leader.pass(PARK_MAX);
        let [(ConnId::Framed(2), frame)] = &replies[..] else { panic!("{replies:?}") };
        let refusal = Leader::read::<pb::GrantWriteRequest>(frame);
        assert!(matches!(refusal, Err(CallError::Refused(FsError::LeaseHeld))));
        assert_eq!(log_end(&leader), before);
        leader.send(1, 9, &release(1, 3, inode));
        assert!(leader.call(2, &grant(2, 1, inode)).is_ok(), "the same request, sent again");
    }

    #[test]
    fn parking_lasts_at_most_half_the_deadline() {
        let (mut leader, inode, _) = held();
        let header =
            Header { kind: pb::GrantWriteRequest::KIND, request: 7, deadline_ms: 100, ..Header::default() };
        assert_eq!(leader.send_with(2, header, &grant(2, 1, inode)), []);
        assert_eq!(leader.pass(Duration::from_millis(40)), []);
        assert_eq!(leader.pass(Duration::from_millis(20)).len(), 1);
    }

    #[test]
    fn retry_gets_stored_reply_despite_lease() {
        let (mut leader, inode, _) = held();
        leader.send(1, 9, &release(1, 3, inode));
        let unacknowledged = |seq| Some(pb::RequestMeta { session: 2, seq, acked_below: 1 });
        let ask = pb::GrantWriteRequest { meta: unacknowledged(1), inode, ..Default::default() };
        let first = leader.call(2, &ask).unwrap();
        let give = pb::ReleaseLeaseRequest { meta: unacknowledged(2), inode, indexes: vec![0] };
        leader.call(2, &give).unwrap();
        leader.call(3, &grant(3, 1, inode)).unwrap();
        assert_eq!(leader.call(2, &ask).unwrap().version, first.version);
    }

    #[test]
    fn disconnect_drops_parked_request() {
        let (mut leader, inode, _) = held();
        assert_eq!(leader.send(2, 7, &grant(2, 1, inode)), []);
        let now = leader.now;
        leader.core.closed(now, ConnId::Framed(2));
        assert_eq!(leader.core.service.cell(CellId::ROOT).parked.requests.len(), 0);
        assert_eq!(leader.send(1, 9, &release(1, 3, inode)).len(), 1);
    }

    #[test]
    fn parked_requests_are_bounded() {
        let (mut leader, inode, _) = held();
        for request in 0..PARKED_MAX as u64 {
            assert_eq!(leader.send(2, request, &grant(2, 1, inode)), []);
        }
        let replies = leader.send(3, 7, &grant(3, 1, inode));
        let [(ConnId::Framed(3), frame)] = &replies[..] else { panic!("{replies:?}") };
        assert!(Leader::read::<pb::GrantWriteRequest>(frame).is_err());
        // All are retries of one request, which is executed once and gets one reply per attempt.
        let replies = leader.send(1, 9, &release(1, 3, inode));
        assert_eq!(replies.len(), 1 + PARKED_MAX);
    }
}
