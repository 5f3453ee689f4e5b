//! The client party: the production cores, driven by one thread where the mount uses several. It has no policy of its
//! own.

mod programs;
mod session;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mooseng_client::cache::{MetaCache, RequestStamp};
use mooseng_client::messages::names::invalidations;
use mooseng_client::messages::names::{delegated_op, op_result};
use mooseng_client::rpc::RequestIds;
use mooseng_client::writeback::OpQueue;
use mooseng_protocol::frame::{self, FLAG_ERROR, FLAG_ONE_WAY, FLAG_PUSH, Header};
use mooseng_protocol::pb;
use mooseng_protocol::rpc::Rpc;
use mooseng_protocol::status::CallError;
use mooseng_types::{FsError, InodeId};
use prost::Message as _;

use super::Bug;
use super::actor::Actor;
use super::operation::{Answer, Op};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Event {
    /// A program starts an operation.
    Begin(Op),
    /// The client sends its delegated operations.
    Flush,
    /// The client renews its session.
    Renew,
    /// A frame from the masters.
    Frame(Bytes),
    /// The client reconnected, to a different leader if `is_other`.
    Connected { is_other: bool },
    /// So many milliseconds pass.
    Passed(u32),
}

/// A client's output and observable state.
#[derive(PartialEq, Default, Debug)]
pub(super) struct Output {
    /// Frames for the masters.
    pub(super) messages: Vec<Bytes>,
    /// The result returned to its program. `None` means that the outcome is unknown.
    pub(super) done: Option<Option<Answer>>,
    pub(super) wants_flush: bool,
    pub(super) wants_renewal: bool,
    /// The results that it would serve from its cache.
    pub(super) cached: Vec<(Op, Answer)>,
    /// The number of its delegated operations, and how many of them the masters have.
    pub(super) made: u64,
    pub(super) flushed: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CallKind {
    Open,
    Resume { under: LeaseScope },
    Reserve,
    Flush,
    Op(Op),
}

/// The leader by count, the session, and the epoch of its read leases.
type LeaseScope = (u64, u64, u64);
type Make = Rc<dyn Fn(pb::RequestMeta) -> Vec<u8>>;

/// A request that awaits its reply.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) what: CallKind,
    pub(super) asked: RequestStamp,
    kind: u16,
    make: Make,
    session: u64,
    /// Its number in the session.
    seq: u64,
    /// It was sent more than once.
    in_doubt: bool,
    /// Whether it is resent after time has passed.
    waits: bool,
}

pub(super) struct Client {
    number: usize,
    pub(super) bug: Option<Bug>,
    pub(super) now: Duration,
    stamp: u64,
    session: u64,
    ids: RequestIds,
    pub(super) cache: MetaCache,
    pub(super) delegated_ops: OpQueue<pb::AcknowledgeForgetRequest>,
    calls: BTreeMap<u64, Call>,
    calls_made: u64,
    /// An operation that waits until the masters have all earlier delegated operations.
    op: Option<(Op, RequestStamp)>,
    /// The inode of the file being renamed, as of the start of the rename.
    pub(super) moved: Option<InodeId>,
    /// Calls refused because the session had ended; they wait for the next session.
    awaiting_session: Vec<Call>,
    must_resume: bool,
    /// Rises with each new leader.
    term: u64,
    /// The leader, session and epoch under which the delegations were last reported.
    listed_under: Option<LeaseScope>,
    seen: Output,
}

impl Client {
    pub(super) fn new(number: usize, bug: Option<Bug>) -> Self {
        Self {
            number,
            bug,
            now: Duration::ZERO,
            stamp: 0,
            session: 0,
            ids: RequestIds::default(),
            // Only read leases make cache entries valid.
            cache: MetaCache::new(Duration::ZERO),
            delegated_ops: OpQueue::new(Duration::from_millis(20)),
            calls: BTreeMap::new(),
            calls_made: 0,
            op: None,
            moved: None,
            awaiting_session: Vec::new(),
            must_resume: false,
            term: 1,
            listed_under: None,
            seen: Output::default(),
        }
    }

    pub(super) fn timestamp(&mut self) -> RequestStamp {
        self.stamp += 1;
        RequestStamp { stamp: self.stamp, at: self.now }
    }

    pub(super) fn send<R: Rpc>(
        &mut self,
        what: CallKind,
        asked: RequestStamp,
        make: impl Fn(pb::RequestMeta) -> R + 'static,
    ) {
        let make: Make = Rc::new(move |meta| make(meta).encode_to_vec());
        let (kind, session, seq) = (R::KIND, 0, 0);
        self.send_renumbered(Call { what, asked, kind, make, session, seq, in_doubt: false, waits: false });
    }

    /// Sends a call under a new number of the current session.
    fn send_renumbered(&mut self, call: Call) {
        self.calls_made += 1;
        let call = Call { session: self.session, seq: self.ids.begin(), in_doubt: false, ..call };
        self.calls.insert(self.calls_made, call);
        self.transmit(self.calls_made);
    }

    fn transmit(&mut self, number: u64) {
        let Some(call) = self.calls.get_mut(&number) else { return };
        call.waits = false;
        let acked_below = self.ids.acked_below().min(call.seq);
        let body = (call.make)(pb::RequestMeta { session: call.session, seq: call.seq, acked_below });
        let header = Header { kind: call.kind, request: number, ..Header::default() };
        self.seen.messages.push(frame::encode(header, &body, 0).unwrap().into());
    }

    /// Sends the program's request once the masters have all delegated operations.
    fn resume_op(&mut self) {
        let Some((op, begun)) = self.op else { return };
        if self.delegated_ops.is_sent(self.delegated_ops.count()) {
            self.op = None;
            self.send_op(op, begun);
        } else {
            self.flush();
        }
    }

    fn flush(&mut self) {
        let Some(mut changes) = self.delegated_ops.begin() else { return };
        if self.bug == Some(Bug::FlushBackwards) {
            changes.reverse();
        }
        let changes: Vec<pb::BatchChange> = changes.iter().map(delegated_op).collect();
        let (kind, begun) = (CallKind::Flush, self.timestamp());
        self.send(kind, begun, move |meta| pb::BatchRequest { meta: Some(meta), changes: changes.clone() });
    }

    fn is_in_flight(&self, what: impl Fn(&CallKind) -> bool) -> bool {
        self.calls.values().any(|call| what(&call.what))
    }

    fn handle_frame(&mut self, bytes: &Bytes) {
        let frame = frame::decode(&mut BytesMut::from(&bytes[..])).unwrap().unwrap();
        if frame.header.flags & FLAG_PUSH != 0 {
            return self.invalidate(pb::Forget::decode(frame.body).unwrap());
        }
        let Some(call) = self.calls.remove(&frame.header.request) else { return };
        if frame.header.flags & FLAG_ERROR == 0 {
            self.end(&call);
            return self.on_reply(call, Ok(frame.body));
        }
        match CallError::from_reply(pb::ErrorReply::decode(frame.body).unwrap()) {
            CallError::Refused(FsError::SessionExpired) => self.expired(call),
            CallError::Refused(refusal) => {
                self.end(&call);
                self.on_reply(call, Err(refusal));
            }
            error => {
                assert!(error.is_retryable(), "{:?}: {error}", call.what);
                self.calls.insert(frame.header.request, Call { waits: true, in_doubt: true, ..call });
            }
        }
    }

    fn end(&mut self, call: &Call) {
        if call.session == self.session {
            self.ids.end(call.seq);
        }
    }

    fn on_reply(&mut self, call: Call, reply: Result<Bytes, FsError>) {
        match call.what {
            CallKind::Open => self.opened(&call, &pb::OpenSessionReply::decode(reply.unwrap()).unwrap()),
            CallKind::Resume { under } => {
                let reply = pb::ResumeSessionReply::decode(reply.unwrap()).unwrap();
                self.resumed(under, call.asked.at, &reply);
            }
            CallKind::Reserve => {
                let reply = pb::ReserveInodesReply::decode(reply.unwrap()).unwrap();
                self.delegated_ops.reserved(InodeId::from_raw(reply.first), reply.count);
            }
            CallKind::Flush => {
                let reply = pb::BatchReply::decode(reply.unwrap()).unwrap();
                let answers: Vec<_> = reply.answers.into_iter().map(op_result).collect();
                let now = self.timestamp();
                self.delegated_ops.on_reply(&mut self.cache, &answers, call.asked, now);
                self.send_acks();
                self.resume_op();
            }
            CallKind::Op(op) => self.seen.done = Some(Some(self.apply_reply(op, call.asked, reply))),
        }
    }

    /// Handles an invalidation from the masters.
    fn invalidate(&mut self, mut it: pb::Forget) {
        if self.bug == Some(Bug::PushMisplaced) {
            it.changed.iter_mut().for_each(|changed| changed.names = vec!["another".into()]);
        }
        if self.bug != Some(Bug::AckWithoutInvalidating) {
            let now = self.timestamp();
            invalidations(&it).for_each(|change| self.cache.apply_invalidation(change, now.stamp, now.at));
        }
        let pb::Forget { session, number, read_epoch, .. } = it;
        self.delegated_ops.queue_ack(pb::AcknowledgeForgetRequest {
            session,
            number,
            read_epoch,
            ..Default::default()
        });
        self.send_acks();
    }

    fn send_acks(&mut self) {
        for request in self.delegated_ops.take_ready_acks() {
            let kind = pb::AcknowledgeForgetRequest::KIND;
            let header = Header { kind, flags: FLAG_ONE_WAY, ..Header::default() };
            self.seen.messages.push(frame::encode(header, &request.encode_to_vec(), 0).unwrap().into());
        }
    }
}

impl Actor for Client {
    type Event = Event;
    type Output = Output;

    fn handle(&mut self, event: &Event) -> Output {
        self.seen = Output::default();
        match event {
            Event::Begin(op) => match self.answer(*op) {
                Some(answer) => self.seen.done = Some(Some(answer)),
                None => {
                    self.op = Some((*op, self.timestamp()));
                    self.resume_op();
                }
            },
            Event::Flush => self.flush(),
            Event::Renew if self.session == 0 => self.open(self.cache.epoch()),
            Event::Renew => self.renew(),
            Event::Frame(bytes) => self.handle_frame(bytes),
            Event::Connected { is_other } => self.connected(*is_other),
            Event::Passed(ms) => {
                self.now += Duration::from_millis((*ms).into());
                let waiting: Vec<u64> =
                    self.calls.iter().filter(|(_, call)| call.waits).map(|(number, _)| *number).collect();
                waiting.into_iter().for_each(|number| self.transmit(number));
            }
        }
        let mut seen = std::mem::take(&mut self.seen);
        seen.wants_flush = self.delegated_ops.due().is_some() && !self.delegated_ops.is_in_flight();
        if seen.wants_flush || self.delegated_ops.is_in_flight() {
            self.cache.need_leases();
        }
        let is_resuming = self.is_in_flight(|what| matches!(what, CallKind::Resume { .. } | CallKind::Open));
        let must_list = self.listed_under != Some(self.under());
        let wants = self.must_resume || must_list || self.cache.wants_renewal(self.now);
        seen.wants_renewal = wants && !is_resuming;
        seen.cached = Op::queries().filter_map(|op| Some((op, self.answer(op)?))).collect();
        seen.made = self.delegated_ops.count();
        seen.flushed = (0..=seen.made).rev().find(|count| self.delegated_ops.is_sent(*count)).unwrap_or(0);
        seen
    }
}
