//! A cluster whose daemons are configured and started one by one, as an administrator would.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Signal;

use super::namespaces::Namespaces;
use crate::cluster::{self, Options};
use crate::random::Random;
use crate::regions::{Fault, REGIONS, RTT, Stretched, number, others};
use crate::{mounts, shell, status, wait};

const LIMIT: Duration = Duration::from_secs(60);

pub(super) enum Network {
    /// The proxy of another cluster, with the variable that selects it in each region.
    Proxy([(&'static str, String); 3]),
    Packets(Namespaces),
}

struct Daemon {
    region: &'static str,
    child: Option<Child>,
}

pub(super) struct Deployment {
    options: Options,
    network: Network,
    cluster_id: String,
    /// The masters' addresses, by number.
    masters: BTreeMap<u16, String>,
    daemons: BTreeMap<String, Daemon>,
}

impl Deployment {
    /// Creates the keys, and starts nothing.
    pub(super) fn new(options: Options, network: Network, seed: u64) -> Result<Self> {
        let mut random = Random::seeded(seed);
        let mut digits = || format!("{:016x}{:016x}", random.next(), random.next());
        ["run", "log"].iter().try_for_each(|directory| fs::create_dir_all(options.data.join(directory)))?;
        let key = options.data.join("cluster.key");
        fs::write(&key, digits() + &digits())?;
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600))?;
        shell::make_keys(&options.binary, &options.data)?;
        Ok(Self {
            options,
            network,
            cluster_id: digits(),
            masters: BTreeMap::new(),
            daemons: BTreeMap::new(),
        })
    }

    /// Starts a new cluster with masters in these regions, and two chunkservers and a mount in each region.
    pub(super) fn start_stretched(&mut self, masters: &[&'static str]) -> Result<()> {
        self.add_masters(&(1..).zip(masters.iter().copied()).collect::<Vec<_>>(), true)?;
        for (number, region) in (1..=6).zip(REGIONS.into_iter().cycle()) {
            self.add_chunkserver(number, region, true)?;
        }
        self.wait_for_servers(6)?;
        self.wait_for_regions()?;
        let rtt = format!("--rtt-max={}ms", RTT.as_millis());
        self.run(REGIONS[0], &[&["region", "add", &rtt], &REGIONS[..]].concat())?;
        self.wait_protected()?;
        REGIONS.into_iter().try_for_each(|region| self.add_mount(region, region))
    }

    /// Waits until all masters are in sync and see this many chunkservers.
    pub(super) fn wait_for_servers(&self, count: u64) -> Result<()> {
        wait::until(LIMIT, "all masters to see all chunkservers", || {
            let status = status::wait_in_sync(LIMIT, || self.mooseng(REGIONS[0]))?;
            Ok(status.masters.iter().all(|master| master.servers_up == Some(count)))
        })
    }

    /// Waits until the leader has recorded the region of every chunkserver.
    pub(super) fn wait_for_regions(&self) -> Result<()> {
        wait::until(LIMIT, "all chunkservers to report their regions", || {
            Ok(!self.run(REGIONS[0], &["server", "list", "--json"])?.contains("\"region\": \"\""))
        })
    }

    /// Starts masters. The first call's masters bootstrap the group; later ones request to join it.
    pub(super) fn add_masters(&mut self, masters: &[(u16, &'static str)], names_region: bool) -> Result<()> {
        for (id, region) in masters {
            self.masters.insert(*id, self.address(region, *id));
        }
        for (id, region) in masters {
            let name = format!("master-{id}");
            let mut text = self.server_config(&name, region, *id, names_region) + &format!("id = {id}\n");
            for (id, address) in &self.masters {
                write!(text, "[[peers]]\nid = {id}\nname = \"master-{id}\"\naddress = {address:?}\n")?;
            }
            self.add(&name, region, &text)?;
        }
        Ok(())
    }

    /// Stops a master that has left the group.
    pub(super) fn retire_master(&mut self, id: u16) -> Result<()> {
        let name = format!("master-{id}");
        self.stop(&name, Signal::TERM)?;
        self.masters.remove(&id);
        self.daemons.remove(&name);
        Ok(())
    }

    pub(super) fn add_chunkserver(
        &mut self,
        number: u16,
        region: &'static str,
        names_region: bool,
    ) -> Result<()> {
        let name = format!("chunkserver-{number}");
        let disk = self.options.data.join(&name).join("disk");
        fs::create_dir_all(&disk)?;
        let head = self.server_config(&name, region, 10 + number, names_region);
        self.add(&name, region, &format!("{head}disks = [{disk:?}]\nmasters = {:?}\n", self.addresses()))
    }

    /// Mounts at `MOUNT/name`.
    pub(super) fn add_mount(&mut self, name: &str, region: &'static str) -> Result<()> {
        let (point, key) = (self.options.mount.join(name), self.options.data.join("client.key"));
        let (name, masters) = (format!("mount-{name}"), self.addresses());
        let text = format!(
            "name = {name:?}\nregion = {region:?}\nmasters = {masters:?}\nmount_point = {point:?}\nclient_key_file = {key:?}\n"
        );
        self.add(&name, region, &text)
    }

    /// Restarts a server that names no region with the key `region`.
    pub(super) fn name_region(&mut self, name: &str) -> Result<()> {
        let (config, region) = (self.config(name), self.daemon(name)?.region);
        fs::write(&config, format!("region = {region:?}\n{}", fs::read_to_string(&config)?))?;
        self.stop(name, Signal::TERM)?;
        self.launch(name)
    }

    /// Kills a daemon, and starts it again.
    pub(super) fn crash(&mut self, name: &str) -> Result<()> {
        self.stop(name, Signal::KILL)?;
        self.launch(name)
    }

    /// Returns the bytes that one region has sent to another.
    pub(super) fn sent_bytes(&self, from: &str, to: &str) -> Result<u64> {
        let Network::Packets(namespaces) = &self.network else { bail!("the proxy counts no bytes") };
        let shown =
            shell::stdout(namespaces.command(from, "ip").args(["-json", "-stats", "link", "show", to]))?;
        let links: serde_json::Value = serde_json::from_str(&shown)?;
        links[0]["stats64"]["tx"]["bytes"].as_u64().context(shown)
    }

    fn address(&self, region: &str, port: u16) -> String {
        let host = match self.network {
            Network::Proxy(_) => format!("127.0.{}.1", number(region)),
            Network::Packets(_) => Namespaces::address(region),
        };
        format!("{host}:{}", self.options.port_base + port)
    }

    fn addresses(&self) -> Vec<String> {
        self.masters.values().cloned().collect()
    }

    fn server_config(&self, name: &str, region: &str, port: u16, names_region: bool) -> String {
        let (data, key) = (self.options.data.join(name), self.options.data.join("cluster.key"));
        let (id, listen) = (&self.cluster_id, self.address(region, port));
        let region = if names_region { format!("region = {region:?}\n") } else { String::new() };
        format!(
            "name = {name:?}\ncluster_id = {id:?}\nkey_file = {key:?}\ndata = {data:?}\nlisten = {listen:?}\n{region}"
        )
    }

    fn config(&self, name: &str) -> PathBuf {
        self.options.data.join(name).join("config.toml")
    }

    fn daemon(&mut self, name: &str) -> Result<&mut Daemon> {
        self.daemons.get_mut(name).with_context(|| format!("there is no {name}"))
    }

    fn add(&mut self, name: &str, region: &'static str, config: &str) -> Result<()> {
        fs::create_dir_all(self.options.data.join(name))?;
        fs::write(self.config(name), config)?;
        self.daemons.insert(name.to_owned(), Daemon { region, child: None });
        self.launch(name)
    }

    fn command(&self, region: &str) -> Command {
        match &self.network {
            Network::Proxy(variables) => {
                let mut command = Command::new(&self.options.binary);
                command.envs([variables[number(region) - 1].clone()]);
                command
            }
            Network::Packets(namespaces) => namespaces.command(region, &self.options.binary),
        }
    }

    /// Starts a daemon, and waits for a mount to appear.
    fn launch(&mut self, name: &str) -> Result<()> {
        let (kind, suffix) = name.split_once('-').context("a name without a kind")?;
        let point = (kind == "mount").then(|| self.options.mount.join(suffix));
        if let Some(point) = &point {
            mounts::unmount(point);
            fs::create_dir_all(point)?;
        }
        let (region, data) = (self.daemon(name)?.region, &self.options.data);
        let log = File::options().create(true).append(true).open(data.join(format!("log/{name}.log")))?;
        let mut command = self.command(region);
        command.args(["daemon", kind, "--config"]).arg(self.config(name));
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        let child = command.spawn().with_context(|| format!("start {name}"))?;
        fs::write(data.join(format!("run/{name}.pid")), child.id().to_string())?;
        let child = self.daemon(name)?.child.insert(child);
        wait::until(LIMIT, &format!("{name} to be mounted"), || {
            ensure!(child.try_wait()?.is_none(), "{name} has ended");
            Ok(point.as_deref().is_none_or(mounts::is_mounted))
        })
    }

    fn stop(&mut self, name: &str, signal: Signal) -> Result<()> {
        let daemon = self.daemon(name)?;
        let child = daemon.child.as_mut().with_context(|| format!("{name} is not running"))?;
        shell::signal(child.id(), signal);
        wait::until(LIMIT, &format!("{name} to end"), || Ok(child.try_wait()?.is_some()))?;
        daemon.child = None;
        Ok(())
    }

    fn names_in(&self, region: &str) -> Vec<String> {
        self.daemons
            .iter()
            .filter(|(_, daemon)| daemon.region == region)
            .map(|(name, _)| name.clone())
            .collect()
    }

    fn set_cut(&self, fault: Fault, cut: bool) -> Result<()> {
        let namespaces = match (&self.network, fault) {
            (Network::Packets(namespaces), _) => namespaces,
            // The dead processes' ports refuse connections.
            (Network::Proxy(_), Fault::Kill(_)) => return Ok(()),
            (Network::Proxy(_), _) => bail!("another cluster owns the links"),
        };
        let directions = match fault {
            Fault::Kill(one) | Fault::Isolate(one) => {
                others(one).map(|other| [(one, other), (other, one)]).concat()
            }
            Fault::Cut(one, other) => vec![(one, other), (other, one)],
            Fault::CutOneWay(from, to) => vec![(from, to)],
        };
        directions.into_iter().try_for_each(|(from, to)| namespaces.set_cut(from, to, cut))
    }
}

impl Stretched for Deployment {
    fn mooseng(&self, region: &str) -> Command {
        let mut command = match self.network {
            Network::Proxy(_) => Command::new(&self.options.binary),
            Network::Packets(_) => self.command(region),
        };
        command.arg("--key-file").arg(self.options.data.join("admin.key"));
        command.arg("--master").arg(self.addresses().join(","));
        command
    }

    fn mount_point(&self, region: &str) -> PathBuf {
        self.options.mount.join(region)
    }

    fn with_fresh_mount(&mut self, region: &str, act: &dyn Fn(&Path) -> Result<()>) -> Result<()> {
        self.add_mount("audit", REGIONS[number(region) - 1])?;
        act(&self.options.mount.join("audit"))?;
        self.stop("mount-audit", Signal::TERM)?;
        self.daemons.remove("mount-audit");
        Ok(())
    }

    fn begin(&mut self, fault: Fault) -> Result<()> {
        self.set_cut(fault, true)?;
        let Fault::Kill(region) = fault else { return Ok(()) };
        let daemons = self.daemons.values().filter(|daemon| daemon.region == region);
        daemons.flat_map(|daemon| &daemon.child).for_each(|child| shell::signal(child.id(), Signal::KILL));
        self.names_in(region).iter().try_for_each(|name| self.stop(name, Signal::KILL))
    }

    fn end(&mut self, fault: Fault) -> Result<()> {
        self.set_cut(fault, false)?;
        let Fault::Kill(region) = fault else { return Ok(()) };
        self.names_in(region).iter().try_for_each(|name| self.launch(name))
    }

    fn log_tails(&self) -> String {
        cluster::log_tails(&self.options.data)
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        for child in self.daemons.values_mut().filter_map(|daemon| daemon.child.as_mut()) {
            child.kill().ok();
            child.wait().ok();
        }
        mounts::unmount_below(&self.options.mount);
    }
}
