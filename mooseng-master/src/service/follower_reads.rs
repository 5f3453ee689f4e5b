//! Follower reads: names and attributes of a cell from this master's own state, without a lease, at the
//! consistency level that the client asks for ([`crate::multiregion::consistency`]).

use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_protocol::convert::BadMessage;
use mooseng_protocol::frame::Header;
use mooseng_protocol::limits::LISTING_MAX;
use mooseng_protocol::pb;
use mooseng_protocol::pb::follower_read_request::Query;
use mooseng_protocol::rpc_metrics::RpcMetrics;
use mooseng_protocol::status::CallError;
use mooseng_types::{Consistency, FileName, FsError, InodeId, NAME_MAX};
use prost::Message as _;

use super::action::{Action, Envelope};
use super::outbox::Outbox;
use super::reply_parts::attr_reply;
use super::screen::ConfinedClient;
use super::screen::queries::answer_for_follower;
use crate::conn::ConnId;
use crate::group::{Group, Now};
use crate::multiregion::consistency::{Decision, Freshness, Position, Read, Replica, decide};

/// The maximum number of reads that wait for this master to catch up. Further ones are redirected.
const WAITING_MAX: usize = 4096;

/// A read that waits for this master to catch up.
#[derive(Debug)]
struct Waiting {
    conn: ConnId,
    header: Header,
    read: Read,
    query: Query,
    confined: Option<ConfinedClient>,
}

/// A cell's waiting reads, and how current the state is.
#[derive(Debug, Default)]
pub(super) struct FollowerReads {
    freshness: Freshness,
    waiting: Vec<Waiting>,
}

impl FollowerReads {
    /// Records the leader's reply to a request for its commit index.
    pub(super) fn confirmed(&mut self, number: u64, index: u64) {
        self.freshness.confirmed(number, index);
    }

    /// Drops the reads of a closed connection.
    pub(super) fn disconnected(&mut self, conn: ConnId) {
        self.waiting.retain(|waiting| waiting.conn != conn);
    }

    /// Describes the state; `None` if it is not that of a member of the group.
    fn replica(&mut self, group: &Group, now: Duration) -> Option<Replica> {
        if group.is_removed() || group.state().settings().is_none() {
            return None;
        }
        let applied = Position { epoch: group.members().epoch, index: group.state().applied_index() };
        let is_leaseholder = group.leads() && group.must_serve_reads(now).is_ok();
        let current_at = if is_leaseholder { Some(now) } else { self.freshness.current_at(applied.index) };
        let has_leader = group.node().leader().is_some();
        Some(Replica { applied, current_at, has_leader, rtt_max: group.rtt_max() })
    }

    /// Answers a follower read, redirects it, or keeps it until this master has caught up.
    pub(super) fn read(
        &mut self,
        metrics: &RpcMetrics,
        group: &Group,
        envelope: Envelope<'_>,
        request: pb::FollowerReadRequest,
        confined: Option<ConfinedClient>,
    ) -> Result<Action, CallError> {
        let Envelope { conn, header, now: Now { mono: now, .. }, .. } = envelope;
        let level = match request.consistency() {
            pb::Consistency::Strong => Consistency::Strong,
            pb::Consistency::Session => Consistency::Session,
            pb::Consistency::Bounded => Consistency::Bounded,
            pb::Consistency::Eventual => Consistency::Eventual,
        };
        let pb::ReplyIndex { epoch, index } = request.seen.unwrap_or_default();
        let max_staleness = Duration::from_millis(request.max_staleness_ms.into());
        let read = Read { level, seen: Position { epoch, index }, max_staleness, arrived: now };
        let query = request.query.ok_or(BadMessage { field: "query" })?;
        let (object, name_bytes) = subject(&query);
        let replica = self.replica(group, now);
        // Without a replica, the read is redirected.
        let replica = if object.cell() == group.cell() { replica } else { None };
        let waiting = Waiting { conn, header, read, query, confined };
        if let Some(result) = resolve(group, replica.as_ref(), &waiting, metrics, now) {
            return result.map(Action::Reply);
        }
        // Both limits bound the memory of the waiting reads. The client then asks the leader.
        if self.waiting.len() >= WAITING_MAX || name_bytes > NAME_MAX {
            return Err(group.not_leader().into());
        }
        self.waiting.push(waiting);
        Ok(Action::Later(group.cell()))
    }

    /// Asks for the commit index while a client may read at a weaker level, and ends the waits that are over.
    pub(super) fn tick(&mut self, out: &mut Outbox, metrics: &RpcMetrics, group: &mut Group, now: Duration) {
        // Clients with a weaker consistency level ask for the log position in their replies.
        let is_indexed = out.has_indexed(group.cell());
        if (is_indexed || !self.waiting.is_empty())
            && self.freshness.is_due(now)
            && let Some(number) = group.request_read_index()
        {
            self.freshness.requested(number, now);
        }
        self.poll(out, metrics, group, now);
    }

    /// Replies to the reads that no longer need to wait.
    pub(super) fn poll(&mut self, out: &mut Outbox, metrics: &RpcMetrics, group: &Group, now: Duration) {
        if self.waiting.is_empty() {
            return;
        }
        let replica = self.replica(group, now);
        self.waiting.retain(|waiting| {
            let result = resolve(group, replica.as_ref(), waiting, metrics, now);
            if let Some(result) = &result {
                out.reply(waiting.conn, waiting.header, result.as_deref());
            }
            result.is_none()
        });
    }
}

/// Returns the inode that a query reads, and the length of the name in it.
fn subject(query: &Query) -> (InodeId, usize) {
    let (raw, name_bytes) = match query {
        Query::Lookup(request) => (request.parent, request.name.len()),
        Query::GetAttr(request) => (request.inode, 0),
        Query::Readdir(request) => (request.inode, 0),
        Query::Readlink(request) => (request.inode, 0),
        Query::GetXattr(request) => (request.inode, request.name.len()),
        Query::ListXattr(request) => (request.inode, 0),
    };
    (InodeId::from_raw(raw), name_bytes)
}

/// Returns the reply to a read, or `None` if it must wait.
fn resolve(
    group: &Group,
    replica: Option<&Replica>,
    Waiting { read, query, confined, .. }: &Waiting,
    metrics: &RpcMetrics,
    now: Duration,
) -> Option<Result<Vec<u8>, CallError>> {
    let age = match replica.map_or(Decision::Redirect, |replica| decide(read, replica, now)) {
        Decision::Answer { age } => age,
        Decision::Wait => return None,
        Decision::Redirect => return Some(Err(group.not_leader().into())),
    };
    let state = group.state();
    let answered = match confined {
        Some(confined) => answer_for_follower(state, metrics, confined, query, |query| answer(state, query)),
        None => Some(answer(state, query)),
    };
    let (reply, refusal) = match answered {
        Some(Ok(reply)) => (reply, 0),
        Some(Err(error)) => (Vec::new(), error.code()),
        None => return Some(Err(group.not_leader().into())),
    };
    let reply = pb::FollowerReadReply {
        applied: Some(pb::ReplyIndex { epoch: group.members().epoch, index: group.state().applied_index() }),
        age_us: age.map(|age| u64::try_from(age.as_micros()).unwrap_or(u64::MAX)),
        refusal,
        reply: reply.into(),
    };
    Some(Ok(reply.encode_to_vec()))
}

/// Returns the encoded reply to a query. It has no leases and no file content.
fn answer(state: &MetaState, query: &Query) -> Result<Vec<u8>, FsError> {
    let (object, _) = subject(query);
    Ok(match query {
        Query::Lookup(request) => {
            attr_reply(state.namespace().attributes_at(object, &FileName::parse(&request.name)?)?, false)
                .encode_to_vec()
        }
        Query::GetAttr(_) => attr_reply(state.namespace().attributes(object)?, false).encode_to_vec(),
        Query::Readdir(request) => readdir(state, object, request)?.encode_to_vec(),
        Query::Readlink(_) => {
            pb::ReadlinkReply { target: state.namespace().readlink(object)? }.encode_to_vec()
        }
        Query::GetXattr(request) => {
            pb::GetXattrReply { value: state.namespace().getxattr(object, &request.name)? }.encode_to_vec()
        }
        Query::ListXattr(_) => {
            pb::ListXattrReply { names: state.namespace().listxattr(object)? }.encode_to_vec()
        }
    })
}

fn readdir(
    state: &MetaState,
    directory: InodeId,
    request: &pb::ReaddirRequest,
) -> Result<pb::ReaddirReply, FsError> {
    let entries_max = usize::try_from(request.entries_max).unwrap_or(LISTING_MAX).clamp(1, LISTING_MAX);
    let listing = state.namespace().readdir(directory, request.cookie, entries_max)?;
    let entries = listing.entries.into_iter().map(|entry| pb::DirEntry {
        inode: entry.inode.raw(),
        attr: if request.plus {
            state.namespace().attributes(entry.inode).ok().map(Into::into)
        } else {
            None
        },
        name: entry.name.into_bytes().into(),
        kind: entry.kind.raw().into(),
        cookie: entry.cookie,
        leased: false,
    });
    let end = listing.end;
    let parent = listing.parent.raw();
    Ok(pb::ReaddirReply { entries: entries.collect(), end, parent, ..Default::default() })
}

#[cfg(test)]
mod tests {
    use mooseng_types::format_version::SUPPORTED;

    use super::*;
    use crate::core::testing::{Leader, framed};

    fn lookup(
        consistency: pb::Consistency,
        seen: pb::ReplyIndex,
        name: &'static str,
    ) -> pb::FollowerReadRequest {
        let query = Query::Lookup(pb::LookupRequest { parent: 1, name: name.into(), ..Default::default() });
        let consistency = consistency.into();
        let seen = Some(seen);
        pb::FollowerReadRequest { consistency, seen, max_staleness_ms: 100, query: Some(query) }
    }

    fn mkdir(session: u64, seq: u64, name: &'static str) -> pb::CreateRequest {
        let meta = Some(pb::RequestMeta { session, seq, acked_below: seq });
        pb::CreateRequest { meta, parent: 1, name: name.into(), kind: 4, ..Default::default() }
    }

    fn applied(leader: &Leader) -> pb::ReplyIndex {
        pb::ReplyIndex { epoch: leader.core.epoch(), index: leader.core.state().applied_index() }
    }

    #[test]
    fn replies_and_refusals_end_with_index_only_on_request() {
        let mut leader = Leader::new();
        let session = leader.open(1);
        let hello = pb::Hello { wants_index: true, ..pb::Hello::new(pb::Role::Client, "m", None, SUPPORTED) };
        leader.core.welcome(framed(2), &hello).unwrap();
        for (conn, seq, name, is_created) in [(1, 1, "a", true), (2, 2, "b", true), (2, 3, "b", false)] {
            let (_, frame) = leader.send(conn, seq, &mkdir(session, seq, name)).remove(0);
            assert_eq!(Leader::read::<pb::CreateRequest>(&frame).is_ok(), is_created);
            let expected = if conn == 2 { applied(&leader) } else { pb::ReplyIndex::default() };
            assert_eq!(pb::ReplyIndex::decode(frame.body).unwrap(), expected);
        }
    }

    #[test]
    fn read_waits_for_position_and_grants_no_lease() {
        let mut leader = Leader::new();
        let session = leader.open(1);
        let next = pb::ReplyIndex { index: applied(&leader).index + 1, ..applied(&leader) };
        let early = leader.call(2, &lookup(pb::Consistency::Eventual, next, "a")).unwrap();
        assert_eq!((early.refusal, early.applied), (FsError::NotFound.code(), Some(applied(&leader))));
        assert_eq!(leader.send(2, 7, &lookup(pb::Consistency::Bounded, next, "a")), []);
        let replies = leader.send(1, 8, &mkdir(session, 1, "a"));
        let (_, frame) = replies.iter().find(|(conn, _)| *conn == framed(2)).unwrap();
        let reply = Leader::read::<pb::FollowerReadRequest>(frame).unwrap();
        assert_eq!((reply.refusal, reply.age_us, reply.applied), (0, Some(0), Some(next)));
        let found = pb::AttrReply::decode(reply.reply).unwrap();
        assert!(found.attr.is_some() && !found.leased && !found.parent_leased);
    }

    #[test]
    fn unanswerable_reads_are_redirected_or_rejected() {
        let mut leader = Leader::new();
        let far = pb::ReplyIndex { index: u64::MAX, ..applied(&leader) };
        for request in [lookup(pb::Consistency::Session, far, "a"), lookup(pb::Consistency::Strong, far, "a")]
        {
            assert!(matches!(leader.call(2, &request), Err(CallError::NotLeader { .. })));
        }
        let empty = leader.call(2, &pb::FollowerReadRequest::default());
        assert!(matches!(empty, Err(CallError::Rejected { .. })), "{empty:?}");
    }
}
