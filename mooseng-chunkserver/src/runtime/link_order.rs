//! Keeps the changes of a chain link in order across its connections. A *link* leads from one server of a write chain
//! to the next, and outlasts its connections.
//!
//! A server forwards the requests of clients before format version 22 over one connection at a time. What it sent on an
//! earlier one can still arrive, over another network or from a closed socket, and would undo later writes. Its `Hello`
//! therefore identifies the link, and the receiver takes no change from a connection once a later one with that id has
//! carried one. Connections that are used side by side have different ids.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use mooseng_protocol::principal::{Principal, Role};
use parking_lot::{Mutex, MutexGuard};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::identity::ServerUuid;

/// Returns the id of a connection from `sender` to the server at `address`. It survives a restart, and is never 0. The
/// connections of a link that has one at a time all have the `number` 0.
pub(crate) fn link_id(sender: ServerUuid, address: &str, number: u64) -> u64 {
    let key = [&sender.bytes(), address.as_bytes()].concat();
    xxh3_64_with_seed(&key, number).max(1)
}

/// Whether a peer has sent a link id. A server before format version 22 sends none.
pub(crate) fn is_chain_link(peer: &Principal) -> bool {
    peer.role == Role::Chunkserver && peer.node != 0
}

/// The number of the latest connection of a link that has carried a change.
type Latest = Mutex<u64>;

/// The links that have an open connection to this server, by id. The limit of connections bounds them.
#[derive(Debug, Default)]
pub(crate) struct IncomingLinks {
    links: Mutex<HashMap<u64, Weak<Latest>>>,
}

impl IncomingLinks {
    /// Registers a connection. Its `number` is above those of the connections that were accepted before it.
    pub(crate) fn join(&self, peer: &Principal, number: u64) -> LinkOrder {
        if !is_chain_link(peer) {
            return LinkOrder { latest: Arc::default(), number };
        }
        let mut links = self.links.lock();
        if let Some(latest) = links.get(&peer.node).and_then(Weak::upgrade) {
            return LinkOrder { latest, number };
        }
        links.retain(|_, latest| latest.strong_count() > 0);
        let latest = Arc::default();
        links.insert(peer.node, Arc::downgrade(&latest));
        LinkOrder { latest, number }
    }
}

/// The position of a connection among those of its link.
#[derive(Debug)]
pub(crate) struct LinkOrder {
    latest: Arc<Latest>,
    number: u64,
}

impl LinkOrder {
    /// Admits a change, unless a later connection has carried one. The caller holds the guard until it has queued and
    /// forwarded the change, so that a repetition on a later connection cannot pass it.
    pub(crate) fn admit(&self) -> Option<MutexGuard<'_, u64>> {
        let mut latest = self.latest.lock();
        if *latest > self.number {
            return None;
        }
        *latest = self.number;
        Some(latest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(role: Role, node: u64) -> Principal {
        Principal { node, ..Principal::internal(role, "peer") }
    }

    #[test]
    fn only_a_change_replaces_an_earlier_connection() {
        let links = IncomingLinks::default();
        let earlier = links.join(&peer(Role::Chunkserver, 9), 1);
        let later = links.join(&peer(Role::Chunkserver, 9), 2);
        assert!(earlier.admit().is_some(), "the later one may be a probe");
        assert!(later.admit().is_some());
        drop(later);
        assert!(earlier.admit().is_none());
    }

    #[test]
    fn clients_and_servers_without_a_link_id_replace_nothing() {
        let links = IncomingLinks::default();
        for peer in [peer(Role::Client, 9), peer(Role::Chunkserver, 0)] {
            let earlier = links.join(&peer, 1);
            assert!(links.join(&peer, 2).admit().is_some());
            assert!(earlier.admit().is_some());
        }
    }

    #[test]
    fn links_without_a_connection_are_forgotten() {
        let links = IncomingLinks::default();
        for id in 1..100 {
            links.join(&peer(Role::Chunkserver, id), id);
        }
        assert_eq!(links.links.lock().len(), 1);
    }
}
