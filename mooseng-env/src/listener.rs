//! Opens listening sockets, so that `[::]` means the same on every machine: all IPv4 and all IPv6 addresses.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};

use crate::host;

/// The connections that may wait to be accepted, as in the standard library.
const BACKLOG: i32 = 128;

/// Listens on an address. A kernel without IPv6 listens on `0.0.0.0` instead of `[::]`.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    if address.is_ipv4() || !address.ip().is_unspecified() {
        return TcpListener::bind(address);
    }
    let socket = match net::socket_with(AddressFamily::INET6, SocketType::STREAM, SocketFlags::CLOEXEC, None)
    {
        Err(Errno::AFNOSUPPORT) => return TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())),
        socket => socket?,
    };
    // The default is the sysctl `net.ipv6.bindv6only`.
    sockopt::set_ipv6_v6only(&socket, false)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    net::bind(&socket, &address)?;
    net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// Listens on the first address of `host:port` that is free.
pub fn bind_host(address: &str) -> io::Result<TcpListener> {
    let mut last = io::ErrorKind::AddrNotAvailable.into();
    for candidate in host::resolve(address)? {
        match bind(candidate) {
            Ok(listener) => return Ok(listener),
            Err(error) => last = error,
        }
    }
    Err(last)
}
