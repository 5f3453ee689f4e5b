//! The handshake on connections to a master: the production Hello, with a node's format versions. A node that is refused
//! or disconnected finds its connection closed and retries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::principal::{Principal, Role};
use mooseng_protocol::rpc::Rpc as _;
use mooseng_protocol::status::CallError;
use mooseng_types::FormatVersions;
use mooseng_types::format_version::SUPPORTED;
use prost::Message as _;

use super::deliver::framed;
use super::{CountedEvent, Event, World};
use crate::config::CLUSTER;
use crate::master::address;
use crate::net::{NodeAddr, region_name};

/// Interval between a master's attempts to reach another.
const RETRY: Duration = Duration::from_millis(100);
/// The address of client 0. Masters tell the machines of clients by their addresses.
const CLIENT_NETWORK: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 0);

/// A Hello in flight between masters.
#[derive(Debug)]
pub(super) struct Hello {
    pub(super) from: u64,
    pub(super) to: u64,
    to_incarnation: u64,
    conn: u64,
    message: pb::Hello,
}

/// A connection by which one master sends to another.
#[derive(Clone, Copy, Debug)]
struct Link {
    conn: u64,
    /// The incarnations of both ends.
    incarnations: (u64, u64),
    /// When the Hello arrives; messages follow it.
    open: Duration,
}

/// The connections between masters.
#[derive(Debug, Default)]
pub(super) struct Peers {
    /// Keyed by the numbers of sender and receiver.
    links: BTreeMap<(u64, u64), Link>,
    /// When to try again.
    try_again: BTreeMap<(u64, u64), Duration>,
    /// The sender's connection as the receiver knows it, with the receiver's incarnation.
    accepted: BTreeMap<(u64, u64), (u64, u64)>,
    /// Connections that the receiver has closed; their messages are dropped.
    shut: BTreeSet<u64>,
}

impl Peers {
    pub(super) fn is_shut(&self, conn: u64) -> bool {
        self.shut.contains(&conn)
    }

    /// Both ends of a connection.
    fn ends(&self, conn: u64) -> Option<(u64, u64)> {
        self.links.iter().find(|(_, link)| link.conn == conn).map(|(ends, _)| *ends)
    }
}

impl World {
    /// Returns the format versions of a machine's installed release.
    pub(super) fn release(&self, addr: NodeAddr) -> FormatVersions {
        self.releases.get(&addr).copied().unwrap_or(SUPPORTED)
    }

    /// Returns the connection from `from` to `to` and the time it opens, creating it if needed. Returns `None` if `to`
    /// is unreachable; the message is then lost.
    pub(super) fn connection_to_peer(&mut self, from: u64, to: u64) -> Option<(u64, Duration)> {
        let sender = self.masters.get(&from)?;
        let receiver = self.masters.get(&to)?;
        let incarnations = (sender.incarnation, receiver.incarnation);
        if let Some(link) = self.peers.links.get(&(from, to)).filter(|link| link.incarnations == incarnations)
        {
            return Some((link.conn, link.open));
        }
        self.peers.links.remove(&(from, to));
        if self.time < self.peers.try_again.get(&(from, to)).copied().unwrap_or_default() {
            return None;
        }
        let core = &sender.running.as_ref()?.core;
        let levels = sender.levels;
        let message = pb::Hello::new(pb::Role::Master, &address(from), Some(CLUSTER), levels);
        let message = pb::Hello { epoch: core.epoch(), node_id: sender.id().raw(), ..message };
        let listens = receiver.running.is_some();
        self.peers.try_again.insert((from, to), self.time + RETRY);
        let open =
            listens.then(|| self.net.stream(self.time, NodeAddr::Master(from), NodeAddr::Master(to)))??;
        self.next_conn += 1;
        let conn = self.next_conn;
        self.peers.links.insert((from, to), Link { conn, incarnations, open });
        self.at(
            open,
            Event::Hello(Box::new(Hello { from, to, to_incarnation: incarnations.1, conn, message })),
        );
        Some((conn, open))
    }

    /// Delivers a master's Hello to another.
    pub(super) fn receive_hello(&mut self, hello: Hello) {
        let Hello { from, to, to_incarnation, conn, message } = hello;
        if self.masters.get(&to).is_none_or(|m| m.running.is_none() || m.incarnation != to_incarnation) {
            self.peers.shut.insert(conn);
            return;
        }
        // A peer that reconnects has lost its previous connection.
        if let Some((older, incarnation)) = self.peers.accepted.insert((from, to), (conn, to_incarnation)) {
            self.peers.shut.insert(older);
            self.after(Duration::ZERO, Event::Closed { conn: older, master: to, incarnation });
        }
        let mut refused = None;
        self.with_core(to, |core, _| refused = core.welcome(framed(conn), &message).err());
        if let Some(why) = refused {
            self.counter.counts.add(CountedEvent::Refusal, 1);
            self.note(format!("master {to} refuses master {from}: {why}"));
            self.peers.accepted.remove(&(from, to));
            self.shut_peer(conn);
        }
    }

    /// The receiver closes a connection between masters; the sender notices.
    fn shut_peer(&mut self, conn: u64) {
        self.peers.shut.insert(conn);
        let Some((from, to)) = self.peers.ends(conn) else { return };
        self.peers.links.remove(&(from, to));
        if let Some(time) = self.net.stream(self.time, NodeAddr::Master(to), NodeAddr::Master(from)) {
            self.at(time, Event::PeerLost { master: from, peer: to });
        }
    }

    /// Closes a master's connection to a peer, which notices if it is reachable.
    pub(super) fn hang_up_on_peer(&mut self, from: u64, to: u64) {
        let Some(link) = self.peers.links.remove(&(from, to)) else { return };
        let (conn, incarnation) = (link.conn, link.incarnations.1);
        if let Some(time) = self.net.stream(self.time, NodeAddr::Master(from), NodeAddr::Master(to)) {
            self.at(time, Event::Closed { conn, master: to, incarnation });
        }
    }

    /// Takes a client's id from its request for a session. A real client proves it in each handshake.
    pub(super) fn learn_client_id(&mut self, task: u64, kind: u16, body: &[u8]) {
        if kind == pb::OpenSessionRequest::KIND
            && let Ok(request) = pb::OpenSessionRequest::decode(body)
            && let Some(slot) = self.tasks.get_mut(&task)
        {
            slot.client_id = request.client_id[..].try_into().ok();
        }
    }

    pub(super) fn client_id(&self, task: u64) -> Option<[u8; 16]> {
        self.tasks.get(&task)?.client_id
    }

    /// Admits or refuses the node on a connection. Its Hello accompanies its first request.
    pub(super) fn admit(&mut self, conn: u64) -> Result<(), CallError> {
        let Some(known) = self.conns.get(&conn).copied().filter(|known| !known.greeted) else {
            return Ok(());
        };
        let Principal { role, name, .. } = principal(known.addr);
        let cell = self.tasks.get(&known.task).map_or(0, |slot| slot.cell.raw().into());
        let hello = pb::Hello { cell, ..pb::Hello::new(role.into(), &name, Some(CLUSTER), known.levels) };
        let hello = match self.shape.geography() {
            Some(geography) => {
                let region = region_name(geography.region_of(known.addr)).into();
                pb::Hello { region, wants_index: role == Role::Client, ..hello }
            }
            None => hello,
        };
        let mut welcome = Ok(());
        self.with_core(known.master, |core, _| welcome = core.welcome(framed(conn), &hello).map(drop));
        welcome?;
        if let NodeAddr::Client(number) = known.addr {
            self.with_core(known.master, |core, _| core.located(framed(conn), client_address(number)));
        }
        if let Some(known) = self.conns.get_mut(&conn) {
            known.greeted = true;
        }
        Ok(())
    }

    /// Lets each client that reaches a master complete a handshake with it. This stands for the control connections, which
    /// a real client keeps trying to open to every master.
    pub(super) fn greet_clients(&mut self, master: u64) {
        for (number, task) in self.clients.clone() {
            let addr = NodeAddr::Client(number as u64);
            let Some(slot) = self.tasks.get(&task) else { continue };
            if self.is_frozen(addr) || !self.net.passes_handshake(self.time, addr, master) {
                continue;
            }
            let from = Principal { client: slot.client_id, ..principal(addr) };
            let hello = pb::Hello::new(pb::Role::Client, &from.name, Some(CLUSTER), slot.levels);
            let hello = pb::Hello { cell: slot.cell.raw().into(), ..hello };
            self.next_conn += 1;
            let conn = framed(self.next_conn);
            self.with_core(master, |core, now| {
                if core.welcome(conn, &hello).is_ok() {
                    core.located(conn, client_address(number as u64));
                    core.admitted(conn, &from);
                    core.closed(now, conn);
                }
            });
        }
    }

    /// Refuses the sender of a request: replies with the reason and closes the connection.
    pub(super) fn refuse(&mut self, conn: u64, call: u64, why: CallError) {
        let Some(known) = self.remove_conn(conn) else { return };
        self.counter.counts.add(CountedEvent::Refusal, 1);
        self.note(format!("master {} refuses {:?}: {why}", known.master, known.addr));
        if let Some(time) = self.net.stream(self.time, NodeAddr::Master(known.master), known.addr) {
            self.at(time, Event::Refused { task: known.task, call, why });
        }
    }

    /// Removes a closed connection; its task's next request opens another.
    fn remove_conn(&mut self, conn: u64) -> Option<super::Conn> {
        let known = self.conns.remove(&conn)?;
        if self.links.get(&(known.task, known.master)) == Some(&conn) {
            self.links.remove(&(known.task, known.master));
        }
        Some(known)
    }

    /// Closes a connection on the master's initiative.
    pub(super) fn cut(&mut self, master: u64, conn: u64) {
        self.note(format!("master {master} closes connection {conn}"));
        if self.remove_conn(conn).is_none() {
            self.shut_peer(conn);
        }
        let Some(incarnation) = self.masters.get(&master).map(|master| master.incarnation) else { return };
        self.after(Duration::ZERO, Event::Closed { conn, master, incarnation });
    }
}

fn client_address(number: u64) -> IpAddr {
    Ipv4Addr::from_bits(CLIENT_NETWORK.to_bits() + number as u32).into()
}

/// Returns a machine's principal. The simulator has no keys and so skips authentication.
pub(super) fn principal(addr: NodeAddr) -> Principal {
    let (role, name) = match addr {
        NodeAddr::Master(number) => (Role::Master, address(number)),
        NodeAddr::Server(index) => (Role::Chunkserver, crate::server::address(index)),
        NodeAddr::Client(number) => (Role::Client, format!("client {number}")),
    };
    Principal { name, ..Principal::internal(role, "") }
}
