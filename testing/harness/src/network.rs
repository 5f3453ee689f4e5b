//! Hosts in network namespaces, joined by a switch whose links can fail.
//!
//! The switch is a namespace too, with a bridge for each subnet. Nothing has a route to the machine's own network.

mod name_server;
mod namespace;

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use anyhow::{Context as _, Result};

pub(crate) use self::name_server::{NameServer, NameService};
pub(crate) use self::namespace::Namespace;

/// The links carry jumbo frames. Without `gso_max_segs`, the switch would see many segments as one large packet.
const LINK_OPTIONS: &str = "mtu 9000 gso_max_segs 1";
/// The addresses end in numbers of three digits, so that none is a prefix of another.
const FIRST_NUMBER: u8 = 101;
const SWITCH_NUMBER: u8 = 254;
/// What a change of address adds to a host's number.
const RENUMBERING: u8 = 100;
/// These datagrams keep a link of 2 Mbit/s busy for two seconds.
const BACKLOG_DATAGRAMS: usize = 64;
const BACKLOG_DATAGRAM_BYTES: usize = 8000;
const DISCARD_PORT: u16 = 9;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    Ipv4,
    Ipv6,
}

impl Family {
    /// Returns its name in the rules of `nft`.
    pub(crate) fn keyword(self) -> &'static str {
        match self {
            Self::Ipv4 => "ip",
            Self::Ipv6 => "ip6",
        }
    }

    fn address(self, subnet: Subnet, number: u8) -> IpAddr {
        match self {
            Self::Ipv4 => Ipv4Addr::new(10, 77, subnet as u8, number).into(),
            Self::Ipv6 => Ipv6Addr::new(0xfd77, subnet as u16, 0, 0, 0, 0, 0, number.into()).into(),
        }
    }

    fn prefix_length(self) -> u8 {
        match self {
            Self::Ipv4 => 24,
            Self::Ipv6 => 64,
        }
    }
}

/// Its name is also that of its bridge, and of each host's interface to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subnet {
    /// The only one in which the switch has an address.
    Public = 1,
    Storage = 2,
    /// The far side of a router.
    Outside = 3,
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    FromHost,
    ToHost,
}

/// The bytes that have passed an interface.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Traffic {
    pub(crate) sent: u64,
    pub(crate) received: u64,
}

impl Traffic {
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self { sent: self.sent - earlier.sent, received: self.received - earlier.received }
    }
}

pub(crate) struct Host {
    pub(crate) namespace: Namespace,
    pub(crate) addresses: BTreeMap<Subnet, IpAddr>,
    number: u8,
}

impl Host {
    pub(crate) fn address(&self, subnet: Subnet) -> Result<IpAddr> {
        self.addresses.get(&subnet).copied().with_context(|| format!("the host has no {subnet} address"))
    }

    pub(crate) fn traffic(&self, subnet: Subnet) -> Result<Traffic> {
        let table = fs::read_to_string(format!("/proc/{}/net/dev", self.namespace.pid()))?;
        let label = format!("{subnet}:");
        let row = table.lines().find_map(|line| line.trim_start().strip_prefix(&label));
        let counters: Vec<&str> = row.context("no such interface")?.split_whitespace().collect();
        Ok(Traffic { sent: counters[8].parse()?, received: counters[0].parse()? })
    }

    /// Returns the switch's end of a link.
    fn port(&self, subnet: Subnet) -> String {
        format!("{subnet}{}", self.number)
    }
}

pub(crate) struct Network {
    pub(crate) switch: Namespace,
    pub(crate) family: Family,
    hosts: BTreeMap<String, Host>,
}

impl Network {
    /// Fails without the necessary privileges.
    pub(crate) fn create(family: Family) -> Result<Self> {
        let network = Self { switch: create_namespace(family)?, family, hosts: BTreeMap::new() };
        for subnet in [Subnet::Public, Subnet::Storage, Subnet::Outside] {
            // Without a hardware address of its own, a bridge changes it as ports are added.
            let hardware = format!("02:00:00:00:00:{:02x}", subnet as u8);
            network.switch.run(&format!(
                "ip link add name {subnet} address {hardware} {LINK_OPTIONS} up type bridge mcast_snooping 0"
            ))?;
        }
        let address = family.address(Subnet::Public, SWITCH_NUMBER);
        network.switch.run(&network.assignment(address, Subnet::Public))?;
        Ok(network)
    }

    pub(crate) fn add_host(&mut self, name: &str, subnets: &[Subnet]) -> Result<()> {
        let number = FIRST_NUMBER + self.hosts.len() as u8;
        let mut host = Host { namespace: create_namespace(self.family)?, addresses: BTreeMap::new(), number };
        for subnet in subnets {
            let port = host.port(*subnet);
            let peer = format!("name {subnet} {LINK_OPTIONS} netns {}", host.namespace.pid());
            self.switch.run(&format!(
                "ip link add name {port} {LINK_OPTIONS} master {subnet} up type veth peer {peer}"
            ))?;
            let address = self.family.address(*subnet, number);
            host.namespace
                .run(&format!("ip link set dev {subnet} up; {}", self.assignment(address, *subnet)))?;
            host.addresses.insert(*subnet, address);
        }
        self.hosts.insert(name.to_owned(), host);
        Ok(())
    }

    pub(crate) fn host(&self, name: &str) -> Result<&Host> {
        self.hosts.get(name).with_context(|| format!("there is no host {name}"))
    }

    pub(crate) fn hosts(&self) -> &BTreeMap<String, Host> {
        &self.hosts
    }

    /// Gives a host its second address instead of its first. Its connections fall silent, and its routes are gone.
    pub(crate) fn renumber(&mut self, name: &str, subnet: Subnet) -> Result<()> {
        let address = self.family.address(subnet, self.host(name)?.number + RENUMBERING);
        let script =
            format!("ip address flush dev {subnet} scope global; {}", self.assignment(address, subnet));
        let host = self.hosts.get_mut(name).context("no such host")?;
        host.addresses.insert(subnet, address);
        host.namespace.run(&script)
    }

    pub(crate) fn unplug(&self, name: &str, subnet: Subnet) -> Result<()> {
        self.switch.run(&format!("ip link set dev {} down", self.host(name)?.port(subnet)))
    }

    pub(crate) fn plug(&self, name: &str, subnet: Subnet) -> Result<()> {
        self.switch.run(&format!("ip link set dev {} up", self.host(name)?.port(subnet)))
    }

    /// Limits both directions of a link.
    pub(crate) fn limit(&self, name: &str, subnet: Subnet, bits_per_s: u64) -> Result<()> {
        let host = self.host(name)?;
        let queue = format!("root tbf rate {bits_per_s}bit burst 64kb latency 100ms");
        host.namespace.run(&format!("tc qdisc add dev {subnet} {queue}"))?;
        self.switch.run(&format!("tc qdisc add dev {} {queue}", host.port(subnet)))
    }

    pub(crate) fn lift_limit(&self, name: &str, subnet: Subnet) -> Result<()> {
        let host = self.host(name)?;
        host.namespace.run(&format!("tc qdisc delete dev {subnet} root"))?;
        self.switch.run(&format!("tc qdisc delete dev {} root", host.port(subnet)))
    }

    /// Delays what a host sends, by filling a long queue before its link. No packet is lost.
    pub(crate) fn congest(&self, name: &str, subnet: Subnet, neighbour: &str) -> Result<()> {
        let host = self.host(name)?;
        host.namespace.run(&format!("tc qdisc add dev {subnet} root tbf rate 2mbit burst 16kb limit 4mb"))?;
        let source = host.address(subnet)?;
        let target = self.host(neighbour)?.address(subnet)?;
        host.namespace.within(|| {
            for _ in 0..BACKLOG_DATAGRAMS {
                // The queue counts against a socket's buffer, so a single socket could not fill it.
                let socket = UdpSocket::bind((source, 0))?;
                socket.send_to(&[0; BACKLOG_DATAGRAM_BYTES], (target, DISCARD_PORT))?;
            }
            Ok(())
        })
    }

    /// Undoes [`congest`](Self::congest), and drops what is still queued.
    pub(crate) fn end_congestion(&self, name: &str, subnet: Subnet) -> Result<()> {
        self.host(name)?.namespace.run(&format!("tc qdisc delete dev {subnet} root"))
    }

    /// Makes the switch lose the packets on a link that match an expression of `nft`.
    pub(crate) fn drop_packets(
        &self,
        name: &str,
        subnet: Subnet,
        direction: Direction,
        matching: &str,
    ) -> Result<()> {
        let port = self.host(name)?.port(subnet);
        let (hook, interface) = match direction {
            Direction::FromHost => ("prerouting", "iifname"),
            Direction::ToHost => ("postrouting", "oifname"),
        };
        let chain = format!("type filter hook {hook} priority 0; {interface} {port} {matching} drop;");
        self.switch.run(&format!("echo 'table bridge faults {{ chain {hook} {{ {chain} }}; }}' | nft -f -"))
    }

    /// Undoes all calls of [`drop_packets`](Self::drop_packets).
    pub(crate) fn pass_all_packets(&self) -> Result<()> {
        self.switch.run("nft flush ruleset bridge")
    }

    /// Returns the command that gives an interface an address.
    fn assignment(&self, address: IpAddr, subnet: Subnet) -> String {
        format!("ip address add {address}/{} dev {subnet}", self.family.prefix_length())
    }
}

fn create_namespace(family: Family) -> Result<Namespace> {
    let namespace = Namespace::create()?;
    if family == Family::Ipv6 {
        // The detection of duplicates would make each new address unusable for a second.
        namespace.run("echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad")?;
    }
    Ok(namespace)
}
