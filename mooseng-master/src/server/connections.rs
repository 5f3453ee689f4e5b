//! The table of open connections, including those not yet authenticated.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mio::{Registry, Token};
use mooseng_protocol::handshake::{Acceptor, Admitted, Limiter};
use mooseng_protocol::principal::Principal;
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{NodeTls, Refusal};
use mooseng_protocol::transport::Socket;
use mooseng_types::CellId;

use super::connection::Connection;

/// The maximum number of open connections. Further ones are closed immediately.
const CONNECTIONS_MAX: usize = 4096;
/// The number of most recent connections that may still be unauthenticated. All clients of a cluster connect at once
/// after a leader change.
const UNAUTHENTICATED_MAX: usize = 1024;
/// The number of unauthenticated connections from one address.
const UNAUTHENTICATED_PER_SOURCE_MAX: usize = 256;

/// All connections of one master, by poll token.
pub(super) struct Connections {
    open: HashMap<Token, Connection>,
    /// The most recent connections, oldest first, starting at the first that may be unauthenticated.
    unauthenticated: VecDeque<Token>,
    limiter: Limiter,
    next: usize,
    /// The connections accessed since the last flush. No other has output to flush.
    touched: Vec<Token>,
}

impl Connections {
    /// Creates an empty table whose first token is `first`.
    pub(super) fn new(first: usize) -> Self {
        Self {
            open: HashMap::new(),
            unauthenticated: VecDeque::new(),
            limiter: Limiter::new(CONNECTIONS_MAX, UNAUTHENTICATED_PER_SOURCE_MAX),
            next: first,
            touched: Vec::new(),
        }
    }

    /// Whether the connection limit is reached.
    pub(super) fn are_full(&self) -> bool {
        self.open.len() >= CONNECTIONS_MAX
    }

    /// Adds a connection. Returns the unauthenticated ones that it displaces: the oldest of all, and the oldest from
    /// its address.
    pub(super) fn add(
        &mut self,
        (socket, peer): (Socket, SocketAddr),
        registry: &Registry,
        opening: Acceptor,
    ) -> io::Result<Vec<Token>> {
        let token = Token(self.next);
        self.next += 1;
        self.open.insert(token, Connection::new(socket, peer, registry, token, opening)?);
        self.unauthenticated.push_back(token);
        let oldest = if self.unauthenticated.len() > UNAUTHENTICATED_MAX {
            self.unauthenticated.pop_front()
        } else {
            None
        };
        let of_source = self.limiter.begin(peer.ip(), token.0 as u64).map(|id| Token(id as usize));
        Ok(oldest.into_iter().chain(of_source).filter(|token| self.is_unauthenticated(*token)).collect())
    }

    /// Marks a connection as authenticated, unless its principal already has `max` connections.
    pub(super) fn welcome(
        &mut self,
        token: Token,
        peer: (Arc<Principal>, Admitted),
        cell: u32,
        max: u32,
    ) -> Result<(), CallError> {
        let Some(connection) = self.open.get_mut(&token) else { return Ok(()) };
        self.limiter.admit(&peer.0, max)?;
        self.limiter.end(connection.peer().ip(), token.0 as u64);
        connection.welcome(peer, cell);
        Ok(())
    }

    /// Returns the connections that the node's current policy refuses.
    pub(super) fn no_longer_admitted(&self, node: &NodeTls) -> Vec<(Token, Refusal)> {
        self.open.iter().filter_map(|(token, it)| Some((*token, it.admitted()?.check(node).err()?))).collect()
    }

    /// Returns the connections whose handshake has timed out.
    pub(super) fn take_overdue(&mut self, now: Duration) -> Vec<Token> {
        let open = &self.open;
        let is_done = |token: &mut Token| {
            open.get(token).is_none_or(|it| it.principal().is_some() || it.is_overdue(now))
        };
        let done: Vec<Token> = std::iter::from_fn(|| self.unauthenticated.pop_front_if(is_done)).collect();
        done.into_iter().filter(|token| self.is_unauthenticated(*token)).collect()
    }

    fn is_unauthenticated(&self, token: Token) -> bool {
        self.open.get(&token).is_some_and(|it| it.principal().is_none())
    }

    /// Returns the open connection with this token.
    pub(super) fn get(&mut self, token: Token) -> Option<&mut Connection> {
        let connection = self.open.get_mut(&token)?;
        if self.touched.last() != Some(&token) {
            self.touched.push(token);
        }
        Some(connection)
    }

    /// Removes a connection so that it can be closed.
    pub(super) fn remove(&mut self, token: Token, registry: &Registry) -> Option<Connection> {
        let connection = self.open.remove(&token)?;
        connection.deregister(registry);
        match connection.principal() {
            Some(principal) => self.limiter.release(principal),
            None => self.limiter.end(connection.peer().ip(), token.0 as u64),
        }
        Some(connection)
    }

    /// Sends this to all clients' sessions in a cell.
    pub(super) fn announce(&mut self, cell: CellId, bytes: &[u8]) {
        for (token, connection) in self.open.iter_mut().filter(|(_, it)| it.takes_pushes(cell)) {
            connection.send(bytes);
            self.touched.push(*token);
        }
    }

    /// Writes what the sockets accept. Returns the finished connections.
    pub(super) fn flush(&mut self, registry: &Registry) -> Vec<Token> {
        let mut done = Vec::new();
        self.touched.sort_unstable();
        self.touched.dedup();
        for token in self.touched.drain(..) {
            let waiting = self.open.get_mut(&token).filter(|it| it.wants_flush());
            if waiting.is_some_and(|it| !it.flush(registry)) {
                done.push(token);
            }
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use mio::Poll;
    use mooseng_protocol::handshake::HANDSHAKE_MAX;
    use mooseng_protocol::principal::Role;
    use mooseng_protocol::tls::Peer;

    use super::*;

    /// Adds a connection that counts as coming from host number `source`.
    fn add(all: &mut Connections, poll: &Poll, source: usize, at: Duration) -> Vec<Token> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = Socket::connect(listener.local_addr().unwrap(), Duration::from_secs(5)).unwrap();
        let peer = SocketAddr::from(([127, 0, 1, source as u8], 1));
        all.add((socket, peer), poll.registry(), Acceptor::new(at, [0; 32])).unwrap()
    }

    fn welcome(all: &mut Connections, token: Token, max: u32) -> Result<(), CallError> {
        let (role, region) = (Role::Client, String::new());
        let peer = Peer { role, certificate: None, address: None, tls: false, encrypted: false, region };
        all.welcome(token, (Arc::new(Principal::internal(role, "x")), Admitted::incoming(peer)), 0, max)
    }

    #[test]
    fn oldest_unauthenticated_connection_is_evicted() {
        let poll = Poll::new().unwrap();
        let mut all = Connections::new(2);
        assert_eq!(add(&mut all, &poll, 0, Duration::ZERO), []);
        welcome(&mut all, Token(2), 0).unwrap();
        (1..UNAUTHENTICATED_MAX).for_each(|n| assert_eq!(add(&mut all, &poll, n % 8, Duration::ZERO), []));
        assert_eq!(add(&mut all, &poll, 9, HANDSHAKE_MAX), [], "the oldest is known");
        assert_eq!(add(&mut all, &poll, 9, HANDSHAKE_MAX), [Token(3)]);
        // The server closes it.
        assert!(all.remove(Token(3), poll.registry()).is_some());
        let overdue = all.take_overdue(HANDSHAKE_MAX);
        assert_eq!((overdue.len(), overdue.first()), (UNAUTHENTICATED_MAX - 2, Some(&Token(4))));
        assert!(all.take_overdue(HANDSHAKE_MAX).is_empty(), "the others have time left");
    }

    #[test]
    fn flood_from_one_address_displaces_only_its_own() {
        let poll = Poll::new().unwrap();
        let mut all = Connections::new(2);
        add(&mut all, &poll, 1, Duration::ZERO);
        (0..UNAUTHENTICATED_PER_SOURCE_MAX)
            .for_each(|_| assert_eq!(add(&mut all, &poll, 2, Duration::ZERO), []));
        assert_eq!(add(&mut all, &poll, 2, Duration::ZERO), [Token(3)]);
    }

    #[test]
    fn closing_a_connection_frees_its_principals_share() {
        let poll = Poll::new().unwrap();
        let mut all = Connections::new(2);
        (0..3).for_each(|_| drop(add(&mut all, &poll, 1, Duration::ZERO)));
        welcome(&mut all, Token(2), 1).unwrap();
        assert!(welcome(&mut all, Token(3), 1).is_err());
        all.remove(Token(3), poll.registry());
        assert!(welcome(&mut all, Token(4), 1).is_err(), "a refused connection frees nothing");
        all.remove(Token(2), poll.registry());
        welcome(&mut all, Token(4), 1).unwrap();
    }
}
