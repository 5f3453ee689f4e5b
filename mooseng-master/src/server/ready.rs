//! The queues of connections that have something to read, one for each kind of peer.

use std::collections::VecDeque;
use std::time::Duration;

use mio::Token;
use mooseng_protocol::principal::Role;

/// How long one turn serves a lane. A request that has begun is finished.
pub(super) const SLICE: Duration = Duration::from_millis(5);

/// The connections that share a time slice in each turn, so that no kind of load holds up another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Lane {
    /// Other masters, which are served first and without a time limit.
    Masters,
    /// Chunkservers and administrators.
    Servers,
    /// The clients' control connections. A keep-alive or an acknowledgement must not wait for a request of every client.
    Sessions,
    /// Their other connections.
    Clients,
    /// Connections that are not yet authenticated.
    Handshakes,
}

impl Lane {
    pub(super) fn of(role: Option<Role>, has_session: bool) -> Self {
        match role {
            Some(Role::Master) => Self::Masters,
            Some(Role::Chunkserver | Role::Admin) => Self::Servers,
            Some(Role::Client) if has_session => Self::Sessions,
            Some(Role::Client) => Self::Clients,
            None => Self::Handshakes,
        }
    }
}

/// A FIFO queue for each lane.
#[derive(Debug, Default)]
pub(super) struct Ready([VecDeque<Token>; 5]);

impl Ready {
    pub(super) fn push(&mut self, lane: Lane, token: Token) {
        self.0[lane as usize].push_back(token);
    }

    pub(super) fn pop(&mut self, lane: Lane) -> Option<Token> {
        self.0[lane as usize].pop_front()
    }

    pub(super) fn len(&self, lane: Lane) -> usize {
        self.0[lane as usize].len()
    }

    /// Returns the number of connections in all lanes.
    pub(super) fn total(&self) -> usize {
        self.0.iter().map(VecDeque::len).sum()
    }
}
