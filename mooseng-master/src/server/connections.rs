//! The table of open connections, including those not yet authenticated.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mio::{Registry, Token};
use mooseng_protocol::handshake::{Acceptor, Admitted, Limiter};
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::status::CallError;
use mooseng_protocol::tls::{NodeTls, Refusal};
use mooseng_protocol::transport::Socket;
use mooseng_types::CellId;

use super::capacity::Capacity;
use super::connection::Connection;
use super::fair_queue::{FairQueue, Next};
use super::ready::{Lane, Ready};
use crate::registry::sessions::ClientId;

/// How long a client's connection without a session may be idle.
const IDLE_MAX: Duration = Duration::from_secs(20);
/// How long such a connection must have been idle to give way to a new one. If it were closed before its first request,
/// the client would take that for a failure of the master.
const IDLE_MIN: Duration = Duration::from_secs(1);
/// The connections closed per tick for being idle, and those examined to find each.
const EVICTIONS_MAX: usize = 32;
const EXAMINED_MAX: usize = 256;

/// All connections of one master, by poll token.
pub(super) struct Connections {
    open: HashMap<Token, Connection>,
    /// The most recent connections, oldest first, starting at the first that may be unauthenticated.
    unauthenticated: VecDeque<Token>,
    limiter: Limiter,
    capacity: Capacity,
    clients: usize,
    admins: usize,
    /// The clients' connections that carry a session, by cell.
    sessions: BTreeSet<(u32, Token)>,
    /// The clients' other connections, each under a time at or before its last use. That time is corrected only when
    /// the connection reaches the front, so a request costs no update.
    evictable: BTreeSet<(Duration, Token)>,
    ready: Ready,
    /// The number of the next connection's token.
    next: usize,
    /// The connections accessed since the last flush. No other has output to flush.
    touched: Vec<Token>,
}

impl Connections {
    /// Creates an empty table whose first token is `first`.
    pub(super) fn new(first: usize, capacity: Capacity) -> Self {
        Self {
            open: HashMap::new(),
            unauthenticated: VecDeque::new(),
            limiter: Limiter::new(capacity.clients, capacity.unauthenticated / 2),
            capacity,
            clients: 0,
            admins: 0,
            sessions: BTreeSet::new(),
            evictable: BTreeSet::new(),
            ready: Ready::default(),
            next: first,
            touched: Vec::new(),
        }
    }

    /// Returns the token that the next connection gets.
    pub(super) fn next_token(&self) -> Token {
        Token(self.next)
    }

    /// Adds a connection. Returns the unauthenticated ones that it displaces: the oldest of all, and the oldest from
    /// its address.
    pub(super) fn add(
        &mut self,
        (socket, peer): (Socket, SocketAddr),
        registry: &Registry,
        opening: Acceptor,
    ) -> io::Result<Vec<Token>> {
        let token = self.next_token();
        self.next += 1;
        self.open.insert(token, Connection::new(socket, peer, registry, token, opening)?);
        self.unauthenticated.push_back(token);
        let oldest = if self.unauthenticated.len() > self.capacity.unauthenticated {
            self.unauthenticated.pop_front()
        } else {
            None
        };
        let of_source = self.limiter.begin(peer.ip(), token.0 as u64).map(|id| Token(id as usize));
        Ok(oldest.into_iter().chain(of_source).filter(|token| self.is_unauthenticated(*token)).collect())
    }

    /// Marks a connection as authenticated, unless its role is at its limit or its principal has `max` connections.
    pub(super) fn welcome(
        &mut self,
        token: Token,
        peer: (Arc<Principal>, Admitted),
        cell: u32,
        max: u32,
        now: Duration,
    ) -> Result<(), CallError> {
        let (principal, _) = &peer;
        let role = principal.role;
        if let Some((&mut open, limit)) = self.count_of(role)
            && open >= limit
        {
            let message = format!(
                "this master has {limit} {role} connections, its limit: try again later, or raise its open file limit \
                 if that is below 65536"
            );
            return Err(CallError::Unavailable { message });
        }
        let Some(connection) = self.open.get_mut(&token) else { return Ok(()) };
        self.limiter.admit(principal, max)?;
        self.limiter.end(connection.peer().ip(), token.0 as u64);
        connection.welcome(peer, cell);
        connection.record_use(now);
        if let Some(cell) = connection.pushed_cell() {
            self.sessions.insert((cell, token));
        } else if role == Role::Client {
            connection.listed_at = Some(now);
            self.evictable.insert((now, token));
        }
        if let Some((open, _)) = self.count_of(role) {
            *open += 1;
        }
        Ok(())
    }

    /// Returns the number of a role's connections and its limit, if it has one.
    fn count_of(&mut self, role: Role) -> Option<(&mut usize, usize)> {
        match role {
            Role::Client => Some((&mut self.clients, self.capacity.clients)),
            Role::Admin => Some((&mut self.admins, self.capacity.admins)),
            Role::Master | Role::Chunkserver => None,
        }
    }

    /// Exempts a connection from eviction.
    pub(super) fn pin(&mut self, token: Token) {
        if let Some(listed_at) = self.open.get_mut(&token).and_then(|connection| connection.listed_at.take())
        {
            self.evictable.remove(&(listed_at, token));
        }
    }

    /// Returns the idle connection that must be closed to admit another of this role.
    pub(super) fn evict_for(&mut self, role: Role, now: Duration) -> Option<Token> {
        let is_full = role == Role::Client && self.clients >= self.capacity.clients;
        if is_full { self.take_least_recent(now, IDLE_MIN) } else { None }
    }

    /// Returns some of the connections that have been idle for too long. They must be closed.
    pub(super) fn take_idle(&mut self, now: Duration) -> Vec<Token> {
        std::iter::from_fn(|| self.take_least_recent(now, IDLE_MAX)).take(EVICTIONS_MAX).collect()
    }

    /// Takes the least recently used evictable connection, if it has been idle for this long.
    fn take_least_recent(&mut self, now: Duration, idle: Duration) -> Option<Token> {
        for _ in 0..EXAMINED_MAX {
            let is_oldest_due = self.evictable.first().is_some_and(|(listed_at, _)| *listed_at + idle <= now);
            if !is_oldest_due {
                return None;
            }
            let (listed_at, token) = self.evictable.pop_first()?;
            let Some(connection) = self.open.get_mut(&token) else { continue };
            let used_at = connection.idle_since().unwrap_or(now);
            if used_at <= listed_at {
                connection.listed_at = None;
                return Some(token);
            }
            // It has been used since it was listed, so it moves back in the order.
            connection.listed_at = Some(used_at);
            self.evictable.insert((used_at, token));
        }
        None
    }

    /// Queues a connection to be read, unless it is queued already.
    pub(super) fn enqueue(&mut self, token: Token) {
        if let Some(connection) = self.open.get_mut(&token)
            && !connection.is_queued
        {
            connection.is_queued = true;
            let role = connection.principal().map(|principal| principal.role);
            self.ready.push(Lane::of(role, connection.pushed_cell().is_some()), connection.client(), token);
        }
    }

    /// Takes the next connection of a lane, which may have been closed meanwhile.
    pub(super) fn dequeue(&mut self, lane: Lane) -> Option<Token> {
        let token = self.ready.pop(lane)?;
        self.open.entry(token).and_modify(|connection| connection.is_queued = false);
        Some(token)
    }

    /// Takes the next connection of [`Lane::Clients`], unless the turn should end. It must then be charged.
    pub(super) fn dequeue_client(&mut self) -> Option<Next<ClientId, Token>> {
        let next = self.ready.clients.pop()?;
        self.open.entry(next.item).and_modify(|connection| connection.is_queued = false);
        Some(next)
    }

    pub(super) fn client_queue(&mut self) -> &mut FairQueue<ClientId, Token> {
        &mut self.ready.clients
    }

    pub(super) fn ready(&self) -> &Ready {
        &self.ready
    }

    /// Returns the connections that the node's current policy refuses.
    pub(super) fn no_longer_admitted(&self, node: &NodeTls) -> Vec<(Token, Refusal)> {
        self.open
            .iter()
            .filter_map(|(token, connection)| Some((*token, connection.admitted()?.check(node).err()?)))
            .collect()
    }

    /// Returns the connections whose handshake has timed out.
    pub(super) fn take_overdue(&mut self, now: Duration) -> Vec<Token> {
        let open = &self.open;
        // Connections leave the front of the queue once they are closed, authenticated or overdue. Only the overdue
        // ones are still unauthenticated afterwards.
        let is_done = |token: &mut Token| {
            open.get(token)
                .is_none_or(|connection| connection.principal().is_some() || connection.is_overdue(now))
        };
        let done: Vec<Token> = std::iter::from_fn(|| self.unauthenticated.pop_front_if(is_done)).collect();
        done.into_iter().filter(|token| self.is_unauthenticated(*token)).collect()
    }

    fn is_unauthenticated(&self, token: Token) -> bool {
        self.open.get(&token).is_some_and(|connection| connection.principal().is_none())
    }

    /// Returns the open connection with this token, and notes it for the next flush.
    pub(super) fn get(&mut self, token: Token) -> Option<&mut Connection> {
        let connection = self.open.get_mut(&token)?;
        if self.touched.last() != Some(&token) {
            self.touched.push(token);
        }
        Some(connection)
    }

    /// Removes a connection so that it can be closed.
    pub(super) fn remove(&mut self, token: Token, registry: &Registry) -> Option<Connection> {
        self.pin(token);
        let connection = self.open.remove(&token)?;
        connection.deregister(registry);
        match connection.principal() {
            Some(principal) => {
                self.limiter.release(principal);
                if let Some((open, _)) = self.count_of(principal.role) {
                    *open -= 1;
                }
            }
            None => self.limiter.end(connection.peer().ip(), token.0 as u64),
        }
        if let Some(cell) = connection.pushed_cell() {
            self.sessions.remove(&(cell, token));
        }
        Some(connection)
    }

    /// Sends this to all clients' sessions in a cell.
    pub(super) fn announce(&mut self, cell: CellId, bytes: &[u8]) {
        let cell = u32::from(cell.raw());
        for (_, token) in self.sessions.range((cell, Token(0))..(cell + 1, Token(0))) {
            self.open.entry(*token).and_modify(|connection| connection.send(bytes));
            self.touched.push(*token);
        }
    }

    /// Writes what the sockets accept. Returns the finished connections.
    pub(super) fn flush(&mut self, registry: &Registry) -> Vec<Token> {
        let mut done = Vec::new();
        self.touched.sort_unstable();
        self.touched.dedup();
        for token in self.touched.drain(..) {
            let waiting = self.open.get_mut(&token).filter(|connection| connection.wants_flush());
            let Some(connection) = waiting else { continue };
            let stays_open = connection.flush(registry);
            if !stays_open {
                done.push(token);
            }
        }
        done
    }
}

#[cfg(test)]
mod tests;
