//! One way to reach a server.

use std::io;
use std::net::SocketAddr;

use crate::net::Socket;
use crate::schema::PathFault;

/// Which of a server's addresses a path leads to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AddressKind {
    /// The first address.
    First,
    /// The address on the storage network, for a node that prefers it.
    Storage,
    /// Any other.
    Other,
}

/// The size of the TCP segments on a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Segments {
    /// As large as the interfaces of both ends allow.
    Full,
    /// Small enough for a path that drops large packets.
    Small,
}

/// A socket address of a server, and how to use it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Path {
    /// The address as the server states it, which may have a host name.
    pub address: String,
    /// Which of the server's addresses that is.
    pub kind: AddressKind,
    /// Where it leads.
    pub socket: SocketAddr,
    /// The segments to use.
    pub segments: Segments,
}

impl Path {
    /// Whether the path stays within this machine, so that no network can break it.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.socket.ip().to_canonical().is_loopback()
    }

    /// Starts a non-blocking connect, like [`Socket::dial`].
    pub fn dial(&self) -> io::Result<Socket> {
        match self.segments {
            Segments::Full => Socket::dial(self.socket),
            Segments::Small => Socket::dial_with_small_segments(self.socket),
        }
    }
}

impl PathFault {
    /// Whether a path with this result carries data.
    #[must_use]
    pub fn is_usable(self) -> bool {
        matches!(self, Self::None | Self::NeedsSmallSegments)
    }

    /// Describes the fault in a few words.
    #[must_use]
    pub fn cause(self) -> &'static str {
        match self {
            Self::None => "ok",
            Self::NoAnswer => "no answer",
            Self::Refused => "connection refused",
            Self::NoRoute => "no route to the host",
            Self::Silent => "no reply to the handshake",
            Self::OtherPeer => "handshake refused",
            Self::Stalls => "only short messages pass",
            Self::NeedsSmallSegments => "large packets are lost",
            Self::NameUnresolved => "name lookup fails",
            Self::NameSlow => "name lookup is slow",
        }
    }

    /// Returns what an administrator should do about the fault.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Self::None => "",
            Self::NoAnswer => {
                "Open this TCP port in the firewalls on the path, and check that the host is up."
            }
            Self::Refused => {
                "Start the daemon, make it listen on this address, or open the port in its host's firewall."
            }
            Self::NoRoute => {
                "Check the routes, the link and the firewall of both hosts, and that the address is current."
            }
            Self::Silent => "Check whether the daemon hangs or is overloaded, and the MTU along the path.",
            Self::OtherPeer => {
                "Check that the address leads to this server, and the clocks and certificates of both hosts."
            }
            Self::Stalls | Self::NeedsSmallSegments => {
                "Give both hosts and every switch port, router and tunnel between them the same MTU."
            }
            Self::NameUnresolved => {
                "Repair the name servers in /etc/resolv.conf, or add the name to DNS or /etc/hosts."
            }
            Self::NameSlow => "Repair or remove the name server in /etc/resolv.conf that does not answer.",
        }
    }
}
