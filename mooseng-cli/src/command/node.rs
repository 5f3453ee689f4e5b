//! What `cluster init` and `join` share: the options of a new node, starting its daemons, and the report.

pub(crate) mod addresses;
pub(crate) mod disks;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use clap::{Args, ValueEnum};
use mooseng_chunkserver::local::{FurtherServer, HostConfig};
use mooseng_env::{Clock as _, SystemClock};
use mooseng_protocol::join::Roles;
use mooseng_protocol::pb;
use mooseng_protocol::principal::Role;
use mooseng_types::address::{Address, CHUNKSERVER_PORT, MASTER_PORT};
use mooseng_types::region;
use serde::Serialize;

use self::addresses::{FurtherArgs, check_announced};
use self::disks::LabelledDisk;
use crate::admin::{self, ClusterStatus, Masters};
use crate::exit::Exit;
use crate::machine::GATEWAY;
use crate::machine::Machine;
use crate::machine::location::{FurtherAddresses, Location};
use crate::machine::service::Service;
use crate::machine::setup::Node;
use crate::{output, units};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A role that a machine can take.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum NodeRole {
    /// Stores the metadata
    Master,
    /// Stores file data
    Chunkserver,
    /// Only mounts the file system, as a server also can
    Client,
    /// Serve the files over S3, as a client
    S3,
}

/// Converts the values of `--role`.
pub(crate) fn roles(given: &[NodeRole]) -> anyhow::Result<Roles> {
    let role = |role: &NodeRole| match role {
        NodeRole::Master => Role::Master,
        NodeRole::Chunkserver => Role::Chunkserver,
        NodeRole::Client | NodeRole::S3 => Role::Client,
    };
    Roles::of(given.iter().map(role)).ok_or_else(|| usage("give --role master, chunkserver or client"))
}

pub(crate) fn usage(message: &str) -> anyhow::Error {
    Exit::Usage.error(anyhow!("{message}"))
}

/// The options of a new node.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Address or host name at which the other machines reach this one [default: detected]
    #[arg(long, value_name = "HOST", value_parser = |text: &str| Address::parse(text, 0))]
    address: Option<Address>,
    /// Port of the daemon; with both, the chunkserver takes the next [default: 9421 and 9422]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..65_535))]
    port: Option<u16>,
    #[command(flatten)]
    further: FurtherArgs,
    /// Directory for chunks, empty or from a reinstalled server; repeat it for each disk. Labels may precede it, as in ssd=/mnt/disk1 [default: /var/lib/mooseng/chunks]
    #[arg(long, value_name = "DIR")]
    disk: Vec<PathBuf>,
    /// Labels of all disks, which storage classes match: capital letters or words; repeat it, or use commas
    #[arg(long, alias = "labels", value_name = "LABEL")]
    label: Vec<String>,
    /// Region of this machine
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Wait at most this long for each daemon to serve
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = units::period)]
    timeout: Duration,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

impl NodeArgs {
    /// Describes the node. `detect` finds the machine's address if it is needed and was not given.
    pub(crate) fn node(
        &self,
        machine: &Machine,
        roles: Roles,
        detect: impl FnOnce() -> anyhow::Result<Address>,
    ) -> anyhow::Result<Node> {
        if let Some(Err(error)) = self.region.as_deref().map(region::check_name) {
            return Err(usage(&format!("--region: {error}")));
        }
        if !self.disk.is_empty() && !roles.has(Role::Chunkserver) {
            return Err(usage("--disk needs --role chunkserver"));
        }
        if !self.label.is_empty() && !roles.has(Role::Chunkserver) {
            return Err(usage("--label needs --role chunkserver"));
        }
        let daemons: Vec<Role> = roles.iter().filter(|role| *role != Role::Client).collect();
        self.further.check(&daemons)?;
        if !roles.needs_cluster_key() {
            return Ok(Node { region: self.region.clone(), ..Node::default() });
        }
        let (host, port) = self.host(detect)?;
        let next = port.map(|port| port.saturating_add(roles.has(Role::Master).into()));
        let at = |role, port| {
            if !roles.has(role) {
                return Ok(None);
            }
            Location::new(host.with_port(port), self.further.of(role, &daemons)?).map(Some)
        };
        let mut further_servers = self.servers(machine)?;
        let first = further_servers.remove(0);
        Ok(Node {
            master: at(Role::Master, port.unwrap_or(MASTER_PORT))?,
            chunkserver: at(Role::Chunkserver, next.unwrap_or(CHUNKSERVER_PORT))?,
            disks: first.disks,
            labels: first.labels,
            further_servers,
            region: self.region.clone(),
        })
    }

    fn host(
        &self,
        detect: impl FnOnce() -> anyhow::Result<Address>,
    ) -> anyhow::Result<(Address, Option<u16>)> {
        let host = match &self.address {
            Some(host) => check_announced("--address", host).map(|()| host.clone())?,
            None => detect()?,
        };
        let port = self.port.or(Some(host.port()).filter(|port| *port > 0));
        Ok((host, port))
    }

    /// Returns the location of a gateway, whose port follows those of the node's daemons.
    pub(crate) fn gateway(
        &self,
        node: &Node,
        detect: impl FnOnce() -> anyhow::Result<Address>,
    ) -> anyhow::Result<Location> {
        let (host, port) = self.host(detect)?;
        let port = port.map_or(mooseng_s3::PORT, |port| port.saturating_add(node.daemons().count() as u16));
        Location::new(host.with_port(port), FurtherAddresses::default())
    }

    /// Starts the gateway, and waits until the leader has heard from it.
    pub(crate) fn start_gateway(
        &self,
        machine: &Machine,
        url: String,
        masters: &Masters,
    ) -> anyhow::Result<Daemon> {
        let mut service = Service::start(machine, GATEWAY)?;
        let name = self.wait(&mut service, masters, |status| {
            status
                .reply
                .gateways
                .contains(&url)
                .then(|| "gateway".into())
                .context("it has not called the masters")
        })?;
        Ok(Daemon { name, address: url, further_servers: Vec::new(), service })
    }

    /// Returns the disks and labels of each chunkserver, of which there is at least one.
    fn servers(&self, machine: &Machine) -> anyhow::Result<Vec<FurtherServer>> {
        let default = [machine.default_disk()];
        let typed = if self.disk.is_empty() { &default } else { self.disk.as_slice() };
        let parsed = typed.iter().map(|disk| LabelledDisk::parse(disk, &self.label));
        let servers = disks::divide(parsed.collect::<anyhow::Result<_>>()?)?;
        if servers.len() > HostConfig::SERVERS_MAX {
            let most = HostConfig::SERVERS_MAX;
            return Err(usage(&format!(
                "the disks of a host can have at most {most} different sets of labels"
            )));
        }
        if !self.disk.is_empty() {
            for server in &servers {
                disks::suggest(&server.labels, &server.disks);
            }
        }
        Ok(servers)
    }

    /// Starts the node's daemons, and waits until each has taken its place in the cluster.
    pub(crate) fn start(
        &self,
        machine: &Machine,
        node: &Node,
        masters: &Masters,
    ) -> anyhow::Result<Vec<Daemon>> {
        let mut daemons = Vec::new();
        let started = node.daemons().try_for_each(|(role, location)| {
            let config = machine.configured(role)?.context("the configuration has been removed")?;
            let address = config.address();
            let mut service = Service::start(machine, role.name())?;
            let name = self.wait(&mut service, masters, |status| match role {
                Role::Master => admit(masters, status, config.id),
                _ => registered_name(status, &address),
            })?;
            // An interrupted run may have written another address.
            let first = Location { announced: Address::parse(&address, 0)?, ..location.clone() };
            let mut further_servers = Vec::new();
            for server in config.further_servers {
                let address = first.with_port_offset(server.port_offset)?.announced.to_string();
                let name = self.wait(&mut service, masters, |status| registered_name(status, &address))?;
                further_servers.push(FurtherDaemon { name, address, labels: server.labels });
            }
            daemons.push(Daemon { name, address, further_servers, service });
            anyhow::Ok(())
        });
        started
            .map(|()| daemons)
            .map_err(|error| anyhow!("{error:#}; correct that, and repeat this command to continue"))
    }

    /// Polls until `step` returns the daemon's name. Its errors say what is still missing.
    fn wait(
        &self,
        service: &mut Service,
        masters: &Masters,
        step: impl Fn(&ClusterStatus) -> anyhow::Result<String>,
    ) -> anyhow::Result<String> {
        let clock = SystemClock::default();
        let progress = output::Progress::new(&format!("starting the {}", service.role), "entries");
        loop {
            service.ensure_alive()?;
            match admin::cluster_status(masters).and_then(|status| step(&status)) {
                Ok(name) => return Ok(name),
                Err(why) if clock.monotonic() > self.timeout => {
                    bail!("the {} does not serve yet: {why:#} (log: {})", service.role, service.log)
                }
                Err(why) => progress.set_label(&format!("starting the {}: {why:#}", service.role)),
            }
            clock.sleep(POLL_INTERVAL);
        }
    }
}

fn registered_name(status: &ClusterStatus, address: &str) -> anyhow::Result<String> {
    let server = status.servers.iter().find(|server| server.address == address && server.state == "up");
    Ok(server.context("it has not registered with the masters")?.name.clone())
}

/// Admits the master with this number once it asks to join. Returns its name when it votes.
fn admit(masters: &Masters, status: &ClusterStatus, id: u64) -> anyhow::Result<String> {
    anyhow::ensure!(status.leader().is_some() && status.inodes > Some(0), "the masters have no leader");
    match status.masters.iter().find(|master| master.id == id) {
        Some(master) if master.voter && master.role != "unreachable" => return Ok(master.name.clone()),
        Some(_) => {}
        None => {
            let asks = status.joining.iter().any(|master| master.id == id);
            anyhow::ensure!(asks, "the leader has not heard from it");
            let request = pb::AddMasterRequest { master: id.to_string(), ..Default::default() };
            admin::call_leader(&admin::with_discovered(masters.clone(), status), &request)?;
        }
    }
    bail!("it is copying the metadata, for which the other masters must reach its port")
}

/// A daemon that serves.
#[derive(Debug, Serialize)]
pub(crate) struct Daemon {
    name: String,
    address: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    further_servers: Vec<FurtherDaemon>,
    #[serde(flatten)]
    service: Service,
}

/// A chunkserver in the process of another.
#[derive(Debug, Serialize)]
struct FurtherDaemon {
    name: String,
    address: String,
    labels: Vec<String>,
}

/// Prints where each daemon runs, and how to stop it.
pub(crate) fn print_daemons(daemons: &[Daemon]) {
    for Daemon { name, address, further_servers, service } in daemons {
        let how = service.unit.as_deref().unwrap_or("in the background; it will not start at boot");
        output::line(&format!("{} {name} serves on {address} ({how})", service.role));
        for FurtherDaemon { name, address, labels } in further_servers {
            let disks = if labels.is_empty() { "unlabelled".to_owned() } else { labels.join(",") };
            output::line(&format!("  {name} serves its {disks} disks on {address}"));
        }
        output::line(&format!(
            "  config  {}\n  log     {}\n  stop    {}",
            service.config, service.log, service.stop
        ));
    }
}
