//! Limits that keep one machine or one credential from using up a server's connections.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use crate::pb;
use crate::principal::{Principal, Role};
use crate::status::CallError;

/// The metric label of a connection beyond its principal's limit.
pub const CONNECTION_LIMIT: &str = "connection_limit";
/// The metric label of a handshake that newer ones from the same address have displaced.
pub const PENDING_LIMIT: &str = "pending_limit";

/// Counts pending handshakes by source address, and connections by principal.
#[derive(Debug)]
pub struct Limiter {
    connections_max: usize,
    pending_per_source_max: usize,
    /// The ids of each source's pending handshakes, oldest first.
    pending: BTreeMap<IpAddr, VecDeque<u64>>,
    connections: BTreeMap<Account, usize>,
}

/// What a connection counts against.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Account {
    /// The node id of a certificate.
    Node([u8; 16]),
    /// A shared key, together with the source address, because many machines have the same key.
    Key(pb::SharedKey, Option<IpAddr>),
}

impl Account {
    /// Returns `None` for servers, whose connections grow with the load of all clients.
    fn of(principal: &Principal) -> Option<Self> {
        let by_key = Self::Key(principal.credential.shared_key, principal.credential.address);
        match principal.role {
            Role::Master | Role::Chunkserver => None,
            Role::Client | Role::Admin => Some(principal.node_id().map_or(by_key, Self::Node)),
        }
    }
}

impl Limiter {
    /// Creates the limiter of a server that accepts `connections_max` connections in all.
    #[must_use]
    pub fn new(connections_max: usize, pending_per_source_max: usize) -> Self {
        Self {
            connections_max,
            pending_per_source_max,
            pending: BTreeMap::new(),
            connections: BTreeMap::new(),
        }
    }

    /// Counts the handshake `id`. If its source now has too many, returns the oldest of them, which must be closed.
    pub fn begin(&mut self, source: IpAddr, id: u64) -> Option<u64> {
        let pending = self.pending.entry(source.to_canonical()).or_default();
        pending.push_back(id);
        if pending.len() > self.pending_per_source_max { pending.pop_front() } else { None }
    }

    /// Stops counting a handshake. An unknown `id` is ignored.
    pub fn end(&mut self, source: IpAddr, id: u64) {
        if let Entry::Occupied(mut pending) = self.pending.entry(source.to_canonical()) {
            pending.get_mut().retain(|other| *other != id);
            if pending.get().is_empty() {
                pending.remove();
            }
        }
    }

    /// Counts a connection, unless its principal has reached its limit. The limit is the lower of `setting`
    /// (`principal_connections_max`) and half of the server's total. A `setting` of 0 leaves only the latter.
    pub fn admit(&mut self, principal: &Principal, setting: u32) -> Result<(), CallError> {
        let Some(account) = Account::of(principal) else { return Ok(()) };
        let half = self.connections_max.div_ceil(2);
        let max = usize::try_from(setting).ok().filter(|max| *max > 0).map_or(half, |max| max.min(half));
        if self.connections.get(&account).is_some_and(|open| *open >= max) {
            let message = format!(
                "{principal} has {max} connections to this server, its limit: close some, or see the setting \
                 principal_connections_max"
            );
            return Err(CallError::Unavailable { message });
        }
        *self.connections.entry(account).or_default() += 1;
        Ok(())
    }

    /// Stops counting a connection that [`Limiter::admit`] has admitted.
    pub fn release(&mut self, principal: &Principal) {
        if let Some(Entry::Occupied(mut open)) =
            Account::of(principal).map(|account| self.connections.entry(account))
        {
            *open.get_mut() -= 1;
            if *open.get() == 0 {
                open.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::principal::Certified;

    fn address(host: u8) -> IpAddr {
        [10, 0, 0, host].into()
    }

    fn principal(role: Role, host: u8, node: Option<u8>) -> Principal {
        let mut principal = Principal::internal(role, "x");
        principal.credential.address = Some(address(host));
        principal.credential.certificate =
            node.map(|node| Arc::new(Certified { node: [node; 16], ..Certified::default() }));
        principal
    }

    #[test]
    fn source_displaces_only_its_own_handshakes() {
        let mut limiter = Limiter::new(100, 2);
        assert_eq!(limiter.begin(address(1), 1), None);
        assert_eq!([2, 3, 4].map(|id| limiter.begin(address(2), id)), [None, None, Some(2)]);
        limiter.end(address(2), 2);
        limiter.end(address(2), 4);
        assert_eq!(limiter.begin("::ffff:10.0.0.2".parse().unwrap(), 5), None);
        assert_eq!(limiter.begin(address(2), 6), Some(3));
        for (host, id) in [(1, 1), (2, 5), (2, 6)] {
            limiter.end(address(host), id);
        }
        assert!(limiter.pending.is_empty());
    }

    #[test]
    fn certificate_is_limited_across_addresses_and_key_per_address() {
        let mut limiter = Limiter::new(100, 2);
        let mut admits = |host, node| limiter.admit(&principal(Role::Client, host, node), 2).is_ok();
        assert_eq!([1, 2, 3].map(|host| admits(host, Some(7))), [true, true, false]);
        assert_eq!([1, 1, 1, 2].map(|host| admits(host, None)), [true, true, false, true]);
        limiter.release(&principal(Role::Client, 1, Some(7)));
        assert!(limiter.admit(&principal(Role::Client, 3, Some(7)), 2).is_ok());
    }

    #[test]
    fn only_servers_get_more_than_half_of_the_total() {
        for (role, setting, expected) in
            [(Role::Client, 0, 5), (Role::Admin, 99, 5), (Role::Chunkserver, 1, 10)]
        {
            let mut limiter = Limiter::new(10, 2);
            let principal = principal(role, 1, None);
            let admitted = (0..10).filter(|_| limiter.admit(&principal, setting).is_ok()).count();
            assert_eq!(admitted, expected, "{role}");
            for _ in 0..admitted {
                limiter.release(&principal);
            }
            assert!(limiter.connections.is_empty());
        }
    }
}
