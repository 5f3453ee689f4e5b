//! Loopback ports for tests that must know an address before a server listens on it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

/// A TCP port on 127.0.0.1 that the kernel assigns to no other socket while this value exists.
///
/// The port is bound with `SO_REUSEADDR` but does not listen. A server can therefore listen on it, stop and listen
/// again, and connections are refused in between. A port that is bound and then released gives neither guarantee: a
/// parallel test can receive it.
#[derive(Debug)]
pub struct ReservedPort {
    address: SocketAddr,
    _socket: OwnedFd,
}

impl ReservedPort {
    /// Reserves a free port.
    pub fn new() -> io::Result<Self> {
        let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        net::sockopt::set_socket_reuseaddr(&socket, true)?;
        net::bind(&socket, &SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
        Ok(Self { address: net::getsockname(&socket)?.try_into()?, _socket: socket })
    }

    /// Returns the address as `HOST:PORT`.
    #[must_use]
    pub fn address(&self) -> String {
        self.address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn port_accepts_connections_only_while_a_server_listens() {
        let port = ReservedPort::new().unwrap();
        for _ in 0..2 {
            let refused = TcpStream::connect(port.address()).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
            let listener = TcpListener::bind(port.address()).unwrap();
            let client = TcpStream::connect(port.address()).unwrap();
            assert_eq!(listener.accept().unwrap().1, client.local_addr().unwrap());
        }
    }

    /// Linux chooses among about 7,000 ports, so released ports would recur about 28 times here.
    #[test]
    fn kernel_assigns_a_reserved_port_to_no_other_socket() {
        let ports: Vec<_> = (0..100).map(|_| ReservedPort::new().unwrap()).collect();
        let reserved: BTreeSet<_> = ports.iter().map(|port| port.address).collect();
        assert_eq!(reserved.len(), ports.len());
        for _ in 0..2000 {
            let assigned = ReservedPort::new().unwrap().address;
            assert!(!reserved.contains(&assigned), "{assigned}");
        }
    }
}
