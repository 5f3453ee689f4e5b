//! The cluster of a seed in which each server and each of the two mounts has a host of its own.
//!
//! The administrator, the auditor's mount, the library and the S3 gateway run on the switch.

use std::fmt::Write as _;
use std::fs::{self, Permissions};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::driver::STEP_LIMIT;
use super::run::{MOUNT_NAMES, SERVERS, original_servers};
use super::swarm::{Element, Swarm};
use crate::cluster::{Cluster, Options};
use crate::network::{Family, NameServer, NameService, Namespace, Network, Subnet};
use crate::random::Random;
use crate::tree::hex;
use crate::{mounts, shell, status, wait};

pub(super) const MASTERS: [&str; 3] = ["master-1", "master-2", "master-3"];
pub(super) const MASTER_PORT: u16 = 9421;
pub(super) const SERVER_PORT: u16 = 9422;
pub(super) const GATEWAY_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9440);
/// The domain of all names.
pub(super) const DOMAIN: &str = ".model.test";
/// The hosts for the servers that adopt disks.
const SPARE_SERVERS: u32 = 3;
/// With NAT, this host forwards a port to each server, and the second mount has no other way to them.
const ROUTER: &str = "router";
const FIRST_FORWARDED_PORT: u16 = 19_001;

pub(super) struct Hosts {
    pub(super) network: Network,
    swarm: Swarm,
    options: Options,
    name_server: NameServer,
    cluster_id: String,
    /// The masters and all chunkservers, including the spare ones.
    servers: Vec<String>,
}

impl Hosts {
    /// Returns why this machine cannot have such hosts.
    pub(super) fn obstacle() -> Option<String> {
        if let Some(missing) = ["ip", "nft", "nsenter", "tc"].iter().find(|name| !shell::has_program(name)) {
            return Some(format!("{missing} is missing"));
        }
        Namespace::create().err().map(|error| format!("{error:#}"))
    }

    pub(super) fn create(options: &Options, swarm: &Swarm) -> Result<Self> {
        let family = if swarm.has(Element::Ipv6) { Family::Ipv6 } else { Family::Ipv4 };
        let spares = if swarm.has(Element::Adoption) { SPARE_SERVERS } else { 0 };
        let mut servers = MASTERS.map(String::from).to_vec();
        servers.extend((1..=SERVERS + spares).map(|number| format!("chunkserver-{number}")));
        let mut hosts = Self {
            network: Network::create(family)?,
            swarm: swarm.clone(),
            options: options.clone(),
            name_server: NameServer::default(),
            cluster_id: hex(&Random::seeded(swarm.seed).bytes(16)),
            servers: servers.clone(),
        };
        for name in servers.iter().map(String::as_str).chain(MOUNT_NAMES) {
            let subnets = hosts.subnets(name);
            hosts.network.add_host(name, &subnets)?;
        }
        if swarm.has(Element::Nat) {
            hosts.network.add_host(ROUTER, &[Subnet::Public, Subnet::Outside])?;
        }
        if swarm.has(Element::Names) {
            hosts.name_server.serve("switch", &hosts.network.switch)?;
            for (name, host) in hosts.network.hosts() {
                hosts.name_server.serve(name, &host.namespace)?;
            }
        }
        hosts.announce_addresses()?;
        Ok(hosts)
    }

    /// Returns the subnets of a server or a mount. The first is the one between clients and servers.
    pub(super) fn subnets(&self, host: &str) -> Vec<Subnet> {
        if host == MOUNT_NAMES[1] && self.swarm.has(Element::Nat) {
            vec![Subnet::Outside]
        } else if !MOUNT_NAMES.contains(&host) && self.swarm.has(Element::StorageNetwork) {
            vec![Subnet::Public, Subnet::Storage]
        } else {
            vec![Subnet::Public]
        }
    }

    /// Returns the host from which the servers see a mount's packets come.
    pub(super) fn apparent_source<'a>(&self, mount: &'a str) -> &'a str {
        if self.subnets(mount) == [Subnet::Outside] { ROUTER } else { mount }
    }

    /// Whether a text has the name or an address of a host.
    pub(super) fn is_named(&self, host: &str, text: &str) -> bool {
        let addresses = self.network.hosts()[host].addresses.values();
        text.contains(host) || addresses.map(ToString::to_string).any(|address| text.contains(&address))
    }

    pub(super) fn set_name_service(&self, host: &str, service: NameService) {
        self.name_server.set_service(host, service);
    }

    /// Changes a host's address, and tells only the name server and the router.
    pub(super) fn renumber(&mut self, host: &str, subnet: Subnet) -> Result<()> {
        self.network.renumber(host, subnet)?;
        self.announce_addresses()
    }

    fn announce_addresses(&self) -> Result<()> {
        for (name, host) in self.network.hosts() {
            for (subnet, address) in &host.addresses {
                self.name_server.publish(&host_name(name, *subnet), *address);
            }
        }
        if self.swarm.has(Element::Nat) { self.configure_router() } else { Ok(()) }
    }

    /// The router drops what it does not forward, so that the first address of each server is silent.
    fn configure_router(&self) -> Result<()> {
        let router = self.network.host(ROUTER)?;
        let outside = router.address(Subnet::Outside)?;
        let family = self.network.family.keyword();
        let mut forwards = String::new();
        for server in &self.servers {
            let target = SocketAddr::new(self.network.host(server)?.address(Subnet::Public)?, port(server));
            let forwarded = self.forwarded_port(server)?;
            write!(forwards, "{family} daddr {outside} tcp dport {forwarded} dnat to {target}; ")?;
        }
        let rules = format!(
            "flush ruleset
             table {family} router {{
                 chain arrive {{ type nat hook prerouting priority -100; {forwards} }}
                 chain pass {{ type filter hook forward priority 0; policy drop; ct status dnat accept; }}
                 chain leave {{ type nat hook postrouting priority 100; oifname public masquerade; }}
             }}"
        );
        let version = if outside.is_ipv4() { 4 } else { 6 };
        let forwarding = format!("/proc/sys/net/ipv{version}/conf/all/forwarding");
        router.namespace.run(&format!("echo 1 >{forwarding}; echo '{rules}' | nft -f -"))?;
        self.network.host(MOUNT_NAMES[1])?.namespace.run(&format!("ip route replace default via {outside}"))
    }

    fn forwarded_port(&self, server: &str) -> Result<u16> {
        let position = self.servers.iter().position(|name| name == server).context("no such server")?;
        Ok(FIRST_FORWARDED_PORT + position as u16)
    }

    /// Returns `HOST:PORT` for a server in a subnet.
    fn endpoint(&self, server: &str, subnet: Subnet) -> Result<String> {
        let (host, port) = match subnet {
            Subnet::Outside => (ROUTER, self.forwarded_port(server)?),
            Subnet::Public | Subnet::Storage => (server, port(server)),
        };
        if self.swarm.has(Element::Names) {
            return Ok(format!("{}:{port}", host_name(host, subnet)));
        }
        Ok(SocketAddr::new(self.network.host(host)?.address(subnet)?, port).to_string())
    }

    fn master_endpoints(&self, subnet: Subnet) -> Result<Vec<String>> {
        MASTERS.iter().map(|master| self.endpoint(master, subnet)).collect()
    }

    /// Starts all that `mooseng up` would. The calling thread must be on the switch.
    pub(super) fn start_cluster(&self) -> Result<Cluster> {
        let namespaces =
            self.network.hosts().iter().map(|(name, host)| (name.clone(), host.namespace.clone()));
        let mut cluster = Cluster::on_hosts(&self.options, namespaces.collect())?;
        self.write_keys_and_layout(&cluster)?;
        for (id, master) in (1..).zip(MASTERS) {
            self.configure_master(&cluster, master, id)?;
            cluster.restart(master)?;
        }
        for server in original_servers() {
            self.configure_chunkserver(&cluster, &server)?;
            cluster.restart(&server)?;
        }
        status::wait_in_sync(STEP_LIMIT, || cluster.mooseng(&[])).with_context(|| cluster.log_tails())?;
        self.configure_mount(&cluster, "mount", Subnet::Public)?;
        for mount in MOUNT_NAMES {
            self.configure_mount(&cluster, mount, self.subnets(mount)[0])?;
        }
        fs::create_dir_all(cluster.mount_point())?;
        cluster.restart("mount")?;
        wait::until(STEP_LIMIT, "the auditor's mount", || Ok(mounts::is_mounted(cluster.mount_point())))?;
        if self.swarm.has(Element::S3) {
            start_gateway(&mut cluster)?;
        }
        Ok(cluster)
    }

    /// Writes the files by which `mooseng --data` finds the cluster.
    fn write_keys_and_layout(&self, cluster: &Cluster) -> Result<()> {
        let key = cluster.data().join("cluster.key");
        fs::write(&key, hex(&Random::seeded(!self.swarm.seed).bytes(32)))?;
        fs::set_permissions(&key, Permissions::from_mode(0o600))?;
        shell::make_keys(&self.options.binary, cluster.data())?;
        let mut layout = format!("cluster_id = {:?}\ncopies = 2\n", self.cluster_id);
        for server in MASTERS.map(String::from).into_iter().chain(original_servers()) {
            let table = if is_master(&server) { "masters" } else { "chunkservers" };
            let address = self.endpoint(&server, Subnet::Public)?;
            write!(layout, "[[{table}]]\nname = {server:?}\naddress = {address:?}\n")?;
        }
        Ok(fs::write(cluster.data().join("cluster.toml"), layout)?)
    }

    /// Returns the keys that masters and chunkservers have in common.
    fn server_keys(&self, data: &Path, server: &str) -> Result<String> {
        let wildcard = match self.network.family {
            Family::Ipv4 => "*",
            Family::Ipv6 => "[::]",
        };
        let mut text = format!("name = {server:?}\ncluster_id = {:?}\n", self.cluster_id);
        writeln!(text, "data = {:?}\nkey_file = {:?}", data.join(server), data.join("cluster.key"))?;
        writeln!(text, "listen = \"{wildcard}:{}\"", port(server))?;
        writeln!(text, "advertise = {:?}", self.endpoint(server, Subnet::Public)?)?;
        if self.swarm.has(Element::StorageNetwork) {
            writeln!(text, "storage_address = {:?}", self.endpoint(server, Subnet::Storage)?)?;
        }
        if self.swarm.has(Element::Nat) {
            writeln!(text, "other_addresses = [{:?}]", self.endpoint(server, Subnet::Outside)?)?;
        }
        Ok(text)
    }

    fn configure_master(&self, cluster: &Cluster, master: &str, id: u64) -> Result<()> {
        let mut text = self.server_keys(cluster.data(), master)?;
        writeln!(text, "id = {id}")?;
        for (id, peer) in (1..).zip(MASTERS) {
            let address = self.endpoint(peer, Subnet::Public)?;
            writeln!(text, "[[peers]]\nid = {id}\nname = {peer:?}\naddress = {address:?}")?;
        }
        write_config(cluster, master, &text)
    }

    pub(super) fn configure_chunkserver(&self, cluster: &Cluster, server: &str) -> Result<()> {
        let mut text = self.server_keys(cluster.data(), server)?;
        writeln!(text, "disks = [{:?}]", cluster.data().join(server).join("disk"))?;
        writeln!(text, "masters = {:?}", self.master_endpoints(Subnet::Public)?)?;
        write_config(cluster, server, &text)
    }

    fn configure_mount(&self, cluster: &Cluster, mount: &str, subnet: Subnet) -> Result<()> {
        let mut text = format!("name = {mount:?}\ncluster_id = {:?}\n", self.cluster_id);
        writeln!(text, "masters = {:?}", self.master_endpoints(subnet)?)?;
        writeln!(text, "mount_point = {:?}", cluster.mount_point())?;
        writeln!(text, "client_key_file = {:?}", cluster.data().join("client.key"))?;
        writeln!(text, "allow_other = true\nlocal_reads = false")?;
        write_config(cluster, mount, &text)
    }
}

pub(super) fn is_master(host: &str) -> bool {
    MASTERS.contains(&host)
}

fn port(server: &str) -> u16 {
    if is_master(server) { MASTER_PORT } else { SERVER_PORT }
}

fn host_name(host: &str, subnet: Subnet) -> String {
    format!("{host}.{subnet}{DOMAIN}")
}

fn write_config(cluster: &Cluster, daemon: &str, text: &str) -> Result<()> {
    fs::create_dir_all(cluster.data().join(daemon))?;
    Ok(fs::write(cluster.config(daemon), text)?)
}

fn start_gateway(cluster: &mut Cluster) -> Result<()> {
    let cluster_key = cluster.data().join("cluster.key");
    let key = cluster.data().join("gateway.key");
    shell::stdout(cluster.mooseng(&["key", "s3", "--from"]).arg(cluster_key).arg("--to").arg(&key))?;
    let mut text = format!("listen = \"{GATEWAY_ADDRESS}\"\nmetrics_listen = \"\"\n");
    writeln!(text, "client_config = {:?}\ngateway_key_file = {key:?}", cluster.config("mount"))?;
    write_config(cluster, "s3", &text)?;
    cluster.restart("s3")?;
    wait::until(STEP_LIMIT, "the S3 gateway", || Ok(TcpStream::connect(GATEWAY_ADDRESS).is_ok()))
}
