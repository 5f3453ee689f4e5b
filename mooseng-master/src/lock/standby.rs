//! The waiters whose requests the leader delays for a moment, instead of refusing them.
//!
//! If the holder unlocks meanwhile, the waiter's request follows the unlock into the log, and both share one commit. For
//! the client and for the state, a request that stands by is only a request that the network has delayed.

use std::collections::BTreeMap;
use std::time::Duration;

use mooseng_types::lock::Waiter;
use mooseng_types::{InodeId, RequestId, SessionId};

/// How long a request stands by. Its client meanwhile sends no other for that file, and cannot end the call.
const PATIENCE: Duration = Duration::from_millis(50);
/// How much longer it is remembered, so that it keeps its ticket when it is dispatched again.
const REMEMBERED: Duration = Duration::from_secs(1);
/// The most requests of a cell that stand by. Each session has at most one, because it occupies a thread of the client.
const STANDBYS_MAX: usize = 256;

/// Where a request stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Turn {
    /// A holder or an earlier waiter is in its way.
    Awaited,
    /// It must be decided again.
    Due,
    /// The unlock that it has waited for is on its way to the log.
    Given,
}

#[derive(Debug)]
struct Standby {
    seq: u64,
    inode: InodeId,
    ticket: u64,
    turn: Turn,
    until: Duration,
}

impl Standby {
    fn turn(&self, now: Duration) -> Turn {
        if now < self.until { self.turn } else { Turn::Due }
    }
}

/// The requests of a cell that stand by.
#[derive(Debug, Default)]
pub(crate) struct Standbys(BTreeMap<SessionId, Standby>);

impl Standbys {
    /// Lets a request stand by under its waiter's ticket. Returns `false` if there is no room.
    pub(super) fn enter(&mut self, request: RequestId, inode: InodeId, ticket: u64, now: Duration) -> bool {
        let has_room = self.0.len() < STANDBYS_MAX && !self.0.contains_key(&request.session);
        if has_room {
            let seq = request.seq;
            let turn = Turn::Awaited;
            let until = now + PATIENCE;
            self.0.insert(request.session, Standby { seq, inode, ticket, turn, until });
        }
        has_room
    }

    /// Returns the ticket and the turn of a request that has stood by, and forgets it.
    pub(crate) fn resume(&mut self, request: RequestId, now: Duration) -> Option<(u64, Turn)> {
        let has_stood_by = self.0.get(&request.session).is_some_and(|standby| standby.seq == request.seq);
        if !has_stood_by {
            return None;
        }
        self.0.remove(&request.session).map(|standby| (standby.ticket, standby.turn(now)))
    }

    /// Whether a session's request has yet to be woken.
    pub(crate) fn is_awaiting(&self, session: SessionId, now: Duration) -> bool {
        self.0.get(&session).is_some_and(|standby| standby.turn(now) == Turn::Awaited)
    }

    /// Whether a request for this file stands by.
    pub(super) fn has_file(&self, inode: InodeId) -> bool {
        self.0.values().any(|standby| standby.inode == inode)
    }

    /// Wakes a waiter's request. Returns `false` if it does not stand by.
    pub(super) fn wake(&mut self, inode: InodeId, waiter: &Waiter, turn: Turn) -> bool {
        let standby = self.0.get_mut(&waiter.lock.owner.session);
        let found = standby.filter(|standby| {
            (standby.inode, standby.ticket, standby.turn) == (inode, waiter.ticket, Turn::Awaited)
        });
        let Some(standby) = found else { return false };
        standby.turn = turn;
        true
    }

    /// Forgets the requests that were not dispatched again in time, because their connections have closed.
    pub(super) fn expire(&mut self, now: Duration) {
        self.0.retain(|_, standby| now < standby.until + REMEMBERED);
    }
}
