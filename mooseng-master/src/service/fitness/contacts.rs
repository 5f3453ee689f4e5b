//! The recent requests of each client to one master in one term: those that a leader has received, or those that a
//! follower has redirected. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// A hash of a client's id. Unlike its address, it is the same at every master.
pub(in crate::service) type ClientHash = u64;

/// The most clients that are tracked.
const CLIENTS_MAX: usize = 1 << 16;
/// A client that cannot reach the leader returns to a follower after each connection timeout, which is shorter than this.
const GAP_MAX: Duration = Duration::from_secs(4);
/// A client that is redirected for less time is only looking for the leader.
const PERSISTENT_AFTER: Duration = Duration::from_secs(2);

/// The kind of a client's message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::service) enum Contact {
    /// A small message on a lasting connection. A client also sends these to followers while the leader is merely slow.
    KeepAlive,
    /// A program's request. A client sends it to a follower only after its connection to the leader has failed.
    Request,
}

/// The machine of a client. As evidence that a leader is unreachable, all clients of one machine count once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::service) enum Machine {
    At(IpAddr),
    /// A client whose address is unknown.
    Unknown(ClientHash),
}

impl Machine {
    pub(in crate::service) fn of(hash: ClientHash, address: Option<IpAddr>) -> Self {
        address.map_or(Self::Unknown(hash), Self::At)
    }
}

/// A run of messages that are at most `GAP_MAX` apart.
#[derive(Clone, Copy, Debug)]
struct Series {
    first: Duration,
    last: Duration,
}

impl Series {
    fn new(now: Duration) -> Self {
        Self { first: now, last: now }
    }

    fn extend(&mut self, now: Duration) {
        if now > self.last + GAP_MAX {
            self.first = now;
        }
        self.last = now;
    }

    /// Whether the run has lasted long enough, and is still going on.
    fn is_persistent(self, now: Duration) -> bool {
        self.last >= self.first + PERSISTENT_AFTER && now <= self.last + GAP_MAX
    }
}

#[derive(Debug)]
struct Client {
    machine: Machine,
    /// Its messages of both kinds.
    messages: Series,
    requests: Option<Series>,
}

/// The clients that have been in contact recently.
#[derive(Debug, Default)]
pub(in crate::service) struct Contacts {
    clients: BTreeMap<ClientHash, Client>,
}

impl Contacts {
    /// Records a message. `machine` is called only for a new client.
    pub(in crate::service) fn record(
        &mut self,
        hash: ClientHash,
        contact: Contact,
        now: Duration,
        machine: impl FnOnce() -> Machine,
    ) {
        if self.clients.len() >= CLIENTS_MAX && !self.clients.contains_key(&hash) {
            return;
        }
        let client = self.clients.entry(hash).or_insert_with(|| Client {
            machine: machine(),
            messages: Series::new(now),
            requests: None,
        });
        client.messages.extend(now);
        if contact == Contact::Request {
            client.requests.get_or_insert(Series::new(now)).extend(now);
        }
    }

    /// Drops the clients whose last message is older than `oldest`.
    pub(in crate::service) fn expire(&mut self, oldest: Duration) {
        self.clients.retain(|_, client| client.messages.last >= oldest);
    }

    /// Returns the time of a client's last request, or with [`Contact::KeepAlive`] of its last message of any kind.
    pub(in crate::service) fn last(&self, hash: ClientHash, contact: Contact) -> Option<Duration> {
        let client = self.clients.get(&hash)?;
        match contact {
            Contact::KeepAlive => Some(client.messages.last),
            Contact::Request => Some(client.requests?.last),
        }
    }

    pub(in crate::service) fn machine_of(&self, hash: ClientHash) -> Option<Machine> {
        Some(self.clients.get(&hash)?.machine)
    }

    /// Returns the machines from which a message has arrived since that time.
    pub(in crate::service) fn machines_since(&self, since: Duration) -> BTreeSet<Machine> {
        let recent = self.clients.values().filter(|client| client.messages.last >= since);
        recent.map(|client| client.machine).collect()
    }

    /// Returns the clients that keep coming back, one for each machine. Each comes with `Request` if it repeats
    /// requests, and otherwise with `KeepAlive`. Within a machine, a client with requests is preferred.
    pub(in crate::service) fn persistent(
        &self,
        now: Duration,
    ) -> impl Iterator<Item = (Contact, ClientHash)> {
        let mut by_machine = BTreeMap::new();
        for (hash, client) in &self.clients {
            let contact = match client.requests {
                Some(requests) if requests.is_persistent(now) => Contact::Request,
                _ if client.messages.is_persistent(now) => Contact::KeepAlive,
                _ => continue,
            };
            let chosen = by_machine.entry(client.machine).or_insert((contact, *hash));
            *chosen = (contact, *hash).max(*chosen);
        }
        by_machine.into_values()
    }
}
