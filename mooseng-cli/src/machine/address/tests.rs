//! Tests of the choice of an address, from the kernel's tables.

use std::net::Ipv6Addr;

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

/// Takes an address, its flags and its device.
fn if_inet6(addresses: &[(&str, u32, &str)]) -> String {
    let line = |(address, flags, device): &(&str, u32, &str)| {
        format!("{:032x} 02 40 00 {flags:02x} {device:>8}\n", address.parse::<Ipv6Addr>().unwrap().to_bits())
    };
    [("::1", 0x80, "lo"), ("fe80::1", 0x80, "eth0")].iter().chain(addresses).map(line).collect()
}

fn ipv6_default_route(device: &str) -> String {
    let zero = "0".repeat(32);
    let line = |metric, flags, device| {
        format!("{zero} 00 {zero} 00 {zero} {metric} 00000001 00000000 {flags} {device}\n")
    };
    line("00000000", "00200200", "lo") + &line("00000400", "00000003", device)
}

fn chosen(
    addresses: &[&str],
    routes: &str,
    ipv6_addresses: &[(&str, u32, &str)],
    ipv6_routes: &str,
) -> String {
    match choose(ipv4::candidates(&trie(addresses), routes), &if_inet6(ipv6_addresses), ipv6_routes) {
        Ok(address) => address.to_string(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn address_is_the_only_one_or_that_of_the_default_route() {
    assert_eq!(chosen(&["127.0.0.1"], "", &[], ""), "127.0.0.1");
    assert_eq!(chosen(&["127.0.0.1", "169.254.1.1", "10.0.0.5"], "", &[], ""), "10.0.0.5");
    let direct = route("docker0", [172, 17, 0, 0], [0; 4], [255, 255, 0, 0])
        + &route("eth0", [192, 168, 1, 0], [0; 4], [255, 255, 255, 0]);
    let both = ["172.17.0.1", "192.168.1.7"];
    assert!(chosen(&both, &direct, &[], "").contains("172.17.0.1, 192.168.1.7: choose one with --address"));
    let routes = direct + &route("eth0", [0; 4], [192, 168, 1, 1], [0; 4]);
    assert_eq!(chosen(&both, &routes, &[], ""), "192.168.1.7");
}

#[test]
fn ipv4_is_preferred_unless_only_ipv6_has_a_default_route() {
    let own = [("fd00::5", 0x80, "eth0")];
    let uplink = ipv6_default_route("eth0");
    assert_eq!(chosen(&["127.0.0.1"], "", &own, ""), "fd00::5");
    assert_eq!(chosen(&["10.0.0.5"], "", &own, ""), "10.0.0.5");
    assert_eq!(chosen(&["172.17.0.1"], "", &own, &uplink), "fd00::5");
    assert_eq!(
        chosen(&["10.0.0.5"], &route("eth0", [0; 4], [10, 0, 0, 1], [0; 4]), &own, &uplink),
        "10.0.0.5"
    );
}

#[test]
fn only_a_lasting_ipv6_address_is_chosen() {
    let passing = [("fd00::a", 0x01, "eth0"), ("fd00::b", 0x20, "eth0"), ("fd00::c", 0xc0, "eth0")];
    assert!(chosen(&[], "", &passing, "").contains("fd00::a is temporary"));
    let mut all = [&passing[..], &[("fd00::1:0", 0, "eth0")]].concat();
    assert_eq!(chosen(&[], "", &all, ""), "fd00::1:0");
    all.extend([("fd01::1", 0x80, "eth0"), ("fd00::d", 0x80, "eth1")]);
    assert!(chosen(&[], "", &all, "").contains("choose one with --address"));
    assert_eq!(chosen(&[], "", &all, &ipv6_default_route("eth0")), "fd01::1");

    let table = if_inet6(&all);
    let stable_address =
        |source: &str| ipv6::stable_address(&ipv6::assigned(&table), source.parse().unwrap());
    assert_eq!(stable_address("fd00::a"), "fd00::1:0".parse().ok());
    assert_eq!(stable_address("fd01::1"), "fd01::1".parse().ok());
    assert_eq!(stable_address("fe80::1"), None);
}
