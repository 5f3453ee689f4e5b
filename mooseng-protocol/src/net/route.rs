//! Routes connections between the regions of `mooseng up --regions` through its delaying proxy.
//!
//! Nodes learn each other's addresses from the masters, so the route is chosen when a connection is dialled. Region `N`
//! has the address `127.0.N.1`, on which the proxy also listens. A process that dials another region connects to the
//! proxy's port at that address instead, from the source address `127.OWN.HIGH.LOW`. The proxy thus learns both regions
//! and the wanted port (`HIGH.LOW`) from the addresses alone, and the stream needs no header.
//!
//! Only a process with [`PROXY_VARIABLE`] in its environment does this, and only for those loopback addresses.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::LazyLock;

/// The environment variable that holds the proxy's address in the process's own region, such as `127.0.2.1:9440`.
pub const PROXY_VARIABLE: &str = "MOOSENG_PROXY";

static PROXY: LazyLock<Option<SocketAddr>> = LazyLock::new(|| {
    let text = std::env::var(PROXY_VARIABLE).ok()?;
    let proxy = text.parse().ok().filter(|proxy| region_of(*proxy).is_some());
    if proxy.is_none() {
        tracing::warn!(value = text, "ignoring {PROXY_VARIABLE}: expected 127.0.REGION.1:PORT");
    }
    proxy
});

/// A connection from one region of a single-machine cluster to a port in another. Regions are numbered from 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Route {
    /// The caller's region.
    pub from: u8,
    /// The target's region.
    pub to: u8,
    port: u16,
}

impl Route {
    /// The loopback address of a region.
    #[must_use]
    pub fn region_address(region: u8) -> Ipv4Addr {
        Ipv4Addr::new(127, 0, region, 1)
    }

    /// The route of a connection to the proxy, from the addresses of its ends; `None` if they encode none.
    #[must_use]
    pub fn decode(source: SocketAddr, proxy: SocketAddr) -> Option<Self> {
        let SocketAddr::V4(source) = source else { return None };
        let [127, from @ 1..=255, high, low] = source.ip().octets() else { return None };
        let route = Self { from, to: region_of(proxy)?, port: u16::from_be_bytes([high, low]) };
        (route.from != route.to && route.port != proxy.port()).then_some(route)
    }

    /// The address that the caller dialled.
    #[must_use]
    pub fn target(self) -> SocketAddr {
        (Self::region_address(self.to), self.port).into()
    }

    /// The source and the destination of a connection to `target` by a process whose region has the proxy address
    /// `proxy`; `None` if the connection is direct.
    #[must_use]
    pub fn encode(proxy: SocketAddr, target: SocketAddr) -> Option<(SocketAddr, SocketAddr)> {
        let from = region_of(proxy)?;
        let to = region_of(target)?;
        let [high, low] = target.port().to_be_bytes();
        let source = (Ipv4Addr::new(127, from, high, low), 0).into();
        (from != to).then(|| (source, SocketAddr::new(target.ip(), proxy.port())))
    }
}

/// This process's proxy address, if it has one.
pub(super) fn proxy() -> Option<SocketAddr> {
    *PROXY
}

fn region_of(address: SocketAddr) -> Option<u8> {
    let SocketAddr::V4(address) = address else { return None };
    let [127, 0, region @ 1..=254, 1] = address.ip().octets() else { return None };
    Some(region)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn route_survives_encoding() {
        for port in [1, 255, 256, 9421, 65_535] {
            let target = SocketAddr::new(Route::region_address(3).into(), port);
            let (source, proxy) = Route::encode(address("127.0.2.1:9440"), target).unwrap();
            assert_eq!(proxy, address("127.0.3.1:9440"));
            let route = Route::decode(source, proxy).unwrap();
            assert_eq!((route.from, route.to, route.target()), (2, 3, target));
        }
    }

    #[test]
    fn only_other_regions_are_proxied() {
        for target in ["127.0.2.1:9421", "127.0.0.1:9421", "10.0.3.1:9421", "127.0.3.2:9421", "[::1]:9421"] {
            assert_eq!(Route::encode(address("127.0.2.1:9440"), address(target)), None, "{target}");
        }
    }

    #[test]
    fn plain_callers_and_loops_have_no_route() {
        for source in ["127.0.0.1:5", "127.3.0.80:5", "127.2.36.224:5"] {
            assert_eq!(Route::decode(address(source), address("127.0.3.1:9440")), None, "{source}");
        }
    }
}
