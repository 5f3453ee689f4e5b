//! The table of open connections, including those not yet authenticated.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use mio::{Registry, Token};
use mooseng_protocol::handshake::Acceptor;
use mooseng_protocol::transport::Socket;

use super::connection::Connection;

/// The maximum number of open connections. Further ones are closed immediately.
const CONNECTIONS_MAX: usize = 4096;
/// The number of most recent connections that may still be unauthenticated. All clients of a cluster connect at once
/// after a leader change.
const UNAUTHENTICATED_MAX: usize = 1024;

/// All connections of one master, by poll token.
pub(super) struct Connections {
    open: HashMap<Token, Connection>,
    /// The most recent connections, oldest first, starting at the first that may be unauthenticated.
    unauthenticated: VecDeque<Token>,
    next: usize,
    /// The connections accessed since the last flush. No other has output to flush.
    touched: Vec<Token>,
}

impl Connections {
    /// Creates an empty table whose first token is `first`.
    pub(super) fn new(first: usize) -> Self {
        Self { open: HashMap::new(), unauthenticated: VecDeque::new(), next: first, touched: Vec::new() }
    }

    /// Whether the connection limit is reached.
    pub(super) fn are_full(&self) -> bool {
        self.open.len() >= CONNECTIONS_MAX
    }

    /// Adds a connection. Returns the one that it displaces: the oldest, if still unauthenticated.
    pub(super) fn add(
        &mut self,
        (socket, peer): (Socket, SocketAddr),
        registry: &Registry,
        opening: Acceptor,
    ) -> io::Result<Option<Token>> {
        let token = Token(self.next);
        self.next += 1;
        self.open.insert(token, Connection::new(socket, peer, registry, token, opening)?);
        self.unauthenticated.push_back(token);
        let oldest = if self.unauthenticated.len() > UNAUTHENTICATED_MAX {
            self.unauthenticated.pop_front()
        } else {
            None
        };
        Ok(oldest.filter(|token| self.is_unauthenticated(*token)))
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
        Some(connection)
    }

    /// Sends this to all clients' sessions.
    pub(super) fn announce(&mut self, bytes: &[u8]) {
        for (token, connection) in self.open.iter_mut().filter(|(_, it)| it.takes_pushes()) {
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
    use mooseng_protocol::principal::{Principal, Role};

    use super::*;

    fn socket() -> (Socket, SocketAddr) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = listener.local_addr().unwrap();
        (Socket::connect(peer, Duration::from_secs(5)).unwrap(), peer)
    }

    #[test]
    fn oldest_unauthenticated_connection_is_evicted() {
        let poll = Poll::new().unwrap();
        let mut all = Connections::new(2);
        let opening = |at| Acceptor::new(at, [0; 32]);
        let add = |all: &mut Connections, at| all.add(socket(), poll.registry(), opening(at)).unwrap();
        assert_eq!(add(&mut all, Duration::ZERO), None);
        let principal = Principal { role: Role::Client, name: "x".into(), node: 0, client: None };
        all.get(Token(2)).unwrap().welcome(principal);
        (1..UNAUTHENTICATED_MAX).for_each(|_| assert_eq!(add(&mut all, Duration::ZERO), None));
        assert_eq!(add(&mut all, HANDSHAKE_MAX), None, "the oldest is known");
        assert_eq!(add(&mut all, HANDSHAKE_MAX), Some(Token(3)));
        // The server closes it.
        assert!(all.remove(Token(3), poll.registry()).is_some());
        let overdue = all.take_overdue(HANDSHAKE_MAX);
        assert_eq!((overdue.len(), overdue.first()), (UNAUTHENTICATED_MAX - 2, Some(&Token(4))));
        assert!(all.take_overdue(HANDSHAKE_MAX).is_empty(), "the others have time left");
    }
}
