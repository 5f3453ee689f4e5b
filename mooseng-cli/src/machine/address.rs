//! Finds the address at which other machines reach this one. Nothing is sent.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use anyhow::{Context as _, bail};

/// Returns the source address of this machine's route to one of `masters`.
pub(crate) fn toward(masters: &[String]) -> anyhow::Result<IpAddr> {
    let source = |master: SocketAddr| {
        let any =
            if master.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(master).and_then(|()| socket.local_addr()).ok()
    };
    let found = masters.iter().filter_map(|master| master.to_socket_addrs().ok()).flatten().find_map(source);
    let masters = masters.join(", ");
    found.map(|address| address.ip()).with_context(|| {
        format!("this machine has no route to {masters}: check the network, or name a master with --master")
    })
}

/// Returns the machine's main IPv4 address; the loopback address if it has no other.
pub(crate) fn own() -> anyhow::Result<IpAddr> {
    let read = |path| {
        std::fs::read_to_string(path)
            .with_context(|| format!("read {path} (or give the address with --address)"))
    };
    choose(&read("/proc/net/fib_trie")?, &read("/proc/net/route")?).map(IpAddr::from)
}

/// Chooses the only address, or else the one in the network of the default route.
fn choose(fib_trie: &str, route_table: &str) -> anyhow::Result<Ipv4Addr> {
    let all = local_addresses(fib_trie);
    let routes: Vec<Route<'_>> = route_table.lines().filter_map(Route::parse).collect();
    let uplink = routes.iter().filter(|route| route.mask == 0).min_by_key(|route| route.metric);
    let is_on_uplink = |address: &&Ipv4Addr| {
        let is_direct = |route: &&Route<'_>| route.mask != 0 && route.gateway == 0;
        let holds =
            |route: &Route<'_>| u32::from_ne_bytes(address.octets()) & route.mask == route.destination;
        routes.iter().filter(is_direct).any(|it| uplink.is_some_and(|up| up.device == it.device) && holds(it))
    };
    match (&all[..], &all.iter().filter(is_on_uplink).collect::<Vec<_>>()[..]) {
        ([], _) => Ok(Ipv4Addr::LOCALHOST),
        (&[only], _) | (_, &[&only]) => Ok(only),
        _ => {
            let all: Vec<String> = all.iter().map(ToString::to_string).collect();
            bail!("this machine has the addresses {}: choose one with --address", all.join(", "))
        }
    }
}

/// In `/proc/net/fib_trie`, a line `/32 host LOCAL` follows each address of the machine.
fn local_addresses(fib_trie: &str) -> Vec<Ipv4Addr> {
    let (mut found, mut last) = (BTreeSet::new(), None);
    for line in fib_trie.lines().map(str::trim) {
        match line.strip_prefix("|-- ") {
            Some(address) => last = address.parse::<Ipv4Addr>().ok(),
            None if line == "/32 host LOCAL" => found.extend(last),
            None => {}
        }
    }
    found.into_iter().filter(|address| !address.is_loopback() && !address.is_link_local()).collect()
}

/// A line of `/proc/net/route`, which shows addresses as native-endian numbers.
struct Route<'a> {
    device: &'a str,
    destination: u32,
    gateway: u32,
    metric: u32,
    mask: u32,
}

impl<'a> Route<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let hex = |at: usize| u32::from_str_radix(fields.get(at)?, 16).ok();
        let metric = fields.get(6)?.parse().ok()?;
        Some(Self { device: fields[0], destination: hex(1)?, gateway: hex(2)?, metric, mask: hex(7)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trie(addresses: &[&str]) -> String {
        let entry = |address| {
            format!("  |-- {address}\n     /32 host LOCAL\n  |-- 10.9.9.255\n     /32 link BROADCAST\n")
        };
        addresses.iter().map(entry).collect::<String>().repeat(2)
    }

    fn route(device: &str, destination: [u8; 4], gateway: [u8; 4], mask: [u8; 4]) -> String {
        let [destination, gateway, mask] = [destination, gateway, mask].map(u32::from_ne_bytes);
        format!("{device}\t{destination:08X}\t{gateway:08X}\t0001\t0\t0\t0\t{mask:08X}\t0\t0\t0\n")
    }

    #[test]
    fn address_is_the_only_one_or_that_of_the_default_route() {
        let chosen = |addresses: &[&str], routes: &str| match choose(&trie(addresses), routes) {
            Ok(address) => address.to_string(),
            Err(error) => error.to_string(),
        };
        assert_eq!(chosen(&["127.0.0.1"], ""), "127.0.0.1");
        assert_eq!(chosen(&["127.0.0.1", "169.254.1.1", "10.0.0.5"], ""), "10.0.0.5");
        let direct = route("docker0", [172, 17, 0, 0], [0; 4], [255, 255, 0, 0])
            + &route("eth0", [192, 168, 1, 0], [0; 4], [255, 255, 255, 0]);
        let both = ["172.17.0.1", "192.168.1.7"];
        assert!(chosen(&both, &direct).contains("172.17.0.1, 192.168.1.7: choose one with --address"));
        assert_eq!(
            chosen(&both, &(direct + &route("eth0", [0; 4], [192, 168, 1, 1], [0; 4]))),
            "192.168.1.7"
        );
    }
}
