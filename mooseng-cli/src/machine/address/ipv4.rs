//! This machine's IPv4 addresses, from `/proc/net/fib_trie` and `/proc/net/route`. Pure.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::Candidates;

pub(super) fn candidates(fib_trie: &str, route_table: &str) -> Candidates {
    let routes: Vec<Route<'_>> = route_table.lines().filter_map(Route::parse).collect();
    // The uplink is the default route (mask 0) with the lowest metric.
    let uplink = routes.iter().filter(|route| route.mask == 0).min_by_key(|route| route.metric);
    let mut candidates = Candidates { has_default_route: uplink.is_some(), ..Candidates::default() };
    for address in local_addresses(fib_trie) {
        candidates.all.push(address.into());
        let is_on_uplink = |route: &Route<'_>| {
            uplink.is_some_and(|uplink| uplink.device == route.device) && route.leads_directly_to(address)
        };
        if routes.iter().any(is_on_uplink) {
            candidates.preferred.push(address.into());
        }
    }
    candidates
}

/// In `/proc/net/fib_trie`, a line `/32 host LOCAL` follows each address of the machine.
fn local_addresses(fib_trie: &str) -> Vec<Ipv4Addr> {
    let mut found = BTreeSet::new();
    let mut last = None;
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

    fn leads_directly_to(&self, address: Ipv4Addr) -> bool {
        self.mask != 0
            && self.gateway == 0
            && u32::from_ne_bytes(address.octets()) & self.mask == self.destination
    }
}
