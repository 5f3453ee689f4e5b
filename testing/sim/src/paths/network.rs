//! The simulated network: who has which address, and which paths fail.

use std::net::{IpAddr, SocketAddr};

use mooseng_protocol::paths::{AddressKind, Path, Segments};
use mooseng_protocol::schema::PathFault;

use crate::entropy::Rng;

/// Nodes are numbered from 0: the servers, a client, and a client behind the NAT.
pub(super) const SERVERS: usize = 4;
pub(super) const NODES: usize = SERVERS + 2;
const BEHIND_NAT: usize = NODES - 1;
const PORT: u16 = 9422;

pub(super) fn first_address(server: usize) -> String {
    format!("server{server}:{PORT}")
}

pub(super) fn storage_address(server: usize) -> SocketAddr {
    SocketAddr::from(([10, 1, 0, server as u8], PORT))
}

pub(super) fn nat_address(server: usize) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, 1], PORT + server as u16))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Down {
        server: usize,
    },
    /// The server's interface to the storage network fails.
    StorageLink {
        server: usize,
    },
    /// It drops what `from` sends on any network.
    Firewall {
        from: usize,
        server: usize,
    },
    LargePacketsLost {
        node: usize,
    },
    NameServer {
        node: usize,
    },
}

#[derive(Debug, Default)]
pub(super) struct Network {
    faults: Vec<Fault>,
    /// How often each node has changed its address.
    moves: [u8; NODES],
}

impl Network {
    /// Replaces the faults by up to two others, and may move a server.
    pub(super) fn change(&mut self, rng: &mut Rng) {
        self.faults.clear();
        for _ in 0..rng.below(3) {
            let server = rng.below(SERVERS as u64) as usize;
            let node = rng.below(NODES as u64) as usize;
            self.faults.push(match rng.below(5) {
                0 => Fault::Down { server },
                1 => Fault::StorageLink { server },
                2 => Fault::Firewall { from: node, server },
                3 => Fault::LargePacketsLost { node },
                _ => Fault::NameServer { node },
            });
        }
        if rng.chance(300) {
            self.moves[rng.below(SERVERS as u64) as usize] += 1;
        }
    }

    fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    pub(super) fn is_up(&self, node: usize) -> bool {
        !self.has(Fault::Down { server: node })
    }

    pub(super) fn has_name_server(&self, node: usize) -> bool {
        !self.has(Fault::NameServer { node })
    }

    /// Returns a node's address in the clients' network.
    pub(super) fn ip(&self, node: usize) -> IpAddr {
        IpAddr::from([10, 0, self.moves[node], node as u8])
    }

    pub(super) fn look_up(&self, name: &str) -> Vec<SocketAddr> {
        let servers = (0..SERVERS).filter(|server| first_address(*server) == name);
        servers.map(|server| SocketAddr::new(self.ip(server), PORT)).collect()
    }

    /// Returns what becomes of a connection with large messages.
    pub(super) fn test(&self, from: usize, server: usize, path: &Path) -> PathFault {
        let is_routed = if from == BEHIND_NAT {
            path.socket == nat_address(server)
        } else if path.socket == storage_address(server) {
            let has_link = |server| !self.has(Fault::StorageLink { server });
            from < SERVERS && has_link(from) && has_link(server)
        } else {
            path.socket.ip() == self.ip(server)
        };
        let loses_large = |node| self.has(Fault::LargePacketsLost { node });
        if !is_routed || !self.is_up(server) || self.has(Fault::Firewall { from, server }) {
            PathFault::NoAnswer
        } else if path.segments == Segments::Full && (loses_large(from) || loses_large(server)) {
            PathFault::Stalls
        } else {
            PathFault::None
        }
    }

    /// Returns the path that a node should use.
    pub(super) fn best_path(&self, from: usize, server: usize) -> Option<(AddressKind, Segments)> {
        let addresses = [
            (AddressKind::Storage, storage_address(server)),
            (AddressKind::First, SocketAddr::new(self.ip(server), PORT)),
            (AddressKind::Other, nat_address(server)),
        ];
        for (kind, socket) in addresses {
            for segments in [Segments::Full, Segments::Small] {
                let path = Path { address: String::new(), kind, socket, segments };
                if self.test(from, server, &path) == PathFault::None {
                    return Some((kind, segments));
                }
            }
        }
        None
    }
}
