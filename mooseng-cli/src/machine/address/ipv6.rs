//! This machine's IPv6 addresses, from `/proc/net/if_inet6` and `/proc/net/ipv6_route`. Pure.

use std::net::Ipv6Addr;

use super::Candidates;

/// The flags of an address, from `linux/if_addr.h`.
const TEMPORARY: u32 = 0x01;
const DUPLICATE: u32 = 0x08;
const DEPRECATED: u32 = 0x20;
const TENTATIVE: u32 = 0x40;
const PERMANENT: u32 = 0x80;
/// The flag of a route that leads nowhere, from `linux/route.h`.
const REJECT: u32 = 0x200;

/// A line of `/proc/net/if_inet6`.
pub(super) struct Assigned<'a> {
    pub(super) address: Ipv6Addr,
    flags: u32,
    device: &'a str,
}

impl<'a> Assigned<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let [address, _index, _prefix, _scope, flags, device] =
            line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let address = u128::from_str_radix(address, 16).ok()?.into();
        Some(Self { address, flags: u32::from_str_radix(flags, 16).ok()?, device })
    }

    /// Returns why a server should not announce the address.
    pub(super) fn reason_not_to_announce(&self) -> Option<&'static str> {
        let flaws = [
            (DUPLICATE, "in use by another machine"),
            (TENTATIVE, "still being checked for duplicates"),
            (TEMPORARY, "temporary"),
            (DEPRECATED, "deprecated"),
        ];
        flaws.into_iter().find(|(flag, _)| self.flags & flag != 0).map(|(_, flaw)| flaw)
    }
}

/// Returns the addresses that are neither on loopback nor link-local.
pub(super) fn assigned(table: &str) -> Vec<Assigned<'_>> {
    let all = table.lines().filter_map(Assigned::parse);
    all.filter(|entry| !entry.address.is_loopback() && !entry.address.is_unicast_link_local()).collect()
}

pub(super) fn candidates(assigned: &[Assigned<'_>], route_table: &str) -> Candidates {
    let uplink = route_table.lines().filter_map(default_route).min().map(|(_, device)| device);
    let lasting: Vec<_> = assigned.iter().filter(|entry| entry.reason_not_to_announce().is_none()).collect();
    let mut preferred = lasting.clone();
    preferred.retain(|entry| Some(entry.device) == uplink);
    // An address that a router has given changes with the router's prefix, so a permanent one is better.
    if preferred.iter().any(|entry| entry.flags & PERMANENT != 0) {
        preferred.retain(|entry| entry.flags & PERMANENT != 0);
    }
    Candidates {
        all: lasting.iter().map(|entry| entry.address.into()).collect(),
        preferred: preferred.iter().map(|entry| entry.address.into()).collect(),
        has_default_route: uplink.is_some(),
    }
}

/// Returns the metric and the device, if a line of `/proc/net/ipv6_route` is a default route.
fn default_route(line: &str) -> Option<(u32, &str)> {
    // The second field is the length of the destination's prefix, which is 0 for a default route.
    let [_, "00", _, _, _, metric, _, _, flags, device] = line.split_whitespace().collect::<Vec<_>>()[..]
    else {
        return None;
    };
    if u32::from_str_radix(flags, 16).ok()? & REJECT != 0 {
        return None;
    }
    Some((u32::from_str_radix(metric, 16).ok()?, device))
}

/// Returns the address to announce instead of a connection's source address, for which the kernel prefers a temporary
/// one: the most similar address of the same device that lasts.
pub(super) fn stable_address(assigned: &[Assigned<'_>], source: Ipv6Addr) -> Option<Ipv6Addr> {
    let device = assigned.iter().find(|entry| entry.address == source)?.device;
    let siblings =
        assigned.iter().filter(|entry| entry.device == device && entry.reason_not_to_announce().is_none());
    // The longer the common prefix of two addresses, the smaller their XOR.
    siblings.map(|entry| entry.address).min_by_key(|address| address.to_bits() ^ source.to_bits())
}
