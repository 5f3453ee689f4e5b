//! The layout of a single-machine cluster, stored in `DATA/cluster.toml`, and the configurations generated from it.

pub(crate) mod links;
mod regions;
#[cfg(test)]
mod tests;

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mooseng_env::config::{self, ConfigError, FILE_BYTES_MAX};
use mooseng_env::secret::{self, Secret};
use mooseng_env::{Disk as _, Entropy as _, FsDisk, SystemEntropy, nonce};
use mooseng_protocol::principal::{Keyring, Role};
use mooseng_protocol::transport::Route;
use mooseng_types::ClusterId;
use mooseng_types::address::{CHUNKSERVER_PORT, MASTER_PORT};
use serde::{Deserialize, Serialize};

pub(crate) use self::regions::{RegionOptions, Regions};
use crate::machine::NODE_CERTIFICATE;
use crate::output;

/// A daemon and its address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) address: String,
    /// The `grpc_listen` of a master that an earlier release created; otherwise empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) grpc_address: String,
    /// The number of its region.
    pub(crate) region: Option<u8>,
}

/// A mount daemon.
#[derive(Clone, Debug)]
pub(crate) struct Mount {
    pub(crate) name: String,
    pub(crate) point: PathBuf,
    pub(crate) region: Option<u8>,
}

/// The cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Layout {
    pub(crate) cluster_id: String,
    pub(crate) copies: u8,
    pub(crate) masters: Vec<Node>,
    pub(crate) chunkservers: Vec<Node>,
    pub(crate) regions: Option<Regions>,
}

/// The values given on the command line.
#[derive(Debug, Default)]
pub(crate) struct LayoutOptions {
    pub(crate) masters: Option<u64>,
    pub(crate) chunkservers: Option<u64>,
    pub(crate) copies: Option<u8>,
    pub(crate) port_base: Option<u16>,
    pub(crate) regions: RegionOptions,
}

const PORT_BASE: u16 = 9421;
/// The proxy's port, counted from the first.
const PROXY_PORT: u16 = 19;

/// The file that describes the cluster.
pub(crate) const LAYOUT_FILE: &str = "cluster.toml";
/// The file with the cluster key, used by masters and chunkservers.
pub(crate) const CLUSTER_KEY: &str = "cluster.key";
/// The key of mounts.
pub(crate) const CLIENT_KEY: &str = "client.key";
/// The key of the command line.
pub(crate) const ADMIN_KEY: &str = "admin.key";

impl Layout {
    /// The cluster kept in `data`; `None` if there is none.
    pub(crate) fn load(data: &Path) -> anyhow::Result<Option<Self>> {
        let path = data.join(LAYOUT_FILE);
        if !path.try_exists().with_context(|| format!("read {}", path.display()))? {
            return Ok(None);
        }
        Ok(Some(config::load(&path, Self::parse)?))
    }

    fn parse(text: &str) -> Result<Self, ConfigError> {
        let mut layout: Self = config::parse(text)?;
        layout.cluster_id = config::cluster_id(&layout.cluster_id);
        for (nodes, port) in
            [(&mut layout.masters, MASTER_PORT), (&mut layout.chunkservers, CHUNKSERVER_PORT)]
        {
            for node in nodes.iter_mut() {
                config::address("address", &mut node.address, port).map(drop)?;
            }
        }
        Ok(layout)
    }

    /// Loads the cluster in `data`, or creates one. Options that contradict an existing cluster are an error.
    pub(crate) fn load_or_create(data: &Path, options: &LayoutOptions) -> anyhow::Result<Self> {
        let Some(mut layout) = Self::load(data)? else {
            return Self::create(data, options);
        };
        let masters = layout.masters.len() as u64;
        let chunkservers = layout.chunkservers.len() as u64;
        let dir = data.display();
        ensure!(
            options.masters.is_none_or(|n| n == masters)
                && options.chunkservers.is_none_or(|n| n == chunkservers),
            "{dir} holds a cluster of {masters} masters and {chunkservers} chunkservers: omit --masters and --chunkservers, or use another --data"
        );
        ensure!(
            options.copies.is_none_or(|n| n == layout.copies),
            "{dir} holds a cluster with {} copies: omit --copies, or use another --data",
            layout.copies
        );
        layout.adopt(data, options.regions)?;
        Ok(layout)
    }

    /// Stores a new round-trip time, which is all that may change about the regions.
    fn adopt(&mut self, data: &Path, options: RegionOptions) -> anyhow::Result<()> {
        let dir = data.display();
        let Some(regions) = &mut self.regions else {
            ensure!(
                options.count.is_none() && options.rtt_ms.is_none() && !options.tiebreaker,
                "{dir} holds a cluster without regions: omit --regions, --rtt and --tiebreaker, or use another --data"
            );
            return Ok(());
        };
        ensure!(
            options.count.is_none_or(|count| count == regions.count())
                && (regions.tiebreaker || !options.tiebreaker),
            "{dir} holds a cluster of {} regions, {} with data: omit --regions and --tiebreaker, or use another --data",
            regions.count(),
            regions.data_count()
        );
        if let Some(rtt_ms) = options.rtt_ms.filter(|rtt_ms| *rtt_ms != regions.rtt_ms) {
            regions.rtt_ms = rtt_ms;
            for master in &self.masters {
                set_rtt(&config_path(data, &master.name), rtt_ms)?;
            }
            write(&data.join(LAYOUT_FILE), &toml::to_string(self)?)?;
        }
        Ok(())
    }

    fn create(data: &Path, options: &LayoutOptions) -> anyhow::Result<Self> {
        let base = options.port_base.unwrap_or(PORT_BASE);
        ensure!(base <= u16::MAX - 200, "--port-base must leave 200 ports above it");
        let regions = Regions::new(options.regions, base + PROXY_PORT)?;
        let sites = regions.as_ref().map(Regions::count);
        let data_sites = regions.as_ref().map(Regions::data_count);
        // `count | 1` rounds the number of regions up to an odd one.
        let masters = options.masters.unwrap_or(sites.map_or(3, |count| u64::from(count | 1)));
        let chunkservers = options.chunkservers.unwrap_or(data_sites.map_or(6, |count| 2 * u64::from(count)));
        let copies = options.copies.unwrap_or(2);
        ensure!(masters % 2 == 1 && masters <= 7, "--masters must be 1, 3, 5 or 7");
        ensure!((1..=64).contains(&chunkservers), "--chunkservers must be 1 to 64");
        ensure!((1..=9).contains(&copies), "--copies must be 1 to 9");
        if let Some(regions) = &regions {
            regions.check(masters, chunkservers)?;
        }
        // The nodes of each kind take the regions in turn. Counted from `base`, the masters' ports start at 0, and the
        // chunkservers' at 20, after the proxy's.
        let node = |kind: &str, number: u64, sites: Option<u8>, port: u64| {
            let region = sites.map(|count| ((number - 1) % u64::from(count)) as u8 + 1);
            let host = region.map_or(Ipv4Addr::LOCALHOST, Route::region_address);
            let address = format!("{host}:{}", u64::from(base) + port);
            Node { name: format!("{kind}-{number}"), address, grpc_address: String::new(), region }
        };
        let mut id = [0; 16];
        SystemEntropy.fill(&mut id);
        let layout = Self {
            cluster_id: ClusterId::from_bytes(id).to_string(),
            copies,
            masters: (1..=masters).map(|n| node("master", n, sites, n - 1)).collect(),
            chunkservers: (1..=chunkservers).map(|n| node("chunkserver", n, data_sites, n + 19)).collect(),
            regions,
        };
        ensure!(
            !config_path(data, "master-1").exists(),
            "{} holds a cluster but no {LAYOUT_FILE}: restore that file, or use another --data",
            data.display()
        );
        // An existing key may be in use elsewhere, so it is kept. An empty file is left from an interrupted first
        // start, and is replaced.
        if !fs::metadata(data.join(CLUSTER_KEY)).is_ok_and(|key| key.len() > 0) {
            save(&Secret::take(&mut nonce()), &data.join(CLUSTER_KEY))?;
        }
        // Write this last, because it marks the cluster as existing.
        write(&data.join(LAYOUT_FILE), &toml::to_string(&layout)?)?;
        Ok(layout)
    }

    /// The mounts: one at `top`, or one below it for each region.
    pub(crate) fn mounts(&self, top: &Path) -> Vec<Mount> {
        let Some(regions) = &self.regions else {
            return vec![Mount { name: "mount".into(), point: top.to_owned(), region: None }];
        };
        let mount = |(number, name): (u8, &String)| Mount {
            name: format!("mount-{name}"),
            point: top.join(name),
            region: Some(number),
        };
        (1..).zip(&regions.names).map(mount).collect()
    }

    /// The proxy's address for the daemons of a region.
    pub(crate) fn proxy(&self, region: Option<u8>) -> Option<SocketAddr> {
        Some((Route::region_address(region?), self.regions.as_ref()?.proxy_port).into())
    }

    /// The name of a region.
    pub(crate) fn region_name(&self, region: Option<u8>) -> Option<String> {
        Some(self.regions.as_ref()?.name(region?).to_owned())
    }

    /// Derives the keys from the cluster key.
    pub(crate) fn keys(&self, data: &Path) -> anyhow::Result<Keyring> {
        Ok(Keyring::derive(Secret::load(&data.join(CLUSTER_KEY), secret::REMEDY)?.bytes()))
    }

    /// Writes the client and administrator keys, derived from the cluster key. A file with another key is renamed.
    pub(crate) fn write_keys(&self, data: &Path) -> anyhow::Result<()> {
        let keys = self.keys(data)?;
        for (role, name) in [(Role::Client, CLIENT_KEY), (Role::Admin, ADMIN_KEY)] {
            let key = Secret::take(&mut keys.of(role).bytes().clone());
            let path = data.join(name);
            if key.would_overwrite(&path).with_context(|| format!("read {}", path.display()))? {
                let mut backups = (1..=u32::MAX).map(|number| data.join(format!("{name}.{number}")));
                let backup = backups.find(|backup| !backup.exists()).context("no free name for a key")?;
                fs::rename(&path, &backup).with_context(|| format!("rename {}", path.display()))?;
                output::note(&format!(
                    "{} contained a different key, which was moved to {}",
                    path.display(),
                    backup.display()
                ));
            }
            save(&key, &path)?;
        }
        Ok(())
    }

    /// Writes missing daemon configurations, and a mount's if its mount point has changed.
    pub(crate) fn write_configs(&self, data: &Path, mount: &Path) -> anyhow::Result<()> {
        for (number, node) in (1..).zip(&self.masters) {
            self.write_config(data, &node.name, &self.master_config(data, number, node)?)?;
        }
        for node in &self.chunkservers {
            let disk = data.join(&node.name).join("disk");
            fs::create_dir_all(&disk).with_context(|| format!("create {}", disk.display()))?;
            self.write_config(data, &node.name, &self.chunkserver_config(data, node, disk)?)?;
        }
        self.mounts(mount).iter().try_for_each(|mount| self.write_mount_config(data, mount))
    }

    /// A mount configuration from a release without keys gets the key path added.
    fn write_mount_config(&self, data: &Path, mount: &Mount) -> anyhow::Result<()> {
        let path = config_path(data, &mount.name);
        let found = mooseng_env::text::read(&path, FILE_BYTES_MAX).unwrap_or_default();
        let existing = config::parse::<ExistingMountConfig>(&found)
            .ok()
            .filter(|existing| existing.mount_point == mount.point);
        match existing {
            Some(
                ExistingMountConfig { client_key_file: Some(_), .. }
                | ExistingMountConfig { certificate_file: Some(_), .. },
            ) => Ok(()),
            Some(ExistingMountConfig { client_key_file: None, .. }) => {
                let key = toml::to_string(&ClientKey { client_key_file: data.join(CLIENT_KEY) })?;
                write(&path, &format!("{key}{found}"))
            }
            None => {
                fs::create_dir_all(data.join(&mount.name))
                    .with_context(|| format!("create {}", data.join(&mount.name).display()))?;
                write(&path, &self.mount_config(data, mount)?)
            }
        }
    }

    fn write_config(&self, data: &Path, name: &str, text: &str) -> anyhow::Result<()> {
        let path = config_path(data, name);
        if path.exists() {
            return Ok(());
        }
        fs::create_dir_all(data.join(name))
            .with_context(|| format!("create {}", data.join(name).display()))?;
        write(&path, text)
    }

    fn addresses(&self) -> Vec<String> {
        self.masters.iter().map(|master| master.address.clone()).collect()
    }

    fn master_config(&self, data: &Path, id: u64, node: &Node) -> anyhow::Result<String> {
        let peers = (1..).zip(&self.masters);
        let peers =
            peers.map(|(id, peer)| Peer { id, name: peer.name.clone(), address: peer.address.clone() });
        Ok(toml::to_string(&MasterConfig {
            name: node.name.clone(),
            id,
            data: data.join(&node.name),
            listen: node.address.clone(),
            grpc_listen: node.grpc_address.clone(),
            cluster_id: self.cluster_id.clone(),
            key_file: data.join(CLUSTER_KEY),
            copies: self.copies,
            region: self.region_name(node.region),
            rtt_max_ms: self.regions.as_ref().map(|regions| regions.rtt_ms),
            peers: peers.collect(),
        })?)
    }

    fn chunkserver_config(&self, data: &Path, node: &Node, disk: PathBuf) -> anyhow::Result<String> {
        Ok(toml::to_string(&ChunkserverConfig {
            name: node.name.clone(),
            data: data.join(&node.name),
            disks: vec![disk],
            listen: node.address.clone(),
            masters: self.addresses(),
            cluster_id: self.cluster_id.clone(),
            key_file: data.join(CLUSTER_KEY),
            region: self.region_name(node.region),
        })?)
    }

    fn mount_config(&self, data: &Path, mount: &Mount) -> anyhow::Result<String> {
        Ok(toml::to_string(&MountConfig {
            name: mount.name.clone(),
            masters: self.addresses(),
            mount_point: mount.point.clone(),
            cluster_id: self.cluster_id.clone(),
            client_key_file: data.join(CLIENT_KEY),
            certificate_file: data.join(&mount.name).join(NODE_CERTIFICATE),
            allow_other: rustix::process::geteuid().is_root(),
            region: self.region_name(mount.region),
        })?)
    }
}

/// Returns the path of a daemon's configuration.
pub(crate) fn config_path(data: &Path, name: &str) -> PathBuf {
    data.join(name).join("config.toml")
}

/// Returns the path of the file with a running daemon's pid.
pub(crate) fn pid_path(data: &Path, name: &str) -> PathBuf {
    data.join("run").join(format!("{name}.pid"))
}

/// Returns a mount's identity file, unless its configuration has none, or one that an administrator has chosen.
pub(crate) fn mount_certificate(data: &Path, name: &str) -> Option<PathBuf> {
    let config: ExistingMountConfig = config::load(&config_path(data, name), config::parse).ok()?;
    let dir = fs::canonicalize(data.join(name)).ok()?;
    let is_beside = |path: &Path| path.parent().and_then(|parent| parent.canonicalize().ok()) == Some(dir);
    config.certificate_file.filter(|path| path.ends_with(NODE_CERTIFICATE) && is_beside(path))
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    FsDisk.write_whole(path, text.as_bytes()).with_context(|| format!("write {}", path.display()))
}

/// Changes `rtt_max_ms` in a master's configuration, which needs it to elect a leader. All other text stays.
fn set_rtt(path: &Path, rtt_ms: u32) -> anyhow::Result<()> {
    #[derive(Deserialize)]
    struct Existing {
        rtt_max_ms: config::Spanned<u32>,
    }
    // A missing file is written later, and the daemon reports one that does not parse.
    let mut text = mooseng_env::text::read(path, FILE_BYTES_MAX).unwrap_or_default();
    let Ok(existing) = config::parse::<Existing>(&text) else { return Ok(()) };
    let span = existing.rtt_max_ms.span();
    // The key may be written without its unit, as in `rtt_max = "50ms"`, so a quoted value keeps a unit.
    let is_quoted = text[span.clone()].starts_with(['"', '\'']);
    text.replace_range(span, &if is_quoted { format!("\"{rtt_ms}ms\"") } else { rtt_ms.to_string() });
    write(path, &text)
}

fn save(secret: &Secret, path: &Path) -> anyhow::Result<()> {
    secret.save(path).with_context(|| format!("write {}", path.display()))
}

/// The keys read from an existing mount configuration.
#[derive(Deserialize)]
struct ExistingMountConfig {
    mount_point: PathBuf,
    client_key_file: Option<PathBuf>,
    certificate_file: Option<PathBuf>,
}

#[derive(Serialize)]
struct ClientKey {
    client_key_file: PathBuf,
}

#[derive(Serialize)]
struct Peer {
    id: u64,
    name: String,
    address: String,
}

#[derive(Serialize)]
struct MasterConfig {
    name: String,
    id: u64,
    data: PathBuf,
    listen: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    grpc_listen: String,
    cluster_id: String,
    key_file: PathBuf,
    copies: u8,
    region: Option<String>,
    rtt_max_ms: Option<u32>,
    peers: Vec<Peer>,
}

#[derive(Serialize)]
struct ChunkserverConfig {
    name: String,
    data: PathBuf,
    disks: Vec<PathBuf>,
    listen: String,
    masters: Vec<String>,
    cluster_id: String,
    key_file: PathBuf,
    region: Option<String>,
}

#[derive(Serialize)]
struct MountConfig {
    name: String,
    masters: Vec<String>,
    mount_point: PathBuf,
    cluster_id: String,
    client_key_file: PathBuf,
    certificate_file: PathBuf,
    allow_other: bool,
    region: Option<String>,
}
