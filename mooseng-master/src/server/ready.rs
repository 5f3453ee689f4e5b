//! The queues of connections that have something to read, one for each kind of peer.

use std::collections::VecDeque;
use std::time::Duration;

use mio::Token;
use mooseng_protocol::principal::Role;

use super::fair_queue::FairQueue;
use crate::registry::sessions::ClientId;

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
    /// Their other connections, which are served fairly by client.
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

/// The queue of each lane.
#[derive(Debug, Default)]
pub(super) struct Ready {
    /// In order of arrival. That of [`Lane::Clients`] stays empty.
    lanes: [VecDeque<Token>; 5],
    pub(super) clients: FairQueue<ClientId, Token>,
}

impl Ready {
    /// Queues a connection. `client` matters only in [`Lane::Clients`].
    pub(super) fn push(&mut self, lane: Lane, client: ClientId, token: Token) {
        match lane {
            Lane::Clients => self.clients.push(client, token),
            _ => self.lanes[lane as usize].push_back(token),
        }
    }

    /// Takes the oldest connection of a lane other than [`Lane::Clients`].
    pub(super) fn pop(&mut self, lane: Lane) -> Option<Token> {
        self.lanes[lane as usize].pop_front()
    }

    pub(super) fn len(&self, lane: Lane) -> usize {
        match lane {
            Lane::Clients => self.clients.len(),
            _ => self.lanes[lane as usize].len(),
        }
    }

    /// Returns the number of connections in all lanes.
    pub(super) fn total(&self) -> usize {
        self.clients.len() + self.lanes.iter().map(VecDeque::len).sum::<usize>()
    }
}
