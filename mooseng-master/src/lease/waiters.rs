//! The requests and replies that wait until other sessions have acknowledged a recall, or have released a lock.

use bytes::Bytes;
use mooseng_protocol::frame::Header;
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::CallError;
use mooseng_types::SessionId;

use super::tail_wait::TailWait;
use crate::conn::ConnId;

/// The acknowledgements that a request or a reply waits for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Waits {
    /// The sessions that must acknowledge, each with its epoch and invalidation number.
    pub(super) acks: Vec<(SessionId, u64, u64)>,
    /// If set, the wait lasts until no session except this one may hold leases from an earlier leader. The number 0
    /// exempts no session.
    pub(super) inherited: Option<SessionId>,
    /// The files whose lengths must first be recovered from their copies (`tails.rs`).
    pub(super) tails: Vec<TailWait>,
    /// The session whose lock request stands by, which means that the leader delays it for a moment
    /// (`lock/standby.rs`).
    pub(crate) standby: Option<SessionId>,
}

impl Waits {
    pub(crate) fn for_standby(session: SessionId) -> Self {
        Self { standby: Some(session), ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.acks.is_empty() && self.inherited.is_none() && self.tails.is_empty() && self.standby.is_none()
    }

    pub(super) fn add_ack(&mut self, session: SessionId, epoch: u64, number: u64) {
        match self.acks.iter_mut().find(|(other, ..)| *other == session) {
            Some((_, known_epoch, known_number)) => {
                *known_epoch = epoch;
                *known_number = number.max(*known_number);
            }
            None => self.acks.push((session, epoch, number)),
        }
    }
}

/// A request or a reply that waits for acknowledgements.
#[derive(Debug)]
pub(crate) struct Waiter<T> {
    pub(crate) conn: ConnId,
    /// The header of the request.
    pub(crate) header: Header,
    pub(crate) payload: T,
    pub(crate) waits: Waits,
}

/// A request, with its sender and body, that is dispatched again once another session has written back its changes.
pub(crate) type WaitingRequest = Waiter<(Principal, Bytes)>;
/// The reply to a change, which is sent once no other session caches the replaced state.
pub(crate) type WaitingReply = Waiter<Result<Vec<u8>, CallError>>;

/// Waiters in arrival order.
#[derive(Debug)]
pub(crate) struct WaitQueue<W>(Vec<W>);

impl<W> Default for WaitQueue<W> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> WaitQueue<Waiter<T>> {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn push(&mut self, waiter: Waiter<T>) {
        self.0.push(waiter);
    }

    /// Returns what the request with this number on a connection waits for.
    pub(crate) fn waits_of(&self, conn: ConnId, request: u64) -> Option<&Waits> {
        self.0
            .iter()
            .find(|waiter| (waiter.conn, waiter.header.request) == (conn, request))
            .map(|waiter| &waiter.waits)
    }

    /// Returns the sessions whose lock requests stand by here.
    pub(crate) fn standbys(&self) -> impl Iterator<Item = SessionId> {
        self.0.iter().filter_map(|waiter| waiter.waits.standby)
    }

    /// Removes and returns the waiters that need wait no longer.
    pub(crate) fn take_ready(&mut self, is_over: impl Fn(&Waits) -> bool) -> Vec<Waiter<T>> {
        self.0.extract_if(.., |waiter| is_over(&waiter.waits)).collect()
    }

    fn disconnected(&mut self, conn: ConnId) {
        self.0.retain(|waiter| waiter.conn != conn);
    }

    fn take_all(&mut self) -> impl Iterator<Item = (ConnId, Header)> {
        std::mem::take(&mut self.0).into_iter().map(|waiter| (waiter.conn, waiter.header))
    }
}

/// All waiters of a cell. Replies leave as soon as they are ready; requests are dispatched at the end of a turn.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    pub(crate) replies: WaitQueue<WaitingReply>,
    pub(crate) requests: WaitQueue<WaitingRequest>,
}

impl Waiters {
    /// Drops the waiters of a closed connection.
    pub(crate) fn disconnected(&mut self, conn: ConnId) {
        self.replies.disconnected(conn);
        self.requests.disconnected(conn);
    }

    /// Removes all waiters and returns where to send their refusals, when this master loses leadership.
    pub(crate) fn take_all(&mut self) -> Vec<(ConnId, Header)> {
        self.replies.take_all().chain(self.requests.take_all()).collect()
    }
}
