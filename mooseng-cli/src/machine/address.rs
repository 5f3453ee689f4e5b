//! Finds and checks the addresses at which other machines reach this one. Nothing is sent.

mod ipv4;
mod ipv6;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use anyhow::{Context as _, bail, ensure};
use mooseng_env::host;
use mooseng_types::address::Address;

use crate::output;

/// The addresses of one family that the machine could announce.
#[derive(Default)]
struct Candidates {
    all: Vec<IpAddr>,
    /// The best of those on the device of the default route.
    preferred: Vec<IpAddr>,
    has_default_route: bool,
}

/// Returns the address of the first machine of a cluster, without a port; the loopback address if it has no other.
pub(crate) fn own() -> anyhow::Result<Address> {
    let read = |path| {
        std::fs::read_to_string(path)
            .with_context(|| format!("read {path} (or give the address with --address)"))
    };
    let ipv4 = ipv4::candidates(&read("/proc/net/fib_trie")?, &read("/proc/net/route")?);
    without_port(choose(ipv4, &ipv6_table("if_inet6"), &ipv6_table("ipv6_route"))?)
}

/// A kernel without IPv6 has no such tables.
fn ipv6_table(name: &str) -> String {
    std::fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default()
}

fn without_port(ip: IpAddr) -> anyhow::Result<Address> {
    Ok(Address::parse(&ip.to_string(), 0)?)
}

/// Chooses the only address, or else the one on the default route.
fn choose(ipv4: Candidates, ipv6_addresses: &str, ipv6_routes: &str) -> anyhow::Result<IpAddr> {
    let assigned = ipv6::assigned(ipv6_addresses);
    let ipv6 = ipv6::candidates(&assigned, ipv6_routes);
    // A machine on an IPv6 network may still have IPv4 addresses, such as that of a bridge for containers.
    let is_on_ipv6_network = !ipv4.has_default_route && ipv6.has_default_route && !ipv6.all.is_empty();
    let family = if ipv4.all.is_empty() || is_on_ipv6_network { ipv6 } else { ipv4 };
    match (&family.all[..], &family.preferred[..]) {
        // There is no candidate. If an IPv6 address was rejected, the error says why.
        ([], _) => {
            match assigned.iter().find_map(|entry| Some((entry.address, entry.reason_not_to_announce()?))) {
                Some((address, flaw)) => {
                    bail!(
                        "the address {address} is {flaw}: give this machine a lasting one, or choose one with --address"
                    )
                }
                None => Ok(Ipv4Addr::LOCALHOST.into()),
            }
        }
        (&[only], _) | (_, &[only]) => Ok(only),
        (all, _) => {
            let all: Vec<String> = all.iter().map(ToString::to_string).collect();
            bail!("this machine has the addresses {}: choose one with --address", all.join(", "))
        }
    }
}

/// Returns the address of a further machine of a cluster, without a port. That is its source address toward one of
/// `contacts` or `masters`, and a loopback address only if all of the cluster's `masters` have one.
pub(crate) fn in_cluster(masters: &[String], contacts: &[String]) -> anyhow::Result<Address> {
    let masters_parsed: Vec<Address> =
        masters.iter().filter_map(|text| Address::parse(text, 0).ok()).collect();
    let is_on_one_machine = masters_parsed.iter().all(Address::is_loopback);
    let mut has_route = false;
    for peer in contacts.iter().chain(masters).flat_map(|peer| host::resolve(peer).unwrap_or_default()) {
        let Ok(source) = source_toward(peer) else { continue };
        has_route = true;
        let lasting = match source {
            _ if source.is_loopback() && is_on_one_machine => Some(source),
            _ if source.is_loopback() => None,
            IpAddr::V4(_) => Some(source),
            IpAddr::V6(source) => {
                ipv6::stable_address(&ipv6::assigned(&ipv6_table("if_inet6")), source).map(IpAddr::from)
            }
        };
        if let Some(ip) = lasting {
            return without_port(ip);
        }
    }
    // A master's name may lead to this machine. Debian maps a machine's own name to 127.0.1.1, which the loop has
    // rejected, but the other machines resolve it to its real address, so the name can be announced.
    if let Some(master) = own_among(&masters_parsed) {
        return Ok(master.with_port(0));
    }
    let peers = if contacts.is_empty() { masters } else { contacts }.join(", ");
    ensure!(
        has_route,
        "this machine has no route to {peers}: check the network, or name a master with --master"
    );
    bail!(
        "this machine reaches {peers} only from a loopback, link-local or temporary address: give its own with --address"
    )
}

/// Returns the source address that the kernel chooses for a peer. Connecting a UDP socket sends nothing.
fn source_toward(peer: SocketAddr) -> io::Result<IpAddr> {
    let any = if peer.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip().to_canonical())
}

/// Returns the first of these addresses by which other machines reach this one. The kernel's tables decide, because with
/// `ip_nonlocal_bind` a socket can be bound to any address.
pub(crate) fn own_among(addresses: &[Address]) -> Option<&Address> {
    let fib_trie = std::fs::read_to_string("/proc/net/fib_trie").unwrap_or_default();
    let mut own = ipv4::candidates(&fib_trie, "").all;
    own.extend(ipv6::assigned(&ipv6_table("if_inet6")).iter().map(|entry| IpAddr::from(entry.address)));
    let is_own = |socket: &SocketAddr| socket.ip().is_loopback() || own.contains(&socket.ip());
    let leads_here =
        |address: &Address| host::resolve(&address.to_string()).unwrap_or_default().iter().any(is_own);
    addresses.iter().find(|address| !address.is_loopback() && leads_here(address))
}

/// Fails unless an address, or one of the addresses of a name, belongs to this machine.
pub(crate) fn check_own(address: &Address) -> anyhow::Result<()> {
    let name = address.host();
    let found =
        host::resolve(&address.with_port(0).to_string()).with_context(|| format!("look up {name}"))?;
    ensure!(
        found.into_iter().any(|socket| UdpSocket::bind(socket).is_ok()),
        "{name} is not an address of this machine; `ip address` lists them"
    );
    Ok(())
}

/// Refuses an address that no other machine could use, and warns of one that will not last.
pub(crate) fn check_announced(address: &Address) -> anyhow::Result<()> {
    ensure!(!address.is_wildcard(), "must name this machine");
    let Some(IpAddr::V6(ip)) = address.ip() else { return Ok(()) };
    if ip.is_unicast_link_local() {
        ensure!(
            address.host().contains('%'),
            "is link-local: give a global address, or a unique local one such as fd00::1"
        );
        output::note(&format!(
            "only machines whose interface has the same number can reach {}",
            address.host()
        ));
    }
    let table = ipv6_table("if_inet6");
    let entry = ipv6::assigned(&table).into_iter().find(|entry| entry.address == ip);
    if let Some(flaw) = entry.and_then(|entry| entry.reason_not_to_announce()) {
        output::note(&format!("the address {ip} is {flaw}; a server needs one that lasts"));
    }
    Ok(())
}

/// Whether other machines may connect to this one over IPv6 when they are given this address.
pub(crate) fn may_be_ipv6(address: &Address) -> bool {
    if let Some(ip) = address.ip() {
        return ip.is_ipv6();
    }
    // The name may resolve to a loopback address here, and to any of the machine's addresses elsewhere.
    let has_ipv6 = !ipv6::assigned(&ipv6_table("if_inet6")).is_empty();
    has_ipv6 || host::resolve(&address.to_string()).is_ok_and(|found| found.iter().all(SocketAddr::is_ipv6))
}
