//! This machine's name, and the lookup of host names.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};

/// Returns the host name up to its first dot, in lower case.
#[must_use]
pub fn name() -> String {
    let system = rustix::system::uname();
    let full = system.nodename().to_string_lossy().to_ascii_lowercase();
    let short = full.split('.').next().filter(|name| !name.is_empty() && *name != "(none)");
    short.unwrap_or("localhost").to_owned()
}

/// Looks up `host:port`, and returns at least one address. IPv4 addresses come first, so that a server that listens on a
/// name and its callers make the same choice. The call may block for as long as the system's resolver waits.
pub fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    let mut found: Vec<_> = address.to_socket_addrs()?.collect();
    found.sort_by_key(SocketAddr::is_ipv6);
    if found.is_empty() { Err(io::ErrorKind::AddrNotAvailable.into()) } else { Ok(found) }
}
