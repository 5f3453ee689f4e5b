//! Identifies the machine on which a server runs, so that the masters count its servers as one host.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;

use mooseng_types::address::Address;

/// Returns a number that all servers of this machine share until it boots again, or 0 if it cannot be known. The server
/// announces `advertised` and listens on `bound`.
pub(crate) fn id(advertised: &str, bound: SocketAddr) -> u64 {
    // Unlike `/etc/machine-id` and the host name, the boot id differs between copies of one image.
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let Ok(boot) = u128::from_str_radix(&boot.trim().replace('-', ""), 16) else { return 0 };
    let Ok(network) = std::fs::metadata("/proc/self/ns/net") else { return 0 };
    let simulated = simulated_host(advertised, bound).map_or(0, u32::from);
    // The inode numbers of namespaces have 32 bits.
    (boot >> 64) as u64 ^ boot as u64 ^ network.ino() ^ (u64::from(simulated) << 32)
}

/// Returns the loopback address, other than that of `localhost`, by which a server poses as a host of its own. No other
/// machine can reach such a server. A name is not looked up, because many systems map their own to 127.0.1.1.
fn simulated_host(advertised: &str, bound: SocketAddr) -> Option<Ipv4Addr> {
    let announced = Address::parse(advertised, 0).ok().and_then(|address| address.ip());
    match announced.unwrap_or(bound.ip()).to_canonical() {
        IpAddr::V4(ip) if ip.is_loopback() && ip != Ipv4Addr::LOCALHOST => Some(ip),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id_of(advertised: &str, bound: &str) -> u64 {
        id(advertised, bound.parse().unwrap())
    }

    #[test]
    fn all_addresses_of_a_machine_have_one_id() {
        let own = id_of("127.0.0.1:1", "127.0.0.1:1");
        assert_ne!(own, 0);
        for (advertised, bound) in [
            ("localhost:2", "127.0.0.1:2"),
            ("[::1]:2", "[::1]:2"),
            ("moose1:2", "0.0.0.0:2"),
            ("192.0.2.1:2", "192.0.2.1:2"),
            ("[2001:db8::1]:2", "[::]:2"),
        ] {
            assert_eq!(id_of(advertised, bound), own, "{advertised}");
        }
    }

    #[test]
    fn further_loopback_address_is_a_host_of_its_own() {
        let second = id_of("127.0.0.2:1", "127.0.0.2:1");
        assert_ne!(second, id_of("127.0.0.1:1", "127.0.0.1:1"));
        assert_ne!(second, id_of("127.0.0.3:1", "0.0.0.0:1"));
        assert_eq!(second, id_of("second:2", "127.0.0.2:2"));
    }
}
